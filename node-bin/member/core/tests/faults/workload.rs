//! Random requests: puts, deletions and transactions on few keys, and some compactions.

use bytes::Bytes;
use kvstore::{
    Request, Response,
    pb::etcdserverpb::{
        DeleteRangeRequest, PutRequest, RequestOp, TxnRequest,
        compare::{CompareResult, TargetUnion},
    },
};
use rand::{Rng, rngs::StdRng};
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
    pub(crate) fn next(&mut self, random: &mut StdRng, revision: i64) -> (u64, Bytes) {
        let id = self.next_id;
        self.next_id += 1;
        let proposal = match random.random_range(0..100) {
            0..55 => Request::Put(put(random, id)),
            55..70 => Request::DeleteRange(delete(random)),
            70..97 => Request::Txn(txn(random, id)),
            _ => Request::Compaction(request::compaction(
                (revision - random.random_range(0..20)).max(1),
            )),
        };
        (id, proposal.encode(&request::header(id)))
    }
}

fn name(number: usize) -> Bytes {
    format!("key-{number:02}").into()
}

fn key(random: &mut StdRng) -> Bytes {
    name(random.random_range(0..KEYS))
}

/// A value that is unique to the request with this id.
fn value(random: &mut StdRng, id: u64) -> Bytes {
    let filling = match random.random_range(0..20) {
        0 => random.random_range(1500..5000),
        1..5 => 0,
        _ => random.random_range(0..400),
    };
    let mut value = format!("of request {id}:").into_bytes();
    // Zeros look like unwritten disk space.
    let byte = if random.random_bool(0.3) {
        0
    } else {
        random.random()
    };
    value.resize(value.len() + filling, byte);
    value.into()
}

fn put(random: &mut StdRng, id: u64) -> PutRequest {
    request::put(key(random), value(random, id))
}

fn delete(random: &mut StdRng) -> DeleteRangeRequest {
    let from = random.random_range(0..KEYS);
    let range_end = if random.random_bool(0.3) {
        name(from + random.random_range(1..4))
    } else {
        Bytes::new()
    };
    DeleteRangeRequest {
        key: name(from),
        range_end,
        prev_kv: random.random_bool(0.5),
    }
}

fn txn(random: &mut StdRng, id: u64) -> TxnRequest {
    let key = key(random);
    let version = random.random_range(0..3);
    let compare = request::compare(key, CompareResult::Equal, TargetUnion::Version(version));
    TxnRequest {
        compare: vec![compare],
        success: ops(random, id),
        failure: ops(random, id),
    }
}

/// Up to three writes of different keys.
fn ops(random: &mut StdRng, id: u64) -> Vec<RequestOp> {
    let first = random.random_range(0..KEYS);
    let count = random.random_range(0..4);
    let op = |number: usize, random: &mut StdRng| {
        let key = name((first + number) % KEYS);
        if random.random_bool(0.3) {
            request::op(request::delete(key, ""))
        } else {
            request::op(request::put(key, value(random, id)))
        }
    };
    (0..count).map(|number| op(number, random)).collect()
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
