//! Tests of the MVCC semantics of revisions, put, delete, range, leases and compaction.

use kvstore::{
    ApplyError, Response,
    pb::etcdserverpb::{
        PutRequest, RangeRequest, TxnRequest,
        range_request::{SortOrder, SortTarget},
        request_op::Request,
    },
};
use testkit::{internal, request};

use crate::common::*;

#[test]
fn revisions_start_at_one_and_advance_only_on_changes() {
    let mut test_store = TestStore::new();
    let reader = test_store.store.reader();
    assert_eq!((reader.revision(), reader.compact_revision()), (1, -1));
    assert_eq!(test_store.put("a", "1"), 2);
    assert_eq!(test_store.put("a", "1"), 3, "an equal value is a change");
    assert_eq!(test_store.delete("zz", ""), 0);
    assert_eq!(reader.revision(), 3, "deleting nothing is no change");
    assert_eq!(test_store.delete("a", ""), 1);
    assert_eq!(reader.revision(), 4);
    test_store.apply_ok(internal_request(txn(TxnRequest::default())));
    assert_eq!(reader.revision(), 4, "an empty transaction is no change");
}

#[test]
fn put_counts_versions_within_a_generation() {
    let mut test_store = TestStore::new();
    test_store.put("k", "1");
    test_store.put("k", "2");
    let kv = get(&test_store, "k");
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (2, 3, 2));
    test_store.delete("k", "");
    test_store.put("k", "3");
    let kv = get(&test_store, "k");
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (5, 5, 1));
}

#[test]
fn put_honors_ignore_value_ignore_lease_and_prev_kv() {
    let mut test_store = TestStore::new();
    test_store.grant(7);
    let put = |change: &dyn Fn(&mut PutRequest)| {
        let mut request = request::put("k", "new");
        change(&mut request);
        internal_request(Request::RequestPut(request))
    };
    let ignore_value = |request: &mut PutRequest| {
        request.ignore_value = true;
        request.value.clear();
    };
    let ignore_lease = |request: &mut PutRequest| request.ignore_lease = true;
    assert_eq!(
        test_store.apply_err(put(&ignore_value)),
        ApplyError::KeyNotFound
    );
    assert_eq!(
        test_store.apply_err(put(&ignore_lease)),
        ApplyError::KeyNotFound
    );
    assert_eq!(
        test_store.apply_err(put(&|r| r.lease = 8)),
        ApplyError::LeaseNotFound
    );
    let both = |r: &mut PutRequest| (r.lease, r.ignore_value) = (8, true);
    assert_eq!(
        test_store.apply_err(put(&both)),
        ApplyError::LeaseNotFound,
        "the lease is looked at first"
    );
    assert_eq!(
        test_store.store.reader().revision(),
        1,
        "refusals consume no revision"
    );

    test_store.apply_ok(put(&|r| r.lease = 7));
    test_store.apply_ok(put(&ignore_value));
    let kv = get(&test_store, "k");
    assert_eq!(
        (&kv.value[..], kv.lease),
        (&b"new"[..], 0),
        "the lease is given anew each time"
    );
    test_store.apply_ok(put(&|r| r.lease = 7));
    let Response::Put(response) = test_store.apply_ok(put(&|r| {
        ignore_lease(r);
        r.value = "newer".into();
        r.prev_kv = true;
    })) else {
        panic!()
    };
    assert_eq!(response.prev_kv.unwrap().value, "new");
    assert_eq!(response.header.unwrap().revision, 5);
    let kv = get(&test_store, "k");
    assert_eq!((&kv.value[..], kv.lease), (&b"newer"[..], 7));
}

#[test]
fn deletes_follow_the_interval_rules_and_return_previous_records() {
    let mut test_store = TestStore::new();
    for key in ["a", "b", "b1", "c", "d"] {
        test_store.put(key, key);
    }
    assert_eq!(test_store.delete("c", "a"), 0);
    assert_eq!(test_store.delete("b", "c"), 2);
    let mut request = delete("b", "\0");
    if let Request::RequestDeleteRange(request) = &mut request {
        request.prev_kv = true;
    }
    let Response::DeleteRange(response) = test_store.apply_ok(internal_request(request)) else {
        panic!()
    };
    assert_eq!(
        (response.deleted, format_kvs(&response.prev_kvs)),
        (2, "c=c d=d".to_owned())
    );
    assert_eq!(test_store.format_range(&request::range("\0", "\0")), "a=a");
    assert_eq!(
        test_store.format_range(&request::range_at("b", "\0", 7)),
        "c=c d=d"
    );
}

fn range_all(change: impl Fn(&mut RangeRequest)) -> RangeRequest {
    let mut request = request::range("\0", "\0");
    change(&mut request);
    request
}

#[test]
fn range_limits_filters_and_orders() {
    let test_store = store_with_five_puts();
    let sorted = |target: SortTarget, order: SortOrder| {
        move |r: &mut RangeRequest| {
            r.sort_target = target as i32;
            r.sort_order = order as i32;
        }
    };
    use {SortOrder::*, SortTarget::*};
    // (request, result, more). `count` is always 4, whatever the limit and filters.
    let cases: Vec<(RangeRequest, &str, bool)> = vec![
        (range_all(|_| {}), "a=4 b=2 c=3 d=0", false),
        (range_all(|r| r.limit = 2), "a=4 b=2", true),
        (range_all(|r| r.limit = 4), "a=4 b=2 c=3 d=0", false),
        (range_all(|r| r.limit = -1), "a=4 b=2 c=3 d=0", false),
        (range_all(|r| r.keys_only = true), "a= b= c= d=", false),
        (range_all(|r| r.count_only = true), "", false),
        (
            range_all(|r| (r.count_only, r.limit) = (true, 1)),
            "",
            false,
        ),
        (range_all(|r| r.min_mod_revision = 4), "a=4 c=3 d=0", false),
        (range_all(|r| r.max_mod_revision = 4), "b=2 c=3", false),
        (
            range_all(|r| (r.min_mod_revision, r.max_mod_revision) = (4, 5)),
            "a=4 c=3",
            false,
        ),
        (range_all(|r| r.min_create_revision = 4), "c=3 d=0", false),
        (range_all(|r| r.max_create_revision = 3), "a=4 b=2", false),
        (
            range_all(|r| (r.min_mod_revision, r.limit) = (4, 2)),
            "a=4 c=3",
            true,
        ),
        (
            range_all(|r| (r.min_mod_revision, r.limit) = (6, 1)),
            "d=0",
            false,
        ),
        (range_all(sorted(Key, Ascend)), "a=4 b=2 c=3 d=0", false),
        (range_all(sorted(Key, Descend)), "d=0 c=3 b=2 a=4", false),
        (range_all(sorted(Mod, Ascend)), "b=2 c=3 a=4 d=0", false),
        (range_all(sorted(Mod, Descend)), "d=0 a=4 c=3 b=2", false),
        (range_all(sorted(Create, Descend)), "d=0 c=3 b=2 a=4", false),
        (range_all(sorted(Value, Ascend)), "d=0 b=2 c=3 a=4", false),
        (
            range_all(sorted(Version, Descend)),
            "a=4 b=2 c=3 d=0",
            false,
        ),
        (range_all(sorted(Mod, None)), "b=2 c=3 a=4 d=0", false),
        (
            range_all(|r| {
                sorted(Mod, Descend)(r);
                r.limit = 2
            }),
            "d=0 a=4",
            true,
        ),
        // As in etcd, order NONE sorts only the records within the limit: here a, b and c.
        (
            range_all(|r| {
                sorted(Value, None)(r);
                r.limit = 2
            }),
            "b=2 c=3",
            true,
        ),
        (
            range_all(|r| {
                sorted(Value, Descend)(r);
                r.keys_only = true;
                r.limit = 1
            }),
            "a=",
            true,
        ),
        // Unknown sort targets, which current proposers reject, keep the key order.
        (range_all(|r| r.sort_target = 9), "a=4 b=2 c=3 d=0", false),
        (
            range_all(|r| (r.sort_target, r.sort_order) = (2, 9)),
            "a=4 b=2 c=3 d=0",
            false,
        ),
    ];
    for (request, expected, more) in cases {
        let response = read_range(&test_store, &request);
        assert_eq!(format_kvs(&response.kvs), expected, "{request:?}");
        assert_eq!((response.more, response.count), (more, 4), "{request:?}");
        assert_eq!(response.header.unwrap().revision, 6);
    }
}

#[test]
fn range_reads_past_revisions_down_to_the_compact_revision() {
    let mut test_store = store_with_five_puts();
    let at_revision = |revision| range_all(|r| r.revision = revision);
    assert_eq!(test_store.format_range(&at_revision(4)), "a=1 b=2 c=3");
    assert_eq!(
        test_store.format_range(&at_revision(0)),
        test_store.format_range(&at_revision(6))
    );
    assert_eq!(
        test_store.format_range(&at_revision(-3)),
        test_store.format_range(&at_revision(6))
    );
    assert_eq!(test_store.format_range(&at_revision(1)), "");
    let future_revision_error = ApplyError::FutureRevision;
    assert_eq!(
        test_store.store.reader().range(&at_revision(7)),
        Err(future_revision_error.clone())
    );
    assert_eq!(test_store.compact(7), Err(future_revision_error));
    test_store.compact(4).unwrap();
    assert_eq!(test_store.store.reader().compact_revision(), 4);
    assert_eq!(
        test_store.format_range(&at_revision(4)),
        "a=1 b=2 c=3",
        "the compacted revision itself can be read"
    );
    let compacted_error = ApplyError::Compacted;
    assert_eq!(
        test_store.store.reader().range(&at_revision(3)),
        Err(compacted_error.clone())
    );
    let single_key = request::get_at("a", 3);
    assert_eq!(
        test_store.store.reader().range(&single_key),
        Err(compacted_error.clone())
    );
    assert_eq!(test_store.compact(4), Err(compacted_error.clone()));
    assert_eq!(test_store.compact(0), Err(compacted_error));
    let response = read_range(&test_store, &at_revision(5));
    assert_eq!(
        response.header.unwrap().revision,
        6,
        "the header has the present revision"
    );
}

#[test]
fn invalid_sort_options_are_detected() {
    let request = |order, target| RangeRequest {
        sort_order: order,
        sort_target: target,
        ..Default::default()
    };
    assert!(kvstore::is_valid_sort(&request(2, 4)));
    assert!(!kvstore::is_valid_sort(&request(3, 0)));
    assert!(!kvstore::is_valid_sort(&request(0, 5)));
    assert!(!kvstore::is_valid_sort(&request(-1, 0)));
}

#[test]
fn revoke_deletes_only_the_keys_currently_attached_to_the_lease() {
    let mut test_store = TestStore::new();
    test_store.grant(7);
    test_store.grant(8);
    let put = |test_store: &mut TestStore, key: &str, lease| {
        test_store.apply_ok(internal!(put = request::leased_put(key, "v", lease)));
    };
    for (key, lease) in [
        ("b", 7),
        ("a", 7),
        ("moved", 7),
        ("moved", 8),
        ("freed", 7),
        ("freed", 0),
    ] {
        put(&mut test_store, key, lease);
    }
    put(&mut test_store, "gone", 7);
    test_store.delete("gone", "");
    test_store.put("gone", "again");
    let attached_keys =
        |test_store: &TestStore, lease| test_store.store.reader().leases().read().keys(lease);
    assert_eq!(attached_keys(&test_store, 7), ["a", "b"]);
    assert_eq!(attached_keys(&test_store, 8), ["moved"]);
    let before = test_store.store.reader().revision();
    let revoke = |id| kvstore::pb::etcdserverpb::InternalRaftRequest {
        lease_revoke: Some(kvstore::pb::etcdserverpb::LeaseRevokeRequest { id }),
        ..Default::default()
    };
    let applied = test_store.apply(revoke(7));
    assert_eq!(applied.revision, before + 1);
    let events = test_store.events(applied.revision);
    let keys: Vec<_> = events.iter().map(|event| event.key_value().key).collect();
    assert_eq!(keys, ["a", "b"], "in one revision, in key order");
    assert_eq!(test_store.apply_err(revoke(7)), ApplyError::LeaseNotFound);
    test_store.delete("moved", "");
    assert_eq!(
        test_store.apply(revoke(8)).revision,
        before + 2,
        "a lease without keys takes no revision"
    );
    assert_eq!(
        test_store.format_range(&request::range("\0", "\0")),
        "freed=v gone=again"
    );
}
