//! Counts the compares and operations of a transaction before it is decoded. Each may take two bytes in the request and
//! 150 in memory.

use kvstore::ApplyError;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

/// Most parts of a transaction with all that is nested in it, unless `--max-txn-ops` allows more at one level. That is more
/// operations than a request of the default size can hold.
const PARTS_MAX: usize = 1 << 18;

/// Checks the number of parts of an encoded transaction. The decoder reports one that is malformed.
pub fn encoded_txn(txn: &[u8], ops_max: usize) -> Result<(), ApplyError> {
    let mut left = PARTS_MAX.max(ops_max.saturating_mul(3));
    if txn.len() / 2 <= left {
        return Ok(());
    }
    let mut unread = vec![txn];
    while let Some(txn) = unread.pop() {
        for (number, part) in messages(txn) {
            left = left.checked_sub(1).ok_or(ApplyError::TooManyOps)?;
            // The two lists of operations, and the transaction in one.
            if let 2 | 3 = number {
                let nested = messages(part).filter(|(number, txn)| *number == 4 && !txn.is_empty());
                unread.extend(nested.map(|(_, txn)| txn));
            }
        }
    }
    Ok(())
}

/// The length-delimited fields of a message with their numbers, up to the first error.
fn messages(mut rest: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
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
    fn parts_count_at_any_depth_and_large_values_do_not() {
        let empty = |count| field(2, vec![]).repeat(count);
        assert_eq!(encoded_txn(&empty(PARTS_MAX), 128), Ok(()));
        let many = empty(PARTS_MAX + 1);
        assert_eq!(encoded_txn(&many, PARTS_MAX), Ok(()));
        let behind_a_number = [vec![9 << 3, 1], many.clone()].concat();
        let nested = field(3, field(4, many.clone()));
        let put = field(2, field(2, field(2, many.clone())));
        for txn in [many, behind_a_number, nested] {
            assert_eq!(encoded_txn(&txn, 128), Err(ApplyError::TooManyOps));
        }
        assert_eq!(encoded_txn(&put, 128), Ok(()));
    }
}
