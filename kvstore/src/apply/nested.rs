//! Decodes transactions that are nested too deeply for prost.
//!
//! Each level of nesting takes two messages, so prost's recursion limit of 100 allows 49 levels. etcd accepts up to
//! `--max-txn-ops` levels, which defaults to 128. Every entry in the raft log must be applied, so this module decodes
//! `TxnRequest` and `RequestOp` itself.
//!
//! Invariant: the recursion depth never exceeds [`MAX_NESTING`], whatever the input.

use bytes::Bytes;
use prost::Message;

use crate::{
    error::EntryError,
    fields::{Field, Value, fields},
    pb::etcdserverpb::{InternalRaftRequest, RequestOp, TxnRequest, request_op::Request},
};

/// Maximum transaction nesting depth, including the outermost transaction. This is twice etcd's default limit, and fits
/// on the apply thread's stack.
pub(super) const MAX_NESTING: usize = 256;

/// The field number of `txn` in `InternalRaftRequest`.
const TXN: u64 = 6;

/// Decodes a request with a deeply nested transaction.
pub(super) fn decode(data: &Bytes) -> Result<InternalRaftRequest, EntryError> {
    let mut rest = Vec::new();
    let mut txn = None;
    for_each_field(data, |field| {
        match field.number {
            TXN => txn = Some(decode_txn(&message_bytes(data, &field)?, 1)?),
            _ => rest.extend_from_slice(field.raw),
        }
        Ok(())
    })?;
    let mut request = InternalRaftRequest::decode(Bytes::from(rest))?;
    request.txn = txn;
    Ok(request)
}

fn decode_txn(data: &Bytes, depth: usize) -> Result<TxnRequest, EntryError> {
    if depth > MAX_NESTING {
        return Err(EntryError::TooDeep(MAX_NESTING));
    }
    let mut txn = TxnRequest::default();
    for_each_field(data, |field| {
        match field.number {
            1 => txn.compare.push(decode_field(data, &field)?),
            2 => txn
                .success
                .push(decode_op(&message_bytes(data, &field)?, depth)?),
            3 => txn
                .failure
                .push(decode_op(&message_bytes(data, &field)?, depth)?),
            _ => {}
        }
        Ok(())
    })?;
    Ok(txn)
}

fn decode_op(data: &Bytes, depth: usize) -> Result<RequestOp, EntryError> {
    let mut request = None;
    for_each_field(data, |field| {
        request = Some(match field.number {
            1 => Request::RequestRange(decode_field(data, &field)?),
            2 => Request::RequestPut(decode_field(data, &field)?),
            3 => Request::RequestDeleteRange(decode_field(data, &field)?),
            4 => Request::RequestTxn(decode_txn(&message_bytes(data, &field)?, depth + 1)?),
            _ => return Ok(()),
        });
        Ok(())
    })?;
    Ok(RequestOp { request })
}

fn for_each_field<'a>(
    data: &'a [u8],
    mut read: impl FnMut(Field<'a>) -> Result<(), EntryError>,
) -> Result<(), EntryError> {
    fields(data).try_for_each(|field| read(field.map_err(|_| EntryError::MalformedTxn)?))
}

fn message_bytes(data: &Bytes, field: &Field<'_>) -> Result<Bytes, EntryError> {
    match field.value {
        Value::Bytes(bytes) => Ok(data.slice_ref(bytes)),
        Value::Number(_) | Value::Fixed => Err(EntryError::MalformedTxn),
    }
}

fn decode_field<M: Message + Default>(data: &Bytes, field: &Field<'_>) -> Result<M, EntryError> {
    Ok(M::decode(message_bytes(data, field)?)?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::pb::etcdserverpb::{
        Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestHeader, compare::TargetUnion,
    };

    /// A transaction with all kinds of operations and `depth - 1` more levels.
    fn nested(depth: usize) -> TxnRequest {
        let op = |request| RequestOp {
            request: Some(request),
        };
        let put = PutRequest {
            key: format!("k{depth}").into(),
            value: "v".into(),
            ..Default::default()
        };
        let mut txn = TxnRequest {
            compare: vec![Compare {
                key: "c".into(),
                target_union: Some(TargetUnion::Version(depth as i64)),
                ..Default::default()
            }],
            success: vec![op(Request::RequestPut(put)), RequestOp::default()],
            failure: vec![
                op(Request::RequestRange(RangeRequest::default())),
                op(Request::RequestDeleteRange(DeleteRangeRequest::default())),
            ],
        };
        if depth > 1 {
            txn.success.push(op(Request::RequestTxn(nested(depth - 1))));
        }
        txn
    }

    fn request(depth: usize) -> InternalRaftRequest {
        InternalRaftRequest {
            header: Some(RequestHeader {
                id: 7,
                ..Default::default()
            }),
            txn: Some(nested(depth)),
            ..Default::default()
        }
    }

    #[test]
    fn decodes_the_same_as_prost_and_supports_deeper_nesting() {
        for depth in [1, 2, 20, 49, 50, 128, MAX_NESTING] {
            let request = request(depth);
            let data = Bytes::from(request.encode_to_vec());
            let prost_result = InternalRaftRequest::decode(data.clone());
            assert_eq!(prost_result.is_ok(), depth < 50, "{depth}");
            assert_eq!(decode(&data).unwrap(), request, "{depth}");
        }
        let data = Bytes::from(request(MAX_NESTING + 1).encode_to_vec());
        let error = decode(&data).unwrap_err().to_string();
        assert_eq!(
            error,
            "the request nests more than 256 levels of transactions"
        );
    }

    #[test]
    fn deeply_nested_bytes_do_not_overflow_the_stack() {
        let wrap = |tag: u8, inner: Vec<u8>| {
            let mut outer = vec![tag];
            prost::encoding::encode_varint(inner.len() as u64, &mut outer);
            outer.extend(inner);
            outer
        };
        // Field 4 of an operation in field 2 of a transaction.
        let data = (0..2000).fold(Vec::new(), |data, _| wrap(0x12, wrap(0x22, data)));
        assert!(decode_txn(&data.into(), 1).is_err());
    }

    proptest! {
        #[test]
        fn decoding_arbitrary_bytes_does_not_panic(data in proptest::collection::vec(any::<u8>(), 0..200)) {
            drop(decode_txn(&data.clone().into(), 1));
            drop(decode(&data.into()));
        }
    }
}
