//! Tests of transaction semantics: comparisons, the order of changes, rejections, and which transactions are read-only.

use kvstore::{
    ApplyError, Event, EventKind,
    pb::etcdserverpb::{
        Compare, PutRequest, RequestOp, TxnRequest, TxnResponse,
        compare::{CompareResult as Is, CompareTarget as Of, TargetUnion},
        request_op::Request,
        response_op,
    },
};
use testkit::{internal, request};

use crate::common::*;

fn compare(key: &str, target_kind: Of, operator: Is, target: TargetUnion) -> Compare {
    Compare {
        result: operator as i32,
        target: target_kind as i32,
        key: key.to_owned().into(),
        range_end: Default::default(),
        target_union: Some(target),
    }
}

#[test]
fn comparisons_cover_every_target_missing_keys_and_ranges() {
    let mut test_store = TestStore::new();
    test_store.grant(7);
    test_store.put("k", "b"); // 2
    test_store.apply_ok(internal!(put = request::leased_put("k", "b", 7))); // 3
    test_store.put("l", "b"); // 4
    use {Is::*, TargetUnion::*};
    let missing = |target_kind, operator, target| compare("none", target_kind, operator, target);
    let with_range_end = |end: &str, mut compare: Compare| {
        compare.range_end = end.to_owned().into();
        compare
    };
    let value = |text: &str| Value(text.to_owned().into());
    let cases = [
        (compare("k", Of::Value, Equal, value("b")), true),
        (compare("k", Of::Value, Greater, value("a")), true),
        (compare("k", Of::Value, Less, value("ba")), true),
        (compare("k", Of::Value, NotEqual, value("b")), false),
        (compare("k", Of::Version, Equal, Version(2)), true),
        (compare("k", Of::Create, Equal, CreateRevision(2)), true),
        (compare("k", Of::Mod, Equal, ModRevision(3)), true),
        (compare("k", Of::Mod, Less, ModRevision(3)), false),
        (compare("k", Of::Lease, Equal, Lease(7)), true),
        (compare("l", Of::Lease, Equal, Lease(0)), true),
        // A value of another target counts as zero, a missing value as empty.
        (compare("k", Of::Version, Equal, ModRevision(2)), false),
        (compare("k", Of::Version, Greater, ModRevision(9)), true),
        (compare("k", Of::Value, Greater, Version(1)), true),
        // A missing key counts as zeros, but has no value.
        (missing(Of::Version, Equal, Version(0)), true),
        (missing(Of::Create, Less, CreateRevision(1)), true),
        (missing(Of::Mod, NotEqual, ModRevision(0)), false),
        (missing(Of::Lease, Equal, Lease(0)), true),
        (missing(Of::Value, Equal, value("")), false),
        (missing(Of::Value, NotEqual, value("x")), false),
        // All keys of a range must match. An empty range counts as a missing key.
        (
            with_range_end("m", compare("k", Of::Value, Equal, value("b"))),
            true,
        ),
        (
            with_range_end("\0", compare("k", Of::Version, Equal, Version(1))),
            false,
        ),
        (
            with_range_end("\0", compare("k", Of::Mod, Greater, ModRevision(2))),
            true,
        ),
        (
            with_range_end("z", compare("x", Of::Version, Equal, Version(0))),
            true,
        ),
        (
            with_range_end("z", compare("x", Of::Value, NotEqual, value("a"))),
            false,
        ),
        (
            with_range_end("a", compare("k", Of::Version, Equal, Version(0))),
            true,
        ),
    ];
    for (compare, expected) in cases {
        let request = TxnRequest {
            compare: vec![compare.clone()],
            ..Default::default()
        };
        let read_only_response = test_store.store.reader().txn_read_only(&request).unwrap();
        assert_eq!(read_only_response.succeeded, expected, "{compare:?}");
        let applied_response = run_txn(&mut test_store, request);
        assert_eq!(applied_response.succeeded, expected, "{compare:?}");
        assert_eq!(applied_response.header.unwrap().revision, 4);
    }
    let unknown_target = Compare {
        target: 77,
        result: 0,
        ..Default::default()
    };
    assert!(
        run_txn(
            &mut test_store,
            TxnRequest {
                compare: vec![unknown_target],
                ..Default::default()
            }
        )
        .succeeded
    );
}

fn summarize(response: &TxnResponse) -> String {
    let summarize_op = |op: &kvstore::pb::etcdserverpb::ResponseOp| match &op.response {
        Some(response_op::Response::ResponseRange(r)) => {
            format!(
                "range@{}[{}]",
                r.header.unwrap().revision,
                format_kvs(&r.kvs)
            )
        }
        Some(response_op::Response::ResponsePut(r)) => {
            format!("put@{}", r.header.unwrap().revision)
        }
        Some(response_op::Response::ResponseDeleteRange(r)) => {
            format!("del{}@{}", r.deleted, r.header.unwrap().revision)
        }
        Some(response_op::Response::ResponseTxn(r)) => format!("txn({})", summarize(r)),
        None => "none".into(),
    };
    let ops: Vec<String> = response.responses.iter().map(summarize_op).collect();
    format!("{}:{}", response.succeeded, ops.join(" "))
}

#[test]
fn a_transaction_compares_against_the_prior_state_and_reads_its_own_writes() {
    let mut test_store = TestStore::new();
    test_store.put("k", "1"); // 2
    test_store.put("x", "1"); // 3
    let value_equals = |key: &str, text: &str| {
        compare(
            key,
            Of::Value,
            Is::Equal,
            TargetUnion::Value(text.to_owned().into()),
        )
    };
    let nested = TxnRequest {
        // It is still 1 in the state before the transaction, although the branch writes 2.
        compare: vec![value_equals("k", "1")],
        success: vec![op(put("n", "yes")), op(range("k", ""))],
        failure: vec![op(put("n", "no"))],
    };
    let past_range = request::range_at("\0", "\0", 3);
    let response = run_txn(
        &mut test_store,
        TxnRequest {
            compare: vec![value_equals("k", "1"), value_equals("x", "1")],
            success: vec![
                op(range("k", "")),
                op(delete("none", "")),
                op(put("k", "2")),
                op(range("k", "")),
                op(txn(nested.clone())),
                RequestOp::default(),
                op(delete("x", "")),
                op(past_range),
                op(range("\0", "\0")),
            ],
            failure: vec![op(put("k", "failed"))],
        },
    );
    assert_eq!(
        summarize(&response),
        "true:range@3[k=1] del0@3 put@4 range@4[k=2] txn(true:put@4 range@4[k=2]) none del1@4 \
         range@4[k=1 x=1] range@4[k=2 n=yes]"
    );
    assert_eq!(response.header.unwrap().revision, 4);
    assert_eq!(test_store.store.reader().revision(), 4);

    let response = run_txn(
        &mut test_store,
        TxnRequest {
            compare: vec![value_equals("k", "1")],
            success: vec![op(put("never", "1"))],
            failure: vec![op(txn(nested)), op(put("f", "1"))],
        },
    );
    assert_eq!(summarize(&response), "false:txn(false:put@5) put@5");
    assert_eq!(
        test_store.format_range(&request::range("\0", "\0")),
        "f=1 k=2 n=no"
    );
}

#[test]
fn changes_of_a_transaction_are_numbered_in_the_order_of_execution() {
    let mut test_store = TestStore::new();
    for key in ["c", "a", "b"] {
        test_store.put(key, "x");
    }
    let applied = test_store.apply(internal_request(txn(request::txn([
        put("z", "1"),
        delete("a", "c"),
        put("y", "2"),
    ]))));
    let format_event = |event: &Event| {
        let kv = event.key_value();
        let kind = if event.kind() == EventKind::Put {
            "put"
        } else {
            "del"
        };
        format!(
            "{} {kind} {} v{} @{}",
            event.revision(),
            String::from_utf8_lossy(&kv.key),
            kv.version,
            kv.mod_revision
        )
    };
    let changes = test_store.events(applied.revision);
    let events: Vec<String> = changes.iter().map(format_event).collect();
    let expected = [
        "5.0 put z v1 @5",
        "5.1 del a v0 @5",
        "5.2 del b v0 @5",
        "5.3 put y v1 @5",
    ];
    assert_eq!(events, expected);
}

#[test]
fn a_rejected_transaction_writes_nothing() {
    let mut test_store = store_with_five_puts();
    test_store.compact(3).unwrap();
    test_store.set_cluster_version("3.7.0");
    let get_at = |revision| Request::RequestRange(request::get_at("a", revision));
    let unknown_lease = Request::RequestPut(request::leased_put("a", "z", 99));
    let missing_key = Request::RequestPut(PutRequest {
        ignore_value: true,
        ..request::put("none", "")
    });
    // A single put checks its lease first.
    let missing_key_and_lease = Request::RequestPut(PutRequest {
        ignore_value: true,
        lease: 99,
        ..request::put("none", "")
    });
    let cases = [
        (missing_key_and_lease, ApplyError::KeyNotFound),
        (get_at(7), ApplyError::FutureRevision),
        (get_at(2), ApplyError::Compacted),
        (get_at(-1), ApplyError::Compacted),
        (unknown_lease, ApplyError::LeaseNotFound),
        (missing_key, ApplyError::KeyNotFound),
    ];
    for (request, error) in cases {
        let nested = request::txn([request.clone()]);
        for last_op in [request.clone(), txn(nested)] {
            let request = request::txn([put("a", "written"), last_op]);
            let applied = test_store.apply(internal_request(txn(request)));
            assert_eq!((applied.outcome, applied.revision), (Err(error.clone()), 6));
        }
        // In the branch that is not taken, the error does not matter.
        let request = TxnRequest {
            failure: vec![op(request)],
            ..Default::default()
        };
        assert!(run_txn(&mut test_store, request).succeeded);
    }
    assert_eq!(get(&test_store, "a").value, "4");
}

#[test]
fn a_txn_is_read_only_only_if_all_its_operations_are_ranges() {
    let request = |ops: Vec<RequestOp>| TxnRequest {
        failure: ops,
        ..Default::default()
    };
    assert!(kvstore::is_read_only(&request(vec![op(range("a", ""))])));
    assert!(kvstore::is_read_only(&request(vec![])));
    assert!(!kvstore::is_read_only(&request(vec![op(put("a", ""))])));
    assert!(!kvstore::is_read_only(&request(vec![RequestOp::default()])));
    assert!(!kvstore::is_read_only(&request(vec![op(txn(
        TxnRequest::default()
    ))])));

    let test_store = store_with_five_puts();
    let read_only_txn = TxnRequest {
        compare: vec![compare(
            "a",
            Of::Version,
            Is::Equal,
            TargetUnion::Version(2),
        )],
        success: vec![op(range("a", "c")), op(range("d", ""))],
        ..Default::default()
    };
    let response = test_store
        .store
        .reader()
        .txn_read_only(&read_only_txn)
        .unwrap();
    assert_eq!(summarize(&response), "true:range@6[a=4 b=2] range@6[d=0]");
}
