//! Random requests: puts, deletes and transactions on a small set of keys, and occasional compactions.

use bytes::Bytes;
use kvstore::{
    Request, Response,
    pb::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, TargetUnion},
    },
};
use rand::{RngExt, rngs::StdRng};
use testkit::request;

const KEYS: usize = 12;

/// Generates requests with unique ids.
pub(crate) struct Workload {
    next_id: u64,
}

impl Workload {
    pub(crate) fn new() -> Self {
        Workload { next_id: 1 }
    }

    /// The next request: its id and the data of the entry. `revision` is close to the current revision.
    pub(crate) fn next(&mut self, rng: &mut StdRng, revision: i64) -> (u64, Bytes) {
        let id = self.next_id;
        self.next_id += 1;
        let proposal = match rng.random_range(0..100) {
            0..55 => Request::Put(put(rng, id)),
            55..70 => Request::DeleteRange(delete(rng)),
            70..97 => Request::Txn(txn(rng, id)),
            _ => Request::Compaction(request::compaction(
                (revision - rng.random_range(0..20)).max(1),
            )),
        };
        (id, proposal.encode(&request::header(id)))
    }
}

fn key_name(number: usize) -> Bytes {
    format!("key-{number:02}").into()
}

fn key(rng: &mut StdRng) -> Bytes {
    key_name(rng.random_range(0..KEYS))
}

/// A value that is unique to the request with this id.
fn value(rng: &mut StdRng, id: u64) -> Bytes {
    let padding = match rng.random_range(0..20) {
        0 => rng.random_range(1500..5000),
        1..5 => 0,
        _ => rng.random_range(0..400),
    };
    let mut value = format!("of request {id}:").into_bytes();
    // Zeros look like unwritten disk space.
    let byte = if rng.random_bool(0.3) {
        0
    } else {
        rng.random()
    };
    value.resize(value.len() + padding, byte);
    value.into()
}

fn put(rng: &mut StdRng, id: u64) -> PutRequest {
    request::put(key(rng), value(rng, id))
}

fn delete(rng: &mut StdRng) -> DeleteRangeRequest {
    let from = rng.random_range(0..KEYS);
    let range_end = if rng.random_bool(0.3) {
        key_name(from + rng.random_range(1..4))
    } else {
        Bytes::new()
    };
    DeleteRangeRequest {
        key: key_name(from),
        range_end,
        prev_kv: rng.random_bool(0.5),
    }
}

fn txn(rng: &mut StdRng, id: u64) -> TxnRequest {
    let key = key(rng);
    let version = rng.random_range(0..3);
    let compare = request::compare(key, CompareResult::Equal, TargetUnion::Version(version));
    TxnRequest {
        compare: vec![compare],
        success: ops(rng, id),
        failure: ops(rng, id),
    }
}

/// Up to three writes of different keys.
fn ops(rng: &mut StdRng, id: u64) -> Vec<RequestOp> {
    let first = rng.random_range(0..KEYS);
    let count = rng.random_range(0..4);
    let op = |number: usize, rng: &mut StdRng| {
        let key = key_name((first + number) % KEYS);
        if rng.random_bool(0.3) {
            request::op(request::delete(key, ""))
        } else {
            request::op(request::put(key, value(rng, id)))
        }
    };
    (0..count).map(|number| op(number, rng)).collect()
}

/// The revision in a response; `None` if it does not show when the request was applied.
pub(crate) fn revision(response: &Response) -> Option<i64> {
    let header = match response {
        Response::Put(put) => &put.header,
        Response::DeleteRange(delete) => &delete.header,
        Response::Txn(txn) => &txn.header,
        _ => return None,
    };
    header.as_ref().map(|header| header.revision)
}
