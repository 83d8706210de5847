//! Limits the number of comparisons and operations in a transaction before it is decoded. A comparison or operation can
//! take as little as two bytes on the wire, but takes 150 bytes in memory.

use kvstore::ApplyError;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

/// Maximum number of comparisons and operations in a transaction, including nested ones. The limit is raised if
/// `--max-txn-ops` allows more than this in a transaction without nesting. A request within the default size limit
/// cannot hold this many valid operations.
const MAX_TOTAL_OPS: usize = 1 << 18;

/// Checks the number of comparisons and operations in an encoded transaction. Malformed input is left for the decoder
/// to report.
pub fn encoded_txn(txn: &[u8], ops_max: usize) -> Result<(), ApplyError> {
    let mut remaining = MAX_TOTAL_OPS.max(ops_max.saturating_mul(3));
    if txn.len() / 2 <= remaining {
        return Ok(());
    }
    let mut pending_txns = vec![txn];
    while let Some(txn) = pending_txns.pop() {
        for (number, part) in length_delimited_fields(txn) {
            remaining = remaining.checked_sub(1).ok_or(ApplyError::TooManyOps)?;
            // Fields 2 and 3 are the success and failure lists. Field 4 of an operation is a nested transaction.
            if let 2 | 3 = number {
                let nested = length_delimited_fields(part)
                    .filter(|(number, txn)| *number == 4 && !txn.is_empty());
                pending_txns.extend(nested.map(|(_, txn)| txn));
            }
        }
    }
    Ok(())
}

/// Iterates over a message's length-delimited fields and their numbers, stopping at the first error.
fn length_delimited_fields(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        loop {
            let (number, kind) = decode_key(&mut rest).ok()?;
            if kind == WireType::LengthDelimited {
                let length = prost::decode_length_delimiter(&mut rest).ok()?;
                return Some((number, rest.split_off(..length)?));
            }
            skip_field(kind, number, &mut rest, DecodeContext::default()).ok()?;
        }
    })
}

#[cfg(test)]
mod tests {
    use prost::encoding::bytes;

    use super::*;

    fn field(number: u32, content: Vec<u8>) -> Vec<u8> {
        let mut field = Vec::new();
        bytes::encode(number, &content, &mut field);
        field
    }

    #[test]
    fn ops_at_any_depth_count_toward_the_limit_but_large_values_do_not() {
        let empty = |count| field(2, vec![]).repeat(count);
        assert_eq!(encoded_txn(&empty(MAX_TOTAL_OPS), 128), Ok(()));
        let too_many_ops = empty(MAX_TOTAL_OPS + 1);
        assert_eq!(encoded_txn(&too_many_ops, MAX_TOTAL_OPS), Ok(()));
        let after_varint_field = [vec![9 << 3, 1], too_many_ops.clone()].concat();
        let nested = field(3, field(4, too_many_ops.clone()));
        let put = field(2, field(2, field(2, too_many_ops.clone())));
        for txn in [too_many_ops, after_varint_field, nested] {
            assert_eq!(encoded_txn(&txn, 128), Err(ApplyError::TooManyOps));
        }
        assert_eq!(encoded_txn(&put, 128), Ok(()));
    }
}
