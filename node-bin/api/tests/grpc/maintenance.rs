//! Tests of the Maintenance and health services.

use std::{ops::ControlFlow, sync::atomic::Ordering::SeqCst};

use kvstore::{
    backend::ALL_ROWS,
    bolt::{FileView, disk::MemoryDisk},
    pb::{
        etcdserverpb::{
            AlarmType, DefragmentRequest, DowngradeInfo, DowngradeRequest, HashKvRequest,
            HashRequest, HashResponse, MoveLeaderRequest, MoveLeaderResponse, SnapshotRequest,
            SnapshotResponse, StatusRequest, alarm_request::AlarmAction,
        },
        membershippb::ClusterVersionSetRequest,
    },
};
use node_api::grpc::health::{HealthCheckRequest, HealthCheckResponse};
use node_config::version::ANNOUNCED;
use node_member_core::{backend::ServerBackend, error::ServerError};
use testkit::{internal, request};
use tonic::Code;

use super::{
    Server,
    backend::{MEMBER, TERM},
    rejection,
};

#[tokio::test]
async fn status_is_served_without_a_quorum() {
    let (server, client) = Server::with_client().await;
    let status = || client.call(StatusRequest {});
    client.put("a", "1").await.unwrap();
    server.member.flush();

    let initial = status().await.unwrap();
    assert_eq!(
        initial
            .header
            .map(|header| (header.member_id, header.revision)),
        Some((MEMBER.0, 2))
    );
    assert_eq!(
        (initial.version, initial.storage_version),
        (ANNOUNCED.to_string(), String::new())
    );
    assert_eq!(
        (initial.leader, initial.raft_term, initial.is_learner),
        (MEMBER.0, TERM, false)
    );
    assert_eq!((initial.raft_index, initial.raft_applied_index), (2, 2));
    assert_eq!(
        (initial.db_size_quota, initial.downgrade_info),
        (2 << 30, Some(DowngradeInfo::default()))
    );
    assert!(initial.db_size >= initial.db_size_in_use && initial.db_size_in_use > 0);
    assert!(initial.errors.is_empty());

    let version = ClusterVersionSetRequest {
        ver: "3.6.0".into(),
    };
    server
        .member
        .apply(internal!(cluster_version_set = version))
        .unwrap();
    let alarm = request::alarm(AlarmAction::Activate, 7, AlarmType::Corrupt);
    let alarm_response = client.call(alarm).await.unwrap();
    assert_eq!(alarm_response.alarms.len(), 1);
    server.member.leader.store(0, SeqCst);
    let updated = status().await.unwrap();
    assert_eq!((updated.leader, &*updated.storage_version), (0, "3.6.0"));
    assert_eq!(
        updated.errors,
        ["etcdserver: no leader", "memberID:7 alarm:CORRUPT "]
    );
    server.stop().await;
}

#[tokio::test]
async fn a_downgrade_is_validated_enabled_and_canceled() {
    let (server, client) = Server::with_client().await;
    let downgrade = |action, version: &str| {
        let request = DowngradeRequest {
            action,
            version: version.into(),
        };
        client.call(request)
    };
    let validate = 0;
    let enable = 1;
    let cancel = 2;
    let unknown = 3;
    let assert_rejected = async |action, version, code, text: &str| {
        let actual = rejection(downgrade(action, version).await);
        assert_eq!(actual, (code, format!("etcdserver: {text}")), "{version}");
    };
    let no_cluster_version = "cluster version not found during downgrade";
    assert_rejected(
        validate,
        "3.5",
        Code::FailedPrecondition,
        no_cluster_version,
    )
    .await;
    server.member.set_cluster_version("3.6.0");
    for action in [validate, enable] {
        let wrong_format = "wrong downgrade target version format";
        let invalid_target = "invalid downgrade target version";
        assert_rejected(action, "x", Code::InvalidArgument, wrong_format).await;
        assert_rejected(action, "3.6", Code::InvalidArgument, invalid_target).await;
        assert_rejected(action, "3.4", Code::InvalidArgument, invalid_target).await;
    }
    assert_rejected(unknown, "3.5.0", Code::Unknown, "unknown method").await;

    let membership = || server.member.reader().membership();
    assert_eq!(downgrade(validate, "3.5").await.unwrap().version, "3.6");
    assert_eq!(membership().downgrade(), None);
    assert_eq!(downgrade(enable, "3.5.35").await.unwrap().version, "3.6");
    assert_eq!(membership().downgrade(), Some("3.5.0"));
    let in_progress = "cluster has a downgrade job in progress";
    assert_rejected(enable, "3.5", Code::FailedPrecondition, in_progress).await;
    // The second time there is no downgrade to cancel.
    for _ in 0..2 {
        assert_eq!(downgrade(cancel, "").await.unwrap().version, "3.6");
        assert_eq!(membership().downgrade(), None);
    }
    server.stop().await;
}

#[tokio::test]
async fn hash_kv_uses_the_requested_revision() {
    let (server, client) = Server::with_client().await;
    let hash_kv = |revision| client.call(HashKvRequest { revision });
    client.put("greeting", "hello").await.unwrap();
    let first = hash_kv(0).await.unwrap();
    // The hash that etcd 3.6.16 returns after the same put.
    assert_eq!(
        (first.hash, first.compact_revision, first.hash_revision),
        (553_681_342, -1, 2)
    );
    assert_eq!(
        first
            .header
            .map(|header| (header.revision, header.raft_term)),
        Some((2, TERM))
    );

    client.put("greeting", "again").await.unwrap();
    assert_eq!(hash_kv(2).await.unwrap().hash, first.hash);
    assert_ne!(hash_kv(0).await.unwrap().hash, first.hash);
    let future_revision = "etcdserver: mvcc: required revision is a future revision".to_string();
    assert_eq!(
        rejection(hash_kv(99).await),
        (Code::OutOfRange, future_revision)
    );

    server.member.flush();
    let hash: HashResponse = client
        .call_method("etcdserverpb.Maintenance/Hash", HashRequest {})
        .await
        .unwrap();
    assert_ne!(hash.hash, 0);
    assert_eq!(hash.header.map(|header| header.revision), Some(3));
    server.stop().await;
}

#[tokio::test]
async fn the_hash_of_the_backend_covers_the_last_put() {
    let (server, client) = Server::with_client().await;
    let hash = async || {
        let response = client.call_method("etcdserverpb.Maintenance/Hash", HashRequest {});
        let response: HashResponse = response.await.unwrap();
        response.hash
    };
    // A periodic commit may happen to include one of the puts.
    for value in ["1", "2", "3"] {
        client.put("key", value).await.unwrap();
        let before_flush = hash().await;
        server.member.flush();
        assert_eq!(before_flush, hash().await);
    }
    server.stop().await;
}

#[tokio::test]
async fn leadership_moves_from_the_leader_to_a_voter() {
    let (server, client) = Server::with_client().await;
    let move_to = |target_id| client.call(MoveLeaderRequest { target_id });
    let bad_transferee = (
        Code::FailedPrecondition,
        "etcdserver: bad leader transferee".to_string(),
    );
    assert_eq!(rejection(move_to(9).await), bad_transferee);
    server
        .member
        .failures
        .lock()
        .push_back(ServerError::TimeoutLeaderTransfer);
    let timed_out = (
        Code::Unknown,
        "etcdserver: request timed out, leader transfer took too long".to_string(),
    );
    assert_eq!(rejection(move_to(MEMBER.0).await), timed_out);
    assert_eq!(
        move_to(MEMBER.0).await.unwrap(),
        MoveLeaderResponse::default()
    );
    server.member.leader.store(9, SeqCst);
    let not_leader = (
        Code::FailedPrecondition,
        "etcdserver: not leader".to_string(),
    );
    assert_eq!(rejection(move_to(MEMBER.0).await), not_leader);
    server.stop().await;
}

#[tokio::test]
async fn the_health_service_reports_the_status_that_was_set() {
    let (server, client) = Server::with_client().await;
    let check = |service: &str| {
        let service = service.to_string();
        client.call_method::<_, HealthCheckResponse>(
            "grpc.health.v1.Health/Check",
            HealthCheckRequest { service },
        )
    };
    assert_eq!(check("").await.unwrap().status, 1);
    server.services.is_serving.send_replace(false);
    assert_eq!(check("").await.unwrap().status, 2);
    assert_eq!(rejection(check("etcdserverpb.KV").await).0, Code::NotFound);
    let series = "grpc_server_started_total{grpc_method=\"Check\",grpc_service=\"grpc.health.v1.Health\",grpc_type=\"unary\"}";
    assert_eq!(server.metric(series), 3.0);
    server.stop().await;
}

/// Number of rows in the `key` bucket.
fn count_rows(database: &[u8]) -> usize {
    let mut rows = 0;
    let file = FileView::with_disk(MemoryDisk::new(database.to_vec()), 1 << 20).unwrap();
    file.scan(b"key", ALL_ROWS, &mut |_, _| {
        rows += 1;
        ControlFlow::Continue(())
    })
    .unwrap();
    rows
}

#[tokio::test]
async fn a_snapshot_is_the_current_database_with_its_checksum() {
    let (server, client) = Server::with_client().await;
    for key in 0..30 {
        client
            .put(&format!("k{key}"), &"v".repeat(50_000))
            .await
            .unwrap();
    }
    // The store was not flushed, but the snapshot must contain every acknowledged put.
    let request = futures_util::stream::iter([SnapshotRequest {}]);
    let path = "etcdserverpb.Maintenance/Snapshot";
    let mut chunks = client.open_stream(path, request).await.unwrap();
    let mut file = Vec::new();
    let mut remaining = None;
    while let Some(chunk) = chunks.message().await.unwrap() {
        let SnapshotResponse {
            blob,
            remaining_bytes,
            ..
        } = chunk;
        if remaining == Some(0) {
            assert_eq!((blob.len(), remaining_bytes), (32, 0));
            assert_eq!(
                &blob[..],
                aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &file).as_ref()
            );
            remaining = None;
            continue;
        }
        let expected = remaining.map(|remaining: u64| remaining - blob.len() as u64);
        assert_eq!(remaining_bytes, expected.unwrap_or(remaining_bytes));
        remaining = Some(remaining_bytes);
        file.extend(blob);
    }
    assert!(remaining.is_none() && file.len().is_multiple_of(4096));
    assert_eq!(count_rows(&file), 30);
    server.stop().await;
}

#[tokio::test]
async fn a_defragmentation_shrinks_the_file() {
    let (server, client) = Server::with_client().await;
    for _ in 0..200 {
        client.put("k", &"v".repeat(50_000)).await.unwrap();
    }
    let revision = server.member.reader().revision();
    let compaction = request::physical_compaction(revision);
    client.call(compaction).await.unwrap();
    super::until(|| server.member.reader().finished_compaction() >= revision).await;
    client.call(DefragmentRequest {}).await.unwrap();
    let reader = server.member.reader();
    assert!(reader.size() < 500_000, "{}", reader.size());
    let range = client.call(request::get("k")).await.unwrap();
    assert_eq!(range.kvs[0].value.len(), 50_000);
    server.stop().await;
}

#[tokio::test]
async fn a_blocked_defragmentation_reports_the_cause_before_the_deadline() {
    let (server, client) = Server::with_client().await;
    client.put("k", "old").await.unwrap();
    let key = request::get("k");
    let deferred_range = server.member.reader().defer_range(&key).unwrap();
    client.put("k", "new").await.unwrap();
    let compaction = request::compaction(server.member.reader().revision());
    client.call(compaction).await.unwrap();
    let client_with_deadline = client.with_metadata("grpc-timeout", "3S");
    let result = client_with_deadline.call(DefragmentRequest {}).await;
    let cause = kvstore::BlockReason::OldRevision.to_string();
    assert_eq!(result.unwrap_err().message(), cause);
    drop(deferred_range);
    client.call(DefragmentRequest {}).await.unwrap();
    server.stop().await;
}
