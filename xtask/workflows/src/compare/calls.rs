//! Random calls on few keys and leases, special cases included.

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
use rand::{Rng, rngs::SmallRng, seq::IndexedRandom};
use testkit::request;

use super::keys::{key, range_end};
use crate::client::Client;

/// An answer of a server without the fields that differ between servers: the response as text, or the code and message
/// of the error.
pub type Answer = Result<String, String>;

/// Sends a request. Returns the answer and the revision in its header. `even` removes from the response what differs
/// between servers, besides the ids and the term in the header.
pub async fn answer<R: Method>(
    client: &Client,
    request: R,
    even: impl FnOnce(&mut R::Response),
) -> (Answer, i64) {
    match client.call(request).await {
        Ok(mut response) => {
            let revision = R::header(&mut response).take().unwrap_or_default().revision;
            even(&mut response);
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

/// Largest id of a lease; the smallest is 1.
const LEASES: i64 = 4;
/// Largest depth of nested transactions.
const DEPTH_MAX: usize = 2;
/// Largest distance of a past revision from the current one.
const HISTORY: i64 = 40;

/// The state of the store that calls depend on.
#[derive(Clone, Copy, Debug)]
pub struct Scene {
    /// Revision of the store.
    pub revision: i64,
    /// Whether auth may be on.
    pub has_users: bool,
}

/// One call.
pub struct Call {
    /// The request, for messages.
    pub shown: String,
    /// The revision up to which it compacts.
    pub compacts: Option<i64>,
    /// Whether it is a transaction that may delete up to the last key.
    pub deletes_to_end: bool,
    send: Box<dyn Fn(Client) -> BoxFuture<'static, (Answer, i64)>>,
}

impl<R: Method> From<R> for Call {
    fn from(request: R) -> Call {
        Call::evened(request, |_| {})
    }
}

impl Call {
    /// A call with responses that `even` must make comparable.
    fn evened<R: Method>(request: R, even: fn(&mut R::Response)) -> Call {
        Call {
            shown: format!("{request:?}"),
            compacts: None,
            deletes_to_end: false,
            send: Box::new(move |client| {
                let request = request.clone();
                async move { answer(&client, request, even).await }.boxed()
            }),
        }
    }

    /// Sends the call and returns the answer and the revision in its header.
    pub async fn send(&self, client: &Client, token: Option<&str>) -> (Answer, i64) {
        (self.send)(client.by(token)).await
    }

    /// A random call.
    pub fn random(random: &mut SmallRng, scene: Scene) -> Call {
        match random.random_range(0..100) {
            0..25 => range(random, scene).into(),
            25..50 => put(random).into(),
            50..62 => delete_range(random, scene).into(),
            62..90 => {
                let kind = TxnKind {
                    deletes_to_end: random.random(),
                    depth: 0,
                };
                let txn = txn(random, scene, kind);
                Call {
                    deletes_to_end: deletes_to_end(&txn),
                    ..txn.into()
                }
            }
            // There is never an active alarm.
            90 => AlarmRequest::default().into(),
            91..94 => Call::lease(random),
            94..97 => {
                let request = CompactionRequest {
                    // After a compaction at revision 0, Go's server returns the hash of an empty store.
                    revision: near(random, scene).max(1),
                    // Without this, it depends on timing whether the next compaction keeps a hash.
                    physical: true,
                };
                Call {
                    compacts: Some(request.revision),
                    ..request.into()
                }
            }
            _ => HashKvRequest {
                revision: near(random, scene),
            }
            .into(),
        }
    }

    fn lease(random: &mut SmallRng) -> Call {
        let id = random.random_range(1..=LEASES);
        match random.random_range(0..10) {
            0..3 => {
                // No lease may expire during a run.
                let ttl = [100_000, 9_000_000_000, 9_000_000_001].choose(random);
                request::grant_lease(id, *ttl.unwrap_or(&0)).into()
            }
            3..5 => LeaseRevokeRequest { id }.into(),
            5..7 => {
                let request = LeaseTimeToLiveRequest {
                    id,
                    keys: random.random(),
                };
                Call::evened(request, |response| {
                    // The remaining time differs between the two servers, and Go lists the keys in random order.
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

/// A range of keys to read or delete. With users it never ends before it begins: whether Go permits that depends on the
/// shape of a tree.
fn key_range(random: &mut SmallRng, scene: Scene) -> (Bytes, Bytes) {
    let key = key(random);
    let end = range_end(random);
    let is_backward = !end.is_empty() && *end != *b"\0" && end < key;
    if scene.has_users && is_backward {
        (end, key)
    } else {
        (key, end)
    }
}

/// A revision: usually 0, sometimes a past one, rarely one that does not exist.
fn near(random: &mut SmallRng, scene: Scene) -> i64 {
    match random.random_range(0..20) {
        0..10 => 0,
        10..18 => scene.revision - random.random_range(0..HISTORY),
        18 => scene.revision + 1,
        _ => -1,
    }
}

/// A limit for the revisions of a range request.
fn bound(random: &mut SmallRng, scene: Scene) -> i64 {
    if random.random_ratio(1, 12) {
        scene.revision - random.random_range(0..HISTORY)
    } else {
        0
    }
}

fn range(random: &mut SmallRng, scene: Scene) -> RangeRequest {
    let (key, range_end) = key_range(random, scene);
    RangeRequest {
        key,
        range_end,
        limit: *[0, 0, 0, 1, 2, 5, -1].choose(random).unwrap_or(&0),
        revision: near(random, scene),
        sort_order: *[0, 0, 1, 2, 3].choose(random).unwrap_or(&0),
        sort_target: random.random_range(0..6),
        serializable: random.random(),
        keys_only: random.random_ratio(1, 5),
        count_only: random.random_ratio(1, 10),
        min_mod_revision: bound(random, scene),
        max_mod_revision: bound(random, scene),
        min_create_revision: bound(random, scene),
        max_create_revision: bound(random, scene),
    }
}

fn put(random: &mut SmallRng) -> PutRequest {
    let ignore_value = random.random_ratio(1, 10);
    let has_value = !ignore_value || random.random_ratio(1, 5);
    let value = format!("v{}", random.random_range(0..10));
    PutRequest {
        key: key(random),
        value: if has_value {
            value.into()
        } else {
            Bytes::new()
        },
        lease: if random.random_ratio(1, 8) {
            random.random_range(1..=LEASES)
        } else {
            0
        },
        prev_kv: random.random(),
        ignore_value,
        ignore_lease: random.random_ratio(1, 10),
    }
}

fn delete_range(random: &mut SmallRng, scene: Scene) -> DeleteRangeRequest {
    let (key, range_end) = key_range(random, scene);
    DeleteRangeRequest {
        key,
        range_end,
        prev_kv: random.random(),
    }
}

/// Limits for the operations of a transaction.
#[derive(Clone, Copy)]
struct TxnKind {
    /// Whether deletions may go up to the last key. If so, no put uses `ignore_value` or `ignore_lease`: Go's server
    /// panics if the deletion has removed that key.
    deletes_to_end: bool,
    /// Number of transactions around this one.
    depth: usize,
}

fn txn(random: &mut SmallRng, scene: Scene, kind: TxnKind) -> TxnRequest {
    let compares = random.random_range(0..3);
    let compare = (0..compares).map(|_| compare(random, scene)).collect();
    let [success, failure] = [(); 2].map(|()| {
        let count = random.random_range(0..4);
        (0..count).map(|_| operation(random, scene, kind)).collect()
    });
    TxnRequest {
        compare,
        success,
        failure,
    }
}

fn operation(random: &mut SmallRng, scene: Scene, kind: TxnKind) -> RequestOp {
    let request = match random.random_range(0..20) {
        0..7 => Request::RequestRange(range(random, scene)),
        7..10 => {
            let mut deletion = delete_range(random, scene);
            if !kind.deletes_to_end && *deletion.range_end == *b"\0" {
                deletion.range_end.clear();
            }
            Request::RequestDeleteRange(deletion)
        }
        10..12 if kind.depth < DEPTH_MAX => {
            let depth = kind.depth + 1;
            Request::RequestTxn(txn(random, scene, TxnKind { depth, ..kind }))
        }
        12 => return RequestOp::default(),
        _ => {
            let mut put = put(random);
            put.ignore_value &= !kind.deletes_to_end;
            put.ignore_lease &= !kind.deletes_to_end;
            Request::RequestPut(put)
        }
    };
    request::op(request)
}

fn compare(random: &mut SmallRng, scene: Scene) -> Compare {
    let number = scene.revision - random.random_range(0..HISTORY);
    let (target, union) = match random.random_range(0..6) {
        0 => (0, TargetUnion::Version(random.random_range(0..4))),
        1 => (1, TargetUnion::CreateRevision(number)),
        2 => (2, TargetUnion::ModRevision(number)),
        3 => (
            3,
            TargetUnion::Value(format!("v{}", random.random_range(0..10)).into()),
        ),
        4 => (4, TargetUnion::Lease(random.random_range(0..=LEASES))),
        _ => (0, TargetUnion::Version(0)),
    };
    let (key, range_end) = key_range(random, scene);
    Compare {
        result: random.random_range(0..4),
        target,
        key,
        range_end: if random.random() {
            range_end
        } else {
            Bytes::new()
        },
        target_union: (!random.random_ratio(1, 20)).then_some(union),
    }
}
