//! Generated transactions: every transaction that passes validation can be applied by all members.

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use kvstore::{
    ApplyError, KeyInterval, KeySet, Store, StoreConfig,
    backend::memory::MemoryBackend,
    pb::etcdserverpb::{
        Compare, DeleteRangeRequest, InternalRaftRequest, LeaseGrantRequest, PutRequest,
        RangeRequest, RequestOp, TxnRequest, compare::TargetUnion, request_op::Request,
    },
};
use node_api::grpc::check;
use proptest::prelude::*;
use prost::Message;
use testkit::{internal, request};

const MAX_OPS: usize = 128;

fn key() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        8 => (b'a'..=b'f').prop_map(|letter| Bytes::from(vec![letter])),
        1 => Just(Bytes::from_static(b"\0")),
    ]
}

fn range_end() -> impl Strategy<Value = Bytes> {
    prop_oneof![
        3 => Just(Bytes::new()),
        3 => Just(Bytes::from_static(b"\0")),
        2 => key(),
        1 => Just(Bytes::from_static(b"\0\0")),
    ]
}

/// With `allow_ignore`, the put may set `ignore_value` or `ignore_lease`.
fn put(allow_ignore: bool) -> impl Strategy<Value = Request> {
    let lease = prop_oneof![4 => Just(0), 2 => Just(7), 1 => Just(8)];
    let flags = (any::<bool>(), any::<bool>(), any::<bool>());
    (key(), lease, flags).prop_map(
        move |(key, lease, (wants_ignore_value, wants_ignore_lease, prev_kv))| {
            let ignore_value = allow_ignore && wants_ignore_value;
            let ignore_lease = allow_ignore && wants_ignore_lease;
            Request::RequestPut(PutRequest {
                key,
                value: if ignore_value { "" } else { "v" }.into(),
                lease: if ignore_lease { 0 } else { lease },
                prev_kv,
                ignore_value,
                ignore_lease,
            })
        },
    )
}

fn range() -> impl Strategy<Value = Request> {
    (key(), range_end(), -1..40_i64, 0..3_i64).prop_map(|(key, range_end, revision, limit)| {
        Request::RequestRange(RangeRequest {
            key,
            range_end,
            // Most ranges read the current revision.
            revision: if revision > 20 { 0 } else { revision },
            limit,
            ..Default::default()
        })
    })
}

fn delete() -> impl Strategy<Value = Request> {
    (key(), range_end(), any::<bool>()).prop_map(|(key, range_end, prev_kv)| {
        Request::RequestDeleteRange(DeleteRangeRequest {
            key,
            range_end,
            prev_kv,
        })
    })
}

fn compare() -> impl Strategy<Value = Compare> {
    (key(), range_end(), -1..6_i32, -1..6_i32, 0..4_i64).prop_map(
        |(key, range_end, result, target, version)| Compare {
            result,
            target,
            key,
            range_end,
            target_union: Some(TargetUnion::Version(version)),
        },
    )
}

fn transaction(allow_ignore: bool) -> impl Strategy<Value = TxnRequest> {
    let op = prop_oneof![4 => put(allow_ignore), 2 => delete(), 1 => range()];
    let leaf = op.prop_map(request::op);
    let ops = leaf.prop_recursive(4, 24, 4, |inner| {
        let list = || prop::collection::vec(inner.clone(), 0..4);
        (prop::collection::vec(compare(), 0..2), list(), list()).prop_map(
            |(compare, success, failure)| {
                request::op(TxnRequest {
                    compare,
                    success,
                    failure,
                })
            },
        )
    });
    let list = prop::collection::vec(ops, 1..5);
    (prop::collection::vec(compare(), 0..2), list, 0..60_usize).prop_map(
        |(compare, success, depth)| {
            let txn = TxnRequest {
                compare,
                success,
                failure: Vec::new(),
            };
            // Mostly shallow, sometimes close to the limit.
            nest(txn, depth.saturating_sub(20) * usize::from(depth > 50))
        },
    )
}

/// The writes of one list of operations, collected from the innermost lists outwards, as in etcd.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a [u8]>,
    deletions: KeySet<'a>,
}

/// Collects the writes of a list, including both lists of nested transactions. Fails if a key is put twice, or put and
/// deleted. A key may occur in both lists of a nested transaction, because only one is executed.
fn collect_writes(ops: &[RequestOp]) -> Result<Writes<'_>, ApplyError> {
    let mut writes = Writes::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(request)) = &op.request {
            match KeyInterval::new(&request.key, &request.range_end) {
                // etcd does not detect overlaps with open-ended ranges, and both servers must accept the same requests.
                KeyInterval::From(_) => {}
                interval => writes.deletions.add(interval),
            }
        }
    }
    for op in ops {
        let Some(Request::RequestTxn(request)) = &op.request else {
            continue;
        };
        let success = collect_writes(&request.success)?;
        let failure = collect_writes(&request.failure)?;
        for key in &success.puts {
            writes.put(key, false)?;
        }
        for key in &failure.puts {
            writes.put(key, success.puts.contains(key))?;
        }
        writes.deletions.add_all(success.deletions);
        writes.deletions.add_all(failure.deletions);
    }
    for op in ops {
        if let Some(Request::RequestPut(request)) = &op.request {
            writes.put(&request.key, false)?;
        }
    }
    Ok(writes)
}

impl<'a> Writes<'a> {
    /// Adds a put. With `allow_duplicate`, the key may have been put already.
    fn put(&mut self, key: &'a [u8], allow_duplicate: bool) -> Result<(), ApplyError> {
        let is_new = self.puts.insert(key);
        if (is_new || allow_duplicate) && !self.deletions.contains(key) {
            Ok(())
        } else {
            Err(ApplyError::DuplicateKey)
        }
    }
}

fn nest(txn: TxnRequest, depth: usize) -> TxnRequest {
    (0..depth).fold(txn, |inner, _| request::txn([inner]))
}

fn entry(id: u64, mut request: InternalRaftRequest) -> Bytes {
    request.header = Some(request::header(id));
    request.encode_to_vec().into()
}

fn store() -> Store {
    let config = StoreConfig::new("unused");
    let mut store = Store::open_on(config, Arc::new(MemoryBackend::default())).expect("open");
    let grant = internal!(lease_grant = LeaseGrantRequest { id: 7, ttl: 100 });
    store.apply(1, 1, &entry(1, grant)).expect("grant");
    for (index, key) in (2..).zip(["a", "b", "d", "e"]) {
        let put = internal!(put = request::leased_put(key, "", 7));
        store
            .apply(index, 1, &entry(index, put))
            .expect("a first key");
    }
    store
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]
    #[test]
    fn a_validated_transaction_applies_without_a_fatal_error(
        transactions in prop::collection::vec(transaction(true), 20..40)
    ) {
        let mut store = store();
        let mut index = store.applied().0;
        for request in transactions {
            if check::txn(&request, MAX_OPS).is_err() {
                continue;
            }
            index += 1;
            let data = entry(index, InternalRaftRequest { txn: Some(request.clone()), ..Default::default() });
            let applied = store.apply(index, 1, &data);
            prop_assert!(applied.is_ok(), "{:?} for {request:?}", applied.map(drop));
        }
    }

    #[test]
    fn duplicate_key_detection_matches_etcd(
        transactions in prop::collection::vec(transaction(false), 20..40)
    ) {
        for request in transactions {
            let has_duplicate = collect_writes(&request.success).is_err() || collect_writes(&request.failure).is_err();
            match check::txn(&request, MAX_OPS) {
                Ok(()) => prop_assert!(!has_duplicate, "{request:?}"),
                Err(ApplyError::DuplicateKey) => prop_assert!(has_duplicate, "{request:?}"),
                // Rejected for another reason.
                Err(_) => {}
            }
        }
    }
}

/// This request passes etcd's validation, but its members crash when they apply it.
#[test]
fn requests_that_would_crash_the_cluster_are_not_proposed() {
    let delete = Request::RequestDeleteRange(request::delete("a", "\0"));
    let put = Request::RequestPut(PutRequest {
        key: "b".into(),
        ignore_value: true,
        ..Default::default()
    });
    let txn = request::txn([delete, put]);
    assert!(check::txn(&txn, MAX_OPS).is_err());
}
