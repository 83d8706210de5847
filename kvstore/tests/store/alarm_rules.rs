//! Tests of activating and deactivating alarms, and of the requests that they reject.

use std::sync::Arc;

use AlarmAction::{Activate, Deactivate, Get};
use AlarmType::{Corrupt, None as All, Nospace};
use kvstore::{
    ApplyError, Code, Response, SideEffect, StoreConfig,
    backend::memory::MemoryBackend,
    pb::etcdserverpb::{
        AlarmMember, AlarmResponse, AlarmType, InternalRaftRequest, LeaseCheckpoint,
        LeaseCheckpointRequest, LeaseGrantRequest, LeaseRevokeRequest, alarm_request::AlarmAction,
        request_op::Request,
    },
};
use testkit::{internal, request};

use crate::common::*;

fn apply_alarm(test_store: &mut TestStore, request: InternalRaftRequest) -> Vec<(u64, i32)> {
    match test_store.apply_ok(request) {
        Response::Alarm(AlarmResponse { alarms, .. }) => {
            let pair = |alarm: &AlarmMember| (alarm.member_id, alarm.alarm);
            alarms.iter().map(pair).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn alarms_are_activated_listed_and_deactivated() {
    let backend = Arc::new(MemoryBackend::default());
    let mut test_store = TestStore::with_backend(backend.clone());
    assert_eq!(apply_alarm(&mut test_store, alarm(Get, 0, All)), []);
    assert_eq!(apply_alarm(&mut test_store, alarm(Activate, 7, All)), []);
    assert_eq!(
        apply_alarm(&mut test_store, alarm(Activate, 7, Nospace)),
        [(7, 1)]
    );
    assert_eq!(
        apply_alarm(&mut test_store, alarm(Activate, 7, Nospace)),
        [(7, 1)]
    );
    assert_eq!(
        apply_alarm(&mut test_store, alarm(Activate, 0, Corrupt)),
        [(0, 2)]
    );
    assert_eq!(
        apply_alarm(&mut test_store, alarm(Get, 0, All)),
        [(7, 1), (0, 2)]
    );
    assert_eq!(
        apply_alarm(&mut test_store, alarm(Get, 0, Corrupt)),
        [(0, 2)]
    );
    assert_eq!(
        apply_alarm(&mut test_store, alarm(Deactivate, 8, Nospace)),
        []
    );
    assert_eq!(
        apply_alarm(&mut test_store, alarm(Deactivate, 0, Corrupt)),
        [(0, 2)]
    );
    test_store.store.close().unwrap();
    let reopened = kvstore::Store::open_on(config(), backend).unwrap();
    assert_eq!(reopened.reader().alarms().len(), 1);
}

/// One request of each kind that alarms treat differently.
fn sample_requests() -> Vec<(&'static str, InternalRaftRequest)> {
    let txn_with = |request: Request| internal_request(txn(request::txn([request])));
    vec![
        ("put", internal_request(put("k", "v"))),
        ("range", internal_request(range("k", ""))),
        ("delete", internal_request(delete("none", ""))),
        ("writing txn", txn_with(put("k", "v"))),
        ("deleting txn", txn_with(delete("none", ""))),
        (
            "compaction",
            internal!(compaction = request::compaction(99)),
        ),
        (
            "grant",
            internal!(lease_grant = LeaseGrantRequest { id: 5, ttl: 10 }),
        ),
        (
            "revoke",
            internal!(lease_revoke = LeaseRevokeRequest { id: 99 }),
        ),
        (
            "checkpoint",
            internal!(
                lease_checkpoint = LeaseCheckpointRequest {
                    checkpoints: vec![LeaseCheckpoint {
                        id: 5,
                        remaining_ttl: 3,
                    }],
                }
            ),
        ),
    ]
}

#[test]
fn each_alarm_rejects_the_expected_request_kinds() {
    let cases: [(AlarmType, ApplyError, &[&str]); 2] = [
        (
            Nospace,
            ApplyError::NoSpace,
            &["put", "writing txn", "grant"],
        ),
        (
            Corrupt,
            ApplyError::Corrupt,
            &[
                "put",
                "range",
                "delete",
                "writing txn",
                "deleting txn",
                "compaction",
                "grant",
                "revoke",
            ],
        ),
    ];
    for (kind, error, rejected) in cases {
        let mut test_store = TestStore::new();
        test_store.apply_ok(alarm(Activate, 1, kind));
        for (name, request) in sample_requests() {
            let applied = test_store.apply(request);
            let is_rejected = applied.outcome == Err(error.clone());
            assert_eq!(is_rejected, rejected.contains(&name), "{kind:?} {name}");
            assert_eq!(applied.revision, 1, "a refusal consumes no revision");
            assert_eq!(applied.side_effect, None);
        }
        test_store.apply_ok(alarm(Deactivate, 1, kind));
        test_store.apply_ok(internal_request(put("k", "v")));
    }
    assert_eq!(ApplyError::NoSpace.code(), Code::ResourceExhausted);
    assert_eq!(ApplyError::Corrupt.code(), Code::DataLoss);
}

#[test]
fn a_member_over_its_quota_executes_the_request_and_asks_for_the_alarm() {
    let tiny_quota = StoreConfig {
        quota_bytes: 1,
        ..config()
    };
    let mut test_store = TestStore::with_config(tiny_quota, Arc::new(MemoryBackend::default()));
    let applied = test_store.apply(internal_request(put("k", "v")));
    assert!(applied.outcome.is_ok());
    assert_eq!(applied.revision, 2, "executed as on every member");
    assert_eq!(applied.side_effect, Some(SideEffect::RaiseNoSpace));
    assert_eq!(test_store.format_range(&request::range("k", "")), "k=v");
    // Requests that use no space, or that fail with another error, get their normal response.
    test_store.apply_ok(internal_request(delete("k", "")));
    let missing = request::leased_put("k", "v", 4);
    assert_eq!(
        test_store.apply_err(internal!(put = missing)),
        ApplyError::LeaseNotFound
    );
    // Once the alarm is active, it is not requested again and nothing is executed.
    test_store.apply_ok(alarm(Activate, 1, Nospace));
    let applied = test_store.apply(internal_request(put("k", "v")));
    assert_eq!(
        (applied.outcome, applied.side_effect),
        (Err(ApplyError::NoSpace), None)
    );
    assert_eq!(test_store.format_range(&request::range("k", "")), "");
}
