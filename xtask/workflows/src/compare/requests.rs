//! Generates random requests on a small set of keys and leases, including edge cases.

use bytes::Bytes;
use futures_util::{FutureExt, future::BoxFuture};
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        AlarmRequest, CompactionRequest, Compare, DeleteRangeRequest, HashKvRequest,
        LeaseKeepAliveRequest, LeaseLeasesRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
        PutRequest, RangeRequest, RequestOp, TxnRequest, compare::TargetUnion, request_op::Request,
    },
};
use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};
use testkit::request;

use super::keys::{random_key, random_range_end};
use crate::client::Client;

/// The outcome of an RPC without the fields that differ between servers: the response as text, or the error's code and
/// message.
pub type RpcOutcome = Result<String, String>;

/// Sends a request, and returns its outcome and the revision in the response header. The header's ids and term are
/// ignored; `normalize` removes anything else that differs between servers.
pub async fn send_normalized<R: Method>(
    client: &Client,
    request: R,
    normalize: impl FnOnce(&mut R::Response),
) -> (RpcOutcome, i64) {
    match client.call(request).await {
        Ok(mut response) => {
            let revision = R::header(&mut response).take().unwrap_or_default().revision;
            normalize(&mut response);
            (
                Ok(format!("at revision {revision}: {response:?}")),
                revision,
            )
        }
        Err(error) => (
            Err(format!("{:?}: {}", error.code(), error.status.message())),
            0,
        ),
    }
}

/// The highest lease id. The lowest is 1.
const MAX_LEASE_ID: i64 = 4;
/// The maximum nesting depth of transactions.
const MAX_TXN_DEPTH: usize = 2;
/// The maximum distance of a past revision from the current one.
const MAX_REVISION_AGE: i64 = 40;

/// The state of the store that generated requests depend on.
#[derive(Clone, Copy, Debug)]
pub struct StoreState {
    /// Revision of the store.
    pub revision: i64,
    /// Whether auth may be on.
    pub has_users: bool,
}

/// One RPC that can be sent to either server.
pub struct Rpc {
    /// The request as text, for error messages.
    pub description: String,
    /// The revision that it compacts to, if it is a compaction.
    pub compact_revision: Option<i64>,
    /// Whether it is a transaction that may delete up to the last key.
    pub deletes_to_end: bool,
    send: Box<dyn Fn(Client) -> BoxFuture<'static, (RpcOutcome, i64)>>,
}

impl<R: Method> From<R> for Rpc {
    fn from(request: R) -> Rpc {
        Rpc::normalized(request, |_| {})
    }
}

impl Rpc {
    /// Creates an RPC whose responses are made comparable by `normalize`.
    fn normalized<R: Method>(request: R, normalize: fn(&mut R::Response)) -> Rpc {
        Rpc {
            description: format!("{request:?}"),
            compact_revision: None,
            deletes_to_end: false,
            send: Box::new(move |client| {
                let request = request.clone();
                async move { send_normalized(&client, request, normalize).await }.boxed()
            }),
        }
    }

    /// Sends the request, and returns its outcome and the revision in the response header.
    pub async fn send(&self, client: &Client, token: Option<&str>) -> (RpcOutcome, i64) {
        (self.send)(client.with_auth_token(token)).await
    }

    /// Generates a random RPC.
    pub fn generate(rng: &mut SmallRng, state: StoreState) -> Rpc {
        match rng.random_range(0..100) {
            0..25 => random_range_request(rng, state).into(),
            25..50 => random_put(rng).into(),
            50..62 => random_delete_range(rng, state).into(),
            62..90 => {
                let constraints = TxnConstraints {
                    deletes_to_end: rng.random(),
                    depth: 0,
                };
                let txn = random_txn(rng, state, constraints);
                Rpc {
                    deletes_to_end: deletes_to_end(&txn),
                    ..txn.into()
                }
            }
            // There is never an active alarm.
            90 => AlarmRequest::default().into(),
            91..94 => Rpc::random_lease_rpc(rng),
            94..97 => {
                let request = CompactionRequest {
                    // After a compaction at revision 0, etcd returns the hash of an empty store.
                    revision: random_revision(rng, state).max(1),
                    // Otherwise, whether the next compaction stores a hash would depend on timing.
                    physical: true,
                };
                Rpc {
                    compact_revision: Some(request.revision),
                    ..request.into()
                }
            }
            _ => HashKvRequest {
                revision: random_revision(rng, state),
            }
            .into(),
        }
    }

    fn random_lease_rpc(rng: &mut SmallRng) -> Rpc {
        let id = rng.random_range(1..=MAX_LEASE_ID);
        match rng.random_range(0..10) {
            0..3 => {
                // No lease may expire during a run.
                let ttl = [100_000, 9_000_000_000, 9_000_000_001].choose(rng);
                request::grant_lease(id, *ttl.unwrap_or(&0)).into()
            }
            3..5 => LeaseRevokeRequest { id }.into(),
            5..7 => {
                let request = LeaseTimeToLiveRequest {
                    id,
                    keys: rng.random(),
                };
                Rpc::normalized(request, |response| {
                    // The remaining TTL differs between the two servers, and etcd lists the keys in random order.
                    response.ttl = response.ttl.signum();
                    response.keys.sort();
                })
            }
            7 => LeaseLeasesRequest {}.into(),
            _ => LeaseKeepAliveRequest { id }.into(),
        }
    }
}

fn deletes_to_end(txn: &TxnRequest) -> bool {
    let mut operations = txn.success.iter().chain(&txn.failure);
    operations.any(|operation| match &operation.request {
        Some(Request::RequestDeleteRange(deletion)) => *deletion.range_end == *b"\0",
        Some(Request::RequestTxn(nested)) => deletes_to_end(nested),
        _ => false,
    })
}

/// Returns a key range to read or delete. With users, the range is never inverted, because whether etcd permits that
/// depends on the shape of a tree.
fn key_range(rng: &mut SmallRng, state: StoreState) -> (Bytes, Bytes) {
    let key = random_key(rng);
    let end = random_range_end(rng);
    let is_inverted = !end.is_empty() && *end != *b"\0" && end < key;
    if state.has_users && is_inverted {
        (end, key)
    } else {
        (key, end)
    }
}

/// A revision: usually 0, sometimes a past one, rarely one that does not exist.
fn random_revision(rng: &mut SmallRng, state: StoreState) -> i64 {
    match rng.random_range(0..20) {
        0..10 => 0,
        10..18 => state.revision - rng.random_range(0..MAX_REVISION_AGE),
        18 => state.revision + 1,
        _ => -1,
    }
}

/// Returns a revision filter for a range request, usually 0 for none.
fn revision_filter(rng: &mut SmallRng, state: StoreState) -> i64 {
    if rng.random_ratio(1, 12) {
        state.revision - rng.random_range(0..MAX_REVISION_AGE)
    } else {
        0
    }
}

fn random_range_request(rng: &mut SmallRng, state: StoreState) -> RangeRequest {
    let (key, range_end) = key_range(rng, state);
    RangeRequest {
        key,
        range_end,
        limit: *[0, 0, 0, 1, 2, 5, -1].choose(rng).unwrap_or(&0),
        revision: random_revision(rng, state),
        sort_order: *[0, 0, 1, 2, 3].choose(rng).unwrap_or(&0),
        sort_target: rng.random_range(0..6),
        serializable: rng.random(),
        keys_only: rng.random_ratio(1, 5),
        count_only: rng.random_ratio(1, 10),
        min_mod_revision: revision_filter(rng, state),
        max_mod_revision: revision_filter(rng, state),
        min_create_revision: revision_filter(rng, state),
        max_create_revision: revision_filter(rng, state),
    }
}

fn random_put(rng: &mut SmallRng) -> PutRequest {
    let ignore_value = rng.random_ratio(1, 10);
    let has_value = !ignore_value || rng.random_ratio(1, 5);
    let value = format!("v{}", rng.random_range(0..10));
    PutRequest {
        key: random_key(rng),
        value: if has_value {
            value.into()
        } else {
            Bytes::new()
        },
        lease: if rng.random_ratio(1, 8) {
            rng.random_range(1..=MAX_LEASE_ID)
        } else {
            0
        },
        prev_kv: rng.random(),
        ignore_value,
        ignore_lease: rng.random_ratio(1, 10),
    }
}

fn random_delete_range(rng: &mut SmallRng, state: StoreState) -> DeleteRangeRequest {
    let (key, range_end) = key_range(rng, state);
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: rng.random(),
    }
}

/// Constraints on the operations of a transaction.
#[derive(Clone, Copy)]
struct TxnConstraints {
    /// Whether deletes may extend to the last key. If so, no put uses `ignore_value` or `ignore_lease`, because etcd
    /// panics if the delete has removed that key.
    deletes_to_end: bool,
    /// The nesting depth of this transaction.
    depth: usize,
}

fn random_txn(rng: &mut SmallRng, state: StoreState, constraints: TxnConstraints) -> TxnRequest {
    let compare_count = rng.random_range(0..3);
    let compare = (0..compare_count)
        .map(|_| random_compare(rng, state))
        .collect();
    let [success, failure] = [(); 2].map(|()| {
        let count = rng.random_range(0..4);
        (0..count)
            .map(|_| random_operation(rng, state, constraints))
            .collect()
    });
    TxnRequest {
        compare,
        success,
        failure,
    }
}

fn random_operation(
    rng: &mut SmallRng,
    state: StoreState,
    constraints: TxnConstraints,
) -> RequestOp {
    let request = match rng.random_range(0..20) {
        0..7 => Request::RequestRange(random_range_request(rng, state)),
        7..10 => {
            let mut deletion = random_delete_range(rng, state);
            if !constraints.deletes_to_end && *deletion.range_end == *b"\0" {
                deletion.range_end.clear();
            }
            Request::RequestDeleteRange(deletion)
        }
        10..12 if constraints.depth < MAX_TXN_DEPTH => {
            let depth = constraints.depth + 1;
            Request::RequestTxn(random_txn(
                rng,
                state,
                TxnConstraints {
                    depth,
                    ..constraints
                },
            ))
        }
        12 => return RequestOp::default(),
        _ => {
            let mut put = random_put(rng);
            put.ignore_value &= !constraints.deletes_to_end;
            put.ignore_lease &= !constraints.deletes_to_end;
            Request::RequestPut(put)
        }
    };
    request::op(request)
}

fn random_compare(rng: &mut SmallRng, state: StoreState) -> Compare {
    let revision = state.revision - rng.random_range(0..MAX_REVISION_AGE);
    let (target, union) = match rng.random_range(0..6) {
        0 => (0, TargetUnion::Version(rng.random_range(0..4))),
        1 => (1, TargetUnion::CreateRevision(revision)),
        2 => (2, TargetUnion::ModRevision(revision)),
        3 => (
            3,
            TargetUnion::Value(format!("v{}", rng.random_range(0..10)).into()),
        ),
        4 => (4, TargetUnion::Lease(rng.random_range(0..=MAX_LEASE_ID))),
        _ => (0, TargetUnion::Version(0)),
    };
    let (key, range_end) = key_range(rng, state);
    Compare {
        result: rng.random_range(0..4),
        target,
        key,
        range_end: if rng.random() {
            range_end
        } else {
            Bytes::new()
        },
        target_union: (!rng.random_ratio(1, 20)).then_some(union),
    }
}
