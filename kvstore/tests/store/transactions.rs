//! Transactions that only other members would propose. They may be in the log, so they need a defined result.

use std::assert_matches;

use bytes::Bytes;
use kvstore::{
    ApplyError, FatalError, Response,
    pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, response_op},
};
use testkit::request;

use crate::common::{TestStore, delete, internal_request, op, put, store_with_five_puts, txn};

fn put_ignoring_value(key: &str) -> RequestOp {
    op(PutRequest {
        ignore_value: true,
        ..request::put(key, "")
    })
}

/// A put within `depth` nested transactions.
fn txn_with_depth(depth: usize) -> TxnRequest {
    let innermost = request::txn(vec![op(put("k", "deep"))]);
    (1..depth).fold(innermost, |inner, _| request::txn(vec![op(txn(inner))]))
}

#[test]
fn an_ignore_value_put_after_a_delete_in_the_same_transaction_is_rejected() {
    let delete_from_b = || op(delete("b", "\0"));
    let cases = [
        vec![delete_from_b(), put_ignoring_value("b")],
        vec![
            op(put("a", "new")),
            delete_from_b(),
            put_ignoring_value("c"),
        ],
        vec![op(delete("b", "")), put_ignoring_value("b")],
        vec![op(delete("a", "d")), put_ignoring_value("c")],
        vec![
            op(txn(request::txn(vec![delete_from_b()]))),
            put_ignoring_value("c"),
        ],
        vec![
            delete_from_b(),
            op(txn(request::txn(vec![put_ignoring_value("c")]))),
        ],
        vec![put_ignoring_value("missing")],
    ];
    for ops in cases {
        let mut test_store = TestStore::new();
        test_store.put("b", "1");
        let revision_before = test_store.put("c", "2");
        let applied = test_store.apply(internal_request(txn(request::txn(ops.clone()))));
        assert_eq!(applied.outcome, Err(ApplyError::KeyNotFound), "{ops:?}");
        assert_eq!(applied.revision, revision_before);
        assert_eq!(
            test_store.format_range(&request::range("\0", "\0")),
            "b=1 c=2"
        );
    }
    let mut test_store = TestStore::new();
    test_store.put("b", "1");
    test_store.put("c", "2");
    let ops = vec![
        put_ignoring_value("c"),
        op(delete("c", "\0")),
        put_ignoring_value("b"),
    ];
    test_store.apply_ok(internal_request(txn(request::txn(ops))));
    assert_eq!(test_store.format_range(&request::range("\0", "\0")), "b=1");
}

#[test]
fn transactions_deeper_than_the_protobuf_limit_are_applied() {
    let mut test_store = TestStore::new();
    for depth in [1, 48, 50, 128, 256] {
        let applied = test_store.apply(internal_request(txn(txn_with_depth(depth))));
        let Ok(Response::Txn(response)) = applied.outcome else {
            panic!("{depth}: {:?}", applied.outcome);
        };
        let mut level = &response;
        let mut levels = 1;
        while let Some(response_op::Response::ResponseTxn(inner)) = &level.responses[0].response {
            level = inner;
            levels += 1;
        }
        assert_eq!(levels, depth);
        assert_matches!(
            level.responses[0].response,
            Some(response_op::Response::ResponsePut(_))
        );
    }
    assert_eq!(test_store.format_range(&request::range("k", "")), "k=deep");
    let result = test_store.try_apply(internal_request(txn(txn_with_depth(257))));
    assert_matches!(&result, Err(FatalError::UnknownRequest { reason, .. }) if reason.contains("more than 256 levels"));
}

#[test]
fn a_corrupt_request_fails_with_unknown_request() {
    let mut test_store = TestStore::new();
    let result = test_store.try_apply_bytes(Bytes::from_static(b"\x22\x05\x0a\x01k"));
    assert_matches!(result, Err(FatalError::UnknownRequest { .. }));
}

/// Writes `w` and reads `a` at the given revision.
fn write_and_read(revision: i64) -> TxnRequest {
    request::txn(vec![
        op(put("w", "written")),
        op(request::get_at("a", revision)),
    ])
}

#[test]
fn up_to_3_6_a_txn_writes_even_if_it_reads_a_compacted_or_future_revision() {
    for (revision, reason) in [
        (2, ApplyError::Compacted),
        (-1, ApplyError::Compacted),
        (9, ApplyError::FutureRevision),
    ] {
        for version in [None, Some("3.5.0"), Some("3.6.0")] {
            let mut test_store = store_with_five_puts();
            let mut other_member = store_with_five_puts();
            for test_store in [&mut test_store, &mut other_member] {
                test_store.compact(3).unwrap();
                if let Some(version) = version {
                    test_store.set_cluster_version(version);
                }
            }
            let applied = test_store.apply(internal_request(txn(write_and_read(revision))));
            let expected_error = ApplyError::AppliedUnread(Box::new(reason.clone()));
            assert_eq!(
                (applied.outcome, applied.revision),
                (Err(expected_error), 7)
            );
            // etcd members that did not receive the transaction from the client apply it without the range.
            other_member.apply_ok(internal_request(txn(request::txn(vec![op(put(
                "w", "written",
            ))]))));
            let hash = |test_store: &TestStore| test_store.store.reader().hash_kv(0).unwrap();
            assert_eq!(
                hash(&test_store),
                hash(&other_member),
                "{revision} at {version:?}"
            );
        }
        // From 3.7 on, all members reject it. If the range is in a nested transaction, members of all versions do.
        let mut test_store = store_with_five_puts();
        test_store.compact(3).unwrap();
        let nested_txn = request::txn(vec![op(txn(write_and_read(revision)))]);
        assert_eq!(
            test_store.apply_err(internal_request(txn(nested_txn))),
            reason
        );
        test_store.set_cluster_version("3.7.0");
        let rejected = test_store.apply(internal_request(txn(write_and_read(revision))));
        assert_eq!((rejected.outcome, rejected.revision), (Err(reason), 6));
    }
}

#[test]
fn check_txn_rejects_ranges_at_compacted_or_future_revisions() {
    let mut test_store = store_with_five_puts();
    test_store.compact(3).unwrap();
    let reader = test_store.store.reader();
    for (revision, outcome) in [
        (2, Err(ApplyError::Compacted)),
        (3, Ok(())),
        (6, Ok(())),
        (7, Err(ApplyError::FutureRevision)),
    ] {
        let request = write_and_read(revision);
        assert_eq!(reader.check_txn(&request), outcome, "{revision}");
        let nested_txn = request::txn(vec![op(txn(request.clone()))]);
        assert_eq!(reader.check_txn(&nested_txn), outcome, "{revision}");
        // In the branch that is not taken, the range does not matter.
        let range_in_untaken_branch = TxnRequest {
            failure: request.success,
            ..Default::default()
        };
        assert_eq!(reader.check_txn(&range_in_untaken_branch), Ok(()));
    }
    // The first error is returned, as when the transaction is applied.
    let mut request = write_and_read(7);
    request.success.insert(0, put_ignoring_value("none"));
    assert_eq!(reader.check_txn(&request), Err(ApplyError::KeyNotFound));
}
