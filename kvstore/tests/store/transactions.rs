//! Transactions that only other members would propose. They may be in the log, so they need a defined result.

use bytes::Bytes;
use kvstore::{
    ApplyError, FatalError, Response,
    pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, response_op},
};
use testkit::request;

use crate::common::{Log, delete, five, internal, op, put, txn};

fn keep(key: &str) -> RequestOp {
    op(PutRequest {
        ignore_value: true,
        ..request::put(key, "")
    })
}

/// A put within `depth` nested transactions.
fn nested(depth: usize) -> TxnRequest {
    let innermost = request::txn(vec![op(put("k", "deep"))]);
    (1..depth).fold(innermost, |inner, _| request::txn(vec![op(txn(inner))]))
}

#[test]
fn a_put_that_keeps_a_value_deleted_by_its_transaction_is_refused() {
    let all = || op(delete("b", "\0"));
    let cases = [
        vec![all(), keep("b")],
        vec![op(put("a", "new")), all(), keep("c")],
        vec![op(delete("b", "")), keep("b")],
        vec![op(delete("a", "d")), keep("c")],
        vec![op(txn(request::txn(vec![all()]))), keep("c")],
        vec![all(), op(txn(request::txn(vec![keep("c")])))],
        vec![keep("missing")],
    ];
    for ops in cases {
        let mut log = Log::new();
        log.put("b", "1");
        let before = log.put("c", "2");
        let applied = log.apply(internal(txn(request::txn(ops.clone()))));
        assert_eq!(applied.outcome, Err(ApplyError::KeyNotFound), "{ops:?}");
        assert_eq!(applied.revision, before);
        assert_eq!(log.show(&request::range("\0", "\0")), "b=1 c=2");
    }
    let mut log = Log::new();
    log.put("b", "1");
    log.put("c", "2");
    let ops = vec![keep("c"), op(delete("c", "\0")), keep("b")];
    log.ok(internal(txn(request::txn(ops))));
    assert_eq!(log.show(&request::range("\0", "\0")), "b=1");
}

#[test]
fn transactions_deeper_than_the_protobuf_limit_are_applied() {
    let mut log = Log::new();
    for depth in [1, 48, 50, 128, 256] {
        let applied = log.apply(internal(txn(nested(depth))));
        let Ok(Response::Txn(response)) = applied.outcome else {
            panic!("{depth}: {:?}", applied.outcome);
        };
        let mut level = &response;
        let mut levels = 1;
        while let Some(response_op::Response::ResponseTxn(inner)) = &level.responses[0].response {
            level = inner;
            levels = levels + 1;
        }
        assert_eq!(levels, depth);
        assert!(matches!(
            level.responses[0].response,
            Some(response_op::Response::ResponsePut(_))
        ));
    }
    assert_eq!(log.show(&request::range("k", "")), "k=deep");
    let refused = log.try_apply(internal(txn(nested(257))));
    assert!(
        matches!(&refused, Err(FatalError::UnknownRequest { reason, .. }) if reason.contains("more than 256 levels"))
    );
}

#[test]
fn the_error_of_a_damaged_request_names_the_reason() {
    let mut log = Log::new();
    let refused = log.try_apply_bytes(Bytes::from_static(b"\x22\x05\x0a\x01k"));
    assert!(matches!(refused, Err(FatalError::UnknownRequest { .. })));
}

/// Writes `w` and reads `a` at the given revision.
fn write_and_read(revision: i64) -> TxnRequest {
    request::txn(vec![
        op(put("w", "written")),
        op(request::get_at("a", revision)),
    ])
}

#[test]
fn up_to_3_6_writes_are_applied_though_what_is_read_beside_them_is_gone_or_to_come() {
    for (revision, reason) in [
        (2, ApplyError::Compacted),
        (-1, ApplyError::Compacted),
        (9, ApplyError::FutureRevision),
    ] {
        for version in [None, Some("3.5.0"), Some("3.6.0")] {
            let mut log = five();
            let mut others = five();
            for log in [&mut log, &mut others] {
                log.compact(3).unwrap();
                if let Some(version) = version {
                    log.set_cluster_version(version);
                }
            }
            let applied = log.apply(internal(txn(write_and_read(revision))));
            let unread = ApplyError::AppliedUnread(Box::new(reason.clone()));
            assert_eq!((applied.outcome, applied.revision), (Err(unread), 7));
            // Go members that did not receive the transaction apply it without the range.
            others.ok(internal(txn(request::txn(vec![op(put("w", "written"))]))));
            let hash = |log: &Log| log.store.reader().hash_kv(0).unwrap();
            assert_eq!(hash(&log), hash(&others), "{revision} at {version:?}");
        }
        // From 3.7 on all members refuse it. If the range is in a nested transaction, members of all versions do.
        let mut log = five();
        log.compact(3).unwrap();
        let deeper = request::txn(vec![op(txn(write_and_read(revision)))]);
        assert_eq!(log.err(internal(txn(deeper))), reason);
        log.set_cluster_version("3.7.0");
        let refused = log.apply(internal(txn(write_and_read(revision))));
        assert_eq!((refused.outcome, refused.revision), (Err(reason), 6));
    }
}

#[test]
fn unreadable_ranges_are_found_before_a_transaction_is_proposed() {
    let mut log = five();
    log.compact(3).unwrap();
    let reader = log.store.reader();
    for (revision, outcome) in [
        (2, Err(ApplyError::Compacted)),
        (3, Ok(())),
        (6, Ok(())),
        (7, Err(ApplyError::FutureRevision)),
    ] {
        let request = write_and_read(revision);
        assert_eq!(reader.check_txn(&request), outcome, "{revision}");
        let deeper = request::txn(vec![op(txn(request.clone()))]);
        assert_eq!(reader.check_txn(&deeper), outcome, "{revision}");
        // In the branch that is not taken, the range does not matter.
        let not_taken = TxnRequest {
            failure: request.success,
            ..Default::default()
        };
        assert_eq!(reader.check_txn(&not_taken), Ok(()));
    }
    // The first error is returned, as when the transaction is applied.
    let mut request = write_and_read(7);
    request.success.insert(0, keep("none"));
    assert_eq!(reader.check_txn(&request), Err(ApplyError::KeyNotFound));
}
