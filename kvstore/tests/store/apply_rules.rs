//! Tests of what entries may contain, when they are rejected, and what the member must do after applying them.

use std::{assert_matches, sync::Arc};

use bytes::Bytes;
use kvstore::{
    ApplyError, Code, FatalError, Response, SharedRecorder, SideEffect, StoreConfig,
    backend::memory::MemoryBackend,
    pb::{
        etcdserverpb::{
            AlarmType, DowngradeVersionTestRequest, LeaseGrantRequest, LeaseRevokeRequest,
            PutRequest, alarm_request::AlarmAction,
        },
        membershippb::ClusterVersionSetRequest,
    },
    version::Version,
};
use prost::Message;
use testkit::{internal, recorder::TestRecorder, request, wait::eventually};

use crate::common::*;

fn fatal_error_message(data: &[u8]) -> String {
    let mut test_store = TestStore::new();
    match test_store.try_apply_bytes(Bytes::copy_from_slice(data)) {
        Err(error @ FatalError::UnknownRequest { .. }) => error.to_string(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_entry_that_cannot_be_applied_is_fatal() {
    let header = internal!(header = request::header(9));
    assert!(fatal_error_message(&header.encode_to_vec()).contains("unknown to this version"));
    // A request from a newer member, stored in the unknown field 777.
    let unknown = [&header.encode_to_vec()[..], b"\xca\x30\x02\x08\x01"].concat();
    assert!(fatal_error_message(&unknown).contains("unknown to this version"));
    let without_header = internal!(put = PutRequest::default());
    assert!(
        fatal_error_message(&without_header.encode_to_vec()).contains("neither an ID nor a header")
    );
    assert!(fatal_error_message(b"\xff\xff\xff").contains("entry 1"));
}

#[test]
fn an_unknown_field_alongside_a_known_request_is_ignored() {
    let mut test_store = TestStore::new();
    let mut put = internal_request(put("k", "v"));
    put.header = Some(request::header(5));
    let data = [&put.encode_to_vec()[..], b"\xca\x30\x02\x08\x01"].concat();
    let applied = test_store.try_apply_bytes(data.into()).unwrap();
    assert_eq!((applied.request_id, applied.revision), (Some(5), 2));
}

#[test]
fn every_entry_advances_the_index_even_if_it_fails() {
    let mut test_store = TestStore::new();
    test_store.try_apply_bytes(Bytes::new()).unwrap();
    test_store.apply_err(internal!(lease_revoke = LeaseRevokeRequest { id: 3 }));
    test_store.put("k", "v");
    assert_eq!(test_store.store.applied(), (3, 1));
    test_store.store.flush().unwrap();
    assert_eq!(
        test_store
            .store
            .durable()
            .load(std::sync::atomic::Ordering::Acquire),
        3
    );
    // An entry that was already applied is recognized and gets no response. A gap in the indexes is an error.
    let reapplied = test_store
        .store
        .apply(2, 1, &test_store.entries[2].clone())
        .unwrap();
    assert_eq!((reapplied.request_id, reapplied.revision), (None, 2));
    assert_matches!(
        test_store.store.apply(5, 1, &Bytes::new()),
        Err(FatalError::Impossible { index: 5, .. })
    );
}

fn v2_request(method: &str, path: &str, val: &str) -> Bytes {
    // Includes the zero-valued fields that etcd writes.
    let request = kvstore::pb::etcdserverpb::Request {
        id: Some(42),
        method: Some(method.into()),
        path: Some(path.into()),
        val: Some(val.into()),
        dir: Some(false),
        prev_value: Some(String::new()),
        time: Some(0),
        ..Default::default()
    };
    request.encode_to_vec().into()
}

#[test]
fn v2_requests_set_the_cluster_version_or_change_nothing() {
    let mut test_store = TestStore::new();
    let version_applied = test_store
        .try_apply_bytes(v2_request("PUT", "/0/version", "3.5.0"))
        .unwrap();
    let current = Version::new(3, 5, 0);
    assert_eq!(version_applied.request_id, Some(42));
    assert_eq!(
        version_applied.side_effect,
        Some(SideEffect::ClusterVersion {
            previous: None,
            current
        })
    );
    for (method, path) in [
        ("QGET", ""),
        ("SYNC", ""),
        ("PUT", "/1/mine"),
        ("DELETE", "/1/mine"),
        ("POST", "/1/q"),
    ] {
        let applied = test_store
            .try_apply_bytes(v2_request(method, path, "x"))
            .unwrap();
        assert_eq!(
            (applied.outcome, applied.side_effect),
            (Ok(Response::Empty), None),
            "{method}"
        );
    }
    assert_eq!(test_store.store.reader().cluster_version(), Some(current));
    let invalid_version_result =
        test_store.try_apply_bytes(v2_request("PUT", "/0/version", "three"));
    assert_matches!(invalid_version_result, Err(FatalError::Impossible { .. }));
}

#[test]
fn lowering_the_cluster_version_notifies_the_member() {
    let mut test_store = TestStore::new();
    let set_version =
        |ver: &str| internal!(cluster_version_set = ClusterVersionSetRequest { ver: ver.into() });
    test_store.apply_ok(set_version("3.6.0"));
    let applied = test_store.apply(set_version("3.5.0"));
    let previous = Some(Version::new(3, 6, 0));
    let current = Version::new(3, 5, 0);
    assert_eq!(
        applied.side_effect,
        Some(SideEffect::ClusterVersion { previous, current })
    );
    let downgrade_test = internal!(downgrade_version_test = DowngradeVersionTestRequest::default());
    assert_eq!(test_store.apply_ok(downgrade_test), Response::Empty);
}

#[test]
fn a_lease_is_granted_only_once_and_with_at_least_the_minimum_ttl() {
    let mut test_store = TestStore::new();
    let grant = |id, ttl| internal!(lease_grant = LeaseGrantRequest { id, ttl });
    let Response::LeaseGrant(response) = test_store.apply_ok(grant(1, 1)) else {
        panic!()
    };
    assert_eq!((response.id, response.ttl), (1, 2));
    assert_eq!(test_store.apply_err(grant(1, 5)), ApplyError::LeaseExists);
    assert_eq!(
        test_store.apply_err(grant(2, 9_000_000_001)),
        ApplyError::LeaseTtlTooLarge
    );
    test_store.apply_ok(grant(2, 9_000_000_000));
}

#[test]
fn a_compaction_starts_immediately_and_returns_the_revision_to_wait_for() {
    let config = StoreConfig {
        flush_interval: std::time::Duration::from_secs(3600),
        ..config()
    };
    let mut test_store = TestStore::with_config(config, Arc::new(MemoryBackend::default()));
    test_store.put("k", "1");
    test_store.put("k", "2");
    let applied = test_store.apply(internal!(compaction = request::physical_compaction(3)));
    assert_eq!(applied.side_effect, Some(SideEffect::Compacted(3)));
    let reader = test_store.store.reader();
    eventually("compacted", || reader.finished_compaction() >= 3);
    assert_eq!(test_store.format_range(&request::range("k", "")), "k=2");
}

#[test]
fn error_messages_and_codes_match_etcd() {
    use Code::*;
    let cases = [
        (
            ApplyError::EmptyKey,
            InvalidArgument,
            "etcdserver: key is not provided",
        ),
        (
            ApplyError::KeyNotFound,
            InvalidArgument,
            "etcdserver: key not found",
        ),
        (
            ApplyError::LeaseNotFound,
            NotFound,
            "etcdserver: requested lease not found",
        ),
        (
            ApplyError::Compacted,
            OutOfRange,
            "etcdserver: mvcc: required revision has been compacted",
        ),
        (
            ApplyError::FutureRevision,
            OutOfRange,
            "etcdserver: mvcc: required revision is a future revision",
        ),
        (
            ApplyError::LeaseTtlTooLarge,
            OutOfRange,
            "etcdserver: too large lease TTL",
        ),
        (
            ApplyError::NoSpace,
            ResourceExhausted,
            "etcdserver: mvcc: database space exceeded",
        ),
        (
            ApplyError::LeaseExists,
            FailedPrecondition,
            "etcdserver: lease already exists",
        ),
        (
            ApplyError::PermissionDenied,
            PermissionDenied,
            "etcdserver: permission denied",
        ),
        (
            ApplyError::InvalidAuthToken,
            Unauthenticated,
            "etcdserver: invalid auth token",
        ),
        (ApplyError::Corrupt, DataLoss, "etcdserver: corrupt cluster"),
        (
            ApplyError::RootRoleNotExist,
            FailedPrecondition,
            "etcdserver: root user does not have root role",
        ),
        (
            ApplyError::AuthOldRevision,
            InvalidArgument,
            "etcdserver: revision of auth store is old",
        ),
    ];
    for (error, code, text) in cases {
        assert_eq!((error.code(), error.to_string()), (code, text.to_owned()));
    }
}

#[test]
fn applied_requests_are_recorded_under_etcd_metric_names() {
    let recorder = TestRecorder::default();
    let with_metrics = StoreConfig {
        recorder: SharedRecorder::new(recorder.clone()),
        ..config()
    };
    let mut test_store = TestStore::with_config(with_metrics, Arc::new(MemoryBackend::default()));
    test_store.put("k", "v");
    test_store.apply_err(internal!(put = request::leased_put("k", "v", 4)));
    test_store.apply_ok(alarm(AlarmAction::Activate, 0xab, AlarmType::Nospace));
    let names = recorder.names();
    for expected in [
        "etcd_mvcc_put_total",
        "etcd_disk_backend_commit_duration_seconds",
        "etcd_server_apply_duration_seconds{version=v3,op=Put,success=true}",
        "etcd_server_apply_duration_seconds{version=v3,op=Put,success=false}",
        "etcd_debugging_server_alarms{server_id=ab,alarm_type=NOSPACE}",
        "etcd_server_range_duration_seconds{success=true}",
    ] {
        assert!(
            names.iter().any(|name| name.contains(expected)),
            "{expected} in {names:#?}"
        );
    }
}
