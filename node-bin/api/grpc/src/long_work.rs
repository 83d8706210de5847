//! Identifies requests and responses that are too expensive to handle on the network I/O threads.
//!
//! A long computation on those threads delays every other client's requests, so such work is moved to the offload
//! threads.
//!
//! Invariant: deciding whether a message is expensive costs no more than handling the largest message that stays on a
//! network I/O thread.

use std::any::Any;

use bytes::{Buf, Bytes};
use kvstore::pb::{
    etcdserverpb::{
        DeleteRangeResponse, PutResponse, RangeResponse, TxnResponse, response_op::Response as R,
    },
    mvccpb::KeyValue,
};
use prost::Message;

use super::{
    error::Result,
    frames::{self, PREFIX_BYTES},
};

/// The size at which a response counts as large. Encoding a smaller one takes at most about 0.1 ms.
const LARGE_RESPONSE_BYTES: usize = 256 << 10;
/// Overhead per key-value pair, in bytes.
const RECORD_OVERHEAD_BYTES: usize = 64;

/// The response to a unary RPC.
pub trait UnaryResponse: Send + 'static {
    /// Whether the response should be encoded and dropped on an offload thread.
    fn is_large(&self) -> bool;

    /// Encodes the message with its prefix.
    fn encode(self) -> Bytes;

    /// Summarizes the response for the slow request log.
    fn summary(&self) -> Summary;
}

impl<A: Message + 'static> UnaryResponse for A {
    fn is_large(&self) -> bool {
        is_large(self)
    }

    fn encode(self) -> Bytes {
        frames::encode(&self)
    }

    fn summary(&self) -> Summary {
        Summary::of(self)
    }
}

/// The number of results in a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of keys that a range returned, or number of results in a transaction.
    pub returned: usize,
    /// Number of keys that matched or were deleted.
    pub matched: i64,
}

impl Summary {
    /// Counts the results in a response.
    #[inline]
    pub fn of(response: &dyn Any) -> Summary {
        let (returned, matched) = if let Some(range) = response.downcast_ref::<RangeResponse>() {
            (range.kvs.len(), range.count)
        } else if let Some(txn) = response.downcast_ref::<TxnResponse>() {
            (txn.responses.len(), 0)
        } else if let Some(deletion) = response.downcast_ref::<DeleteRangeResponse>() {
            (0, deletion.deleted)
        } else {
            (0, 0)
        };
        Summary { returned, matched }
    }

    /// Returns the values that etcd logs as `request count` and `response count`. Both are -1 for methods that do not
    /// return keys.
    pub fn counts(self, path: &str) -> (i64, i64) {
        match path {
            "/etcdserverpb.KV/Put" => (1, 0),
            "/etcdserverpb.KV/Txn" => (self.returned as i64, 0),
            "/etcdserverpb.KV/Range" | "/etcdserverpb.KV/DeleteRange" => (0, self.matched),
            _ => (-1, -1),
        }
    }
}

/// A response that may already have been encoded by the thread that created it.
pub enum MaybeEncoded<A> {
    /// Not encoded.
    Message(A),
    /// Encoded, with its prefix.
    Encoded(Bytes, Summary),
}

impl<A: Message + Default> MaybeEncoded<A> {
    /// Returns the decoded message, for services that consume another service's response.
    ///
    /// # Errors
    /// Does not fail in practice, because this member encoded the message itself.
    pub fn into_message(self) -> Result<A> {
        match self {
            MaybeEncoded::Message(message) => Ok(message),
            MaybeEncoded::Encoded(frame, _) => frames::decode(frame.slice(PREFIX_BYTES..)),
        }
    }
}

impl<A: Message + 'static> UnaryResponse for MaybeEncoded<A> {
    fn is_large(&self) -> bool {
        match self {
            MaybeEncoded::Message(message) => is_large(message),
            MaybeEncoded::Encoded(..) => false,
        }
    }

    fn encode(self) -> Bytes {
        match self {
            MaybeEncoded::Message(message) => frames::encode(&message),
            MaybeEncoded::Encoded(frame, _) => frame,
        }
    }

    fn summary(&self) -> Summary {
        match self {
            MaybeEncoded::Message(message) => Summary::of(message),
            MaybeEncoded::Encoded(_, summary) => *summary,
        }
    }
}

/// Maximum size of a Put, Range or Txn request that is handled on a network I/O thread, in bytes.
const MAX_INLINE_KV_REQUEST_BYTES: usize = 64 << 10;
/// Maximum size of any other request that is handled on a network I/O thread, in bytes. This limit is lower because
/// those requests can contain lists.
const MAX_INLINE_OTHER_REQUEST_BYTES: usize = 4 << 10;
/// Maximum number of operations and comparisons in a transaction that is handled on a network I/O thread.
const MAX_INLINE_TXN_OPS: usize = 128;

/// Whether a request should be handled on an offload thread.
#[inline]
pub fn is_large_request(path: &str, message: &[u8]) -> bool {
    match path {
        "/etcdserverpb.KV/Put" | "/etcdserverpb.KV/Range" => {
            message.len() > MAX_INLINE_KV_REQUEST_BYTES
        }
        "/etcdserverpb.KV/Txn" => message.len() > MAX_INLINE_KV_REQUEST_BYTES || !is_flat(message),
        _ => message.len() > MAX_INLINE_OTHER_REQUEST_BYTES,
    }
}

/// Whether a transaction is short and has no nested transactions. Returns false for any encoding that differs from what
/// etcd's clients produce.
fn is_flat(mut txn: &[u8]) -> bool {
    const COMPARE_FIELD_KEY: usize = 1 << 3 | 2;
    const NESTED_TXN_FIELD_KEY: usize = 4 << 3 | 2;
    for _ in 0..=MAX_INLINE_TXN_OPS {
        if txn.is_empty() {
            return true;
        }
        let Some((key, mut part)) = take_field(&mut txn) else {
            return false;
        };
        if key == COMPARE_FIELD_KEY {
            continue;
        }
        let operation = take_field(&mut part);
        if operation.is_none_or(|(key, _)| key == NESTED_TXN_FIELD_KEY) || !part.is_empty() {
            return false;
        }
    }
    false
}

/// Consumes a length-delimited field from `message`, and returns its key (field number and wire type) and contents.
fn take_field<'a>(message: &mut &'a [u8]) -> Option<(usize, &'a [u8])> {
    let key = prost::decode_length_delimiter(&mut *message).ok()?;
    let length = prost::decode_length_delimiter(&mut *message).ok()?;
    if key & 7 != 2 || length > message.remaining() {
        return None;
    }
    let (field, rest) = message.split_at(length);
    *message = rest;
    Some((key, field))
}

/// Whether a response should be encoded and dropped on an offload thread. Stops measuring once the limit is reached.
fn is_large<A: Message + 'static>(response: &A) -> bool {
    let mut budget = ByteBudget(LARGE_RESPONSE_BYTES);
    let any: &dyn Any = response;
    let fits = if let Some(range) = any.downcast_ref::<RangeResponse>() {
        budget.take_all(&range.kvs)
    } else if let Some(put) = any.downcast_ref::<PutResponse>() {
        budget.take_all(&put.prev_kv)
    } else if let Some(deletion) = any.downcast_ref::<DeleteRangeResponse>() {
        budget.take_all(&deletion.prev_kvs)
    } else if let Some(txn) = any.downcast_ref::<TxnResponse>() {
        budget.take_results(txn)
    } else {
        budget.take(response.encoded_len())
    };
    !fits
}

/// Number of bytes left until a response counts as large.
struct ByteBudget(usize);

impl ByteBudget {
    #[inline]
    fn take(&mut self, bytes: usize) -> bool {
        let remaining = self.0.checked_sub(bytes);
        self.0 = remaining.unwrap_or_default();
        remaining.is_some()
    }

    fn take_all<'a>(&mut self, records: impl IntoIterator<Item = &'a KeyValue>) -> bool {
        records
            .into_iter()
            .all(|record| self.take(RECORD_OVERHEAD_BYTES + record.key.len() + record.value.len()))
    }

    fn take_results(&mut self, txn: &TxnResponse) -> bool {
        let results = txn.responses.iter();
        results
            .filter_map(|op| op.response.as_ref())
            .all(|result| match result {
                R::ResponseRange(range) => self.take_all(&range.kvs),
                R::ResponsePut(put) => self.take_all(&put.prev_kv),
                R::ResponseDeleteRange(deletion) => self.take_all(&deletion.prev_kvs),
                R::ResponseTxn(nested) => self.take_results(nested),
            })
    }
}

#[cfg(test)]
mod tests {
    use kvstore::pb::etcdserverpb::{LeaseLeasesResponse, LeaseStatus, ResponseOp};

    use super::*;

    fn records(count: usize, value_bytes: usize) -> Vec<KeyValue> {
        let record = KeyValue {
            key: "key".into(),
            value: vec![b'v'; value_bytes].into(),
            ..Default::default()
        };
        vec![record; count]
    }

    fn range(count: usize, value_bytes: usize) -> RangeResponse {
        RangeResponse {
            kvs: records(count, value_bytes),
            ..Default::default()
        }
    }

    fn txn(results: Vec<R>) -> TxnResponse {
        let responses = results.into_iter().map(|result| ResponseOp {
            response: Some(result),
        });
        TxnResponse {
            responses: responses.collect(),
            ..Default::default()
        }
    }

    #[test]
    fn response_size_includes_record_overhead_and_value_bytes() {
        assert!(!is_large(&range(0, 0)) && !is_large(&range(1000, 100)));
        assert!(is_large(&range(10_000, 0)) && is_large(&range(1, LARGE_RESPONSE_BYTES)));
        let delete_response = |count| DeleteRangeResponse {
            prev_kvs: records(count, 100),
            ..Default::default()
        };
        assert!(!is_large(&delete_response(1)) && is_large(&delete_response(10_000)));
        let put = |value_bytes| PutResponse {
            prev_kv: records(1, value_bytes).pop(),
            ..Default::default()
        };
        assert!(!is_large(&put(100)) && is_large(&put(1 << 20)));
    }

    #[test]
    fn responses_without_records_are_measured_by_encoded_length() {
        let leases = |count| LeaseLeasesResponse {
            leases: vec![LeaseStatus { id: i64::MAX }; count],
            ..Default::default()
        };
        assert!(!is_large(&leases(1000)) && is_large(&leases(100_000)));
    }

    #[test]
    fn the_size_of_a_txn_response_is_the_sum_of_its_results() {
        let half = || R::ResponseRange(range(1, LARGE_RESPONSE_BYTES / 2));
        assert!(!is_large(&txn(vec![half()])));
        assert!(is_large(&txn(vec![half(), half()])));
        let nested = R::ResponseTxn(txn(vec![half()]));
        assert!(is_large(&txn(vec![half(), nested])));
    }

    #[test]
    fn only_short_transactions_without_nesting_count_as_small_requests() {
        use kvstore::pb::etcdserverpb::{
            Compare, PutRequest, RequestOp, TxnRequest, request_op::Request,
        };
        let is_large =
            |txn: &TxnRequest| is_large_request("/etcdserverpb.KV/Txn", &txn.encode_to_vec());
        let put = |value_bytes| RequestOp {
            request: Some(Request::RequestPut(PutRequest {
                key: "key".into(),
                value: vec![0x22; value_bytes].into(),
                ..Default::default()
            })),
        };
        let txn_request = |success, failure| TxnRequest {
            compare: vec![Compare::default(); 2],
            success,
            failure,
        };
        assert!(!is_large(&TxnRequest::default()));
        assert!(!is_large(&txn_request(vec![put(1000); 60], vec![])));
        assert!(!is_large(&txn_request(vec![put(1); 63], vec![put(0); 63])));
        assert!(is_large(&txn_request(vec![put(1); 64], vec![put(0); 64])));
        assert!(is_large(&txn_request(
            vec![put(MAX_INLINE_KV_REQUEST_BYTES)],
            vec![]
        )));
        let nested = RequestOp {
            request: Some(Request::RequestTxn(TxnRequest::default())),
        };
        assert!(is_large(&txn_request(vec![], vec![nested])));
        assert!(is_large(&txn_request(vec![RequestOp::default()], vec![])));
    }
}
