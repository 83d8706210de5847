//! Tests of the Maintenance and health services.

use std::{ops::ControlFlow, sync::atomic::Ordering::SeqCst};

use kvstore::{
    backend::WHOLE,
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
use node_member_core::{backend::ServerBackend, error::MemberError};
use testkit::{internal, request};
use tonic::Code;

use super::{
    Server,
    backend::{MEMBER, TERM},
    refusal,
};

#[tokio::test]
async fn the_status_needs_no_other_member() {
    let (server, client) = Server::with_client().await;
    let status = || client.call(StatusRequest {});
    client.put("a", "1").await.unwrap();
    server.member.flush();

    let at_first = status().await.unwrap();
    assert_eq!(
        at_first
            .header
            .map(|header| (header.member_id, header.revision)),
        Some((MEMBER.0, 2))
    );
    assert_eq!(
        (at_first.version, at_first.storage_version),
        (ANNOUNCED.to_string(), String::new())
    );
    assert_eq!(
        (at_first.leader, at_first.raft_term, at_first.is_learner),
        (MEMBER.0, TERM, false)
    );
    assert_eq!((at_first.raft_index, at_first.raft_applied_index), (2, 2));
    assert_eq!(
        (at_first.db_size_quota, at_first.downgrade_info),
        (2 << 30, Some(DowngradeInfo::default()))
    );
    assert!(at_first.db_size >= at_first.db_size_in_use && at_first.db_size_in_use > 0);
    assert!(at_first.errors.is_empty());

    let version = ClusterVersionSetRequest {
        ver: "3.6.0".into(),
    };
    server
        .member
        .apply(internal!(cluster_version_set = version))
        .unwrap();
    let alarm = request::alarm(AlarmAction::Activate, 7, AlarmType::Corrupt);
    let raised = client.call(alarm).await.unwrap();
    assert_eq!(raised.alarms.len(), 1);
    server.member.leader.store(0, SeqCst);
    let later = status().await.unwrap();
    assert_eq!((later.leader, &*later.storage_version), (0, "3.6.0"));
    assert_eq!(
        later.errors,
        ["etcdserver: no leader", "memberID:7 alarm:CORRUPT "]
    );
    server.stop().await;
}

#[tokio::test]
async fn a_downgrade_is_checked_begins_and_is_cancelled() {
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
    let refused = async |action, version, code, text: &str| {
        let found = refusal(downgrade(action, version).await);
        assert_eq!(found, (code, format!("etcdserver: {text}")), "{version}");
    };
    let undecided = "cluster version not found during downgrade";
    refused(validate, "3.5", Code::FailedPrecondition, undecided).await;
    server.member.set_cluster_version("3.6.0");
    for action in [validate, enable] {
        let format = "wrong downgrade target version format";
        let target = "invalid downgrade target version";
        refused(action, "x", Code::InvalidArgument, format).await;
        refused(action, "3.6", Code::InvalidArgument, target).await;
        refused(action, "3.4", Code::InvalidArgument, target).await;
    }
    refused(unknown, "3.5.0", Code::Unknown, "unknown method").await;

    let membership = || server.member.reader().membership();
    assert_eq!(downgrade(validate, "3.5").await.unwrap().version, "3.6");
    assert_eq!(membership().downgrade(), None);
    assert_eq!(downgrade(enable, "3.5.35").await.unwrap().version, "3.6");
    assert_eq!(membership().downgrade(), Some("3.5.0"));
    let active = "cluster has a downgrade job in progress";
    refused(enable, "3.5", Code::FailedPrecondition, active).await;
    // The second time there is no downgrade to cancel.
    for _ in 0..2 {
        assert_eq!(downgrade(cancel, "").await.unwrap().version, "3.6");
        assert_eq!(membership().downgrade(), None);
    }
    server.stop().await;
}

#[tokio::test]
async fn hashes_are_of_the_requested_revision() {
    let (server, client) = Server::with_client().await;
    let hash_kv = |revision| client.call(HashKvRequest { revision });
    client.put("greeting", "hello").await.unwrap();
    let first = hash_kv(0).await.unwrap();
    // The hash of etcd 3.6.16 after the same put.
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
    let future = "etcdserver: mvcc: required revision is a future revision".to_string();
    assert_eq!(refusal(hash_kv(99).await), (Code::OutOfRange, future));

    server.member.flush();
    let hash: HashResponse = client
        .call_at("etcdserverpb.Maintenance/Hash", HashRequest {})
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
        let response = client.call_at("etcdserverpb.Maintenance/Hash", HashRequest {});
        let response: HashResponse = response.await.unwrap();
        response.hash
    };
    // A periodic commit may happen to include one of the puts.
    for value in ["1", "2", "3"] {
        client.put("key", value).await.unwrap();
        let immediately = hash().await;
        server.member.flush();
        assert_eq!(immediately, hash().await);
    }
    server.stop().await;
}

#[tokio::test]
async fn leadership_moves_from_the_leader_to_a_voter() {
    let (server, client) = Server::with_client().await;
    let move_to = |target_id| client.call(MoveLeaderRequest { target_id });
    let bad = (
        Code::FailedPrecondition,
        "etcdserver: bad leader transferee".to_string(),
    );
    assert_eq!(refusal(move_to(9).await), bad);
    server
        .member
        .failures
        .lock()
        .push_back(MemberError::TimeoutLeaderTransfer);
    let slow = (
        Code::Unknown,
        "etcdserver: request timed out, leader transfer took too long".to_string(),
    );
    assert_eq!(refusal(move_to(MEMBER.0).await), slow);
    assert_eq!(
        move_to(MEMBER.0).await.unwrap(),
        MoveLeaderResponse::default()
    );
    server.member.leader.store(9, SeqCst);
    let not_leader = (
        Code::FailedPrecondition,
        "etcdserver: not leader".to_string(),
    );
    assert_eq!(refusal(move_to(MEMBER.0).await), not_leader);
    server.stop().await;
}

#[tokio::test]
async fn the_health_service_reports_the_status_that_was_set() {
    let (server, client) = Server::with_client().await;
    let check = |service: &str| {
        let service = service.to_string();
        client.call_at::<_, HealthCheckResponse>(
            "grpc.health.v1.Health/Check",
            HealthCheckRequest { service },
        )
    };
    assert_eq!(check("").await.unwrap().status, 1);
    server.services.is_serving.send_replace(false);
    assert_eq!(check("").await.unwrap().status, 2);
    assert_eq!(refusal(check("etcdserverpb.KV").await).0, Code::NotFound);
    let series = "grpc_server_started_total{grpc_method=\"Check\",grpc_service=\"grpc.health.v1.Health\",grpc_type=\"unary\"}";
    assert_eq!(server.metric(series), 3.0);
    server.stop().await;
}

/// Number of rows in the `key` bucket.
fn rows(database: &[u8]) -> usize {
    let mut rows = 0;
    let file = FileView::on(MemoryDisk::new(database.to_vec()), 1 << 20).unwrap();
    file.scan(b"key", WHOLE, &mut |_, _| {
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
    let mut pieces = client.open(path, request).await.unwrap();
    let mut file = Vec::new();
    let mut left = None;
    while let Some(piece) = pieces.message().await.unwrap() {
        let SnapshotResponse {
            blob,
            remaining_bytes,
            ..
        } = piece;
        if left == Some(0) {
            assert_eq!((blob.len(), remaining_bytes), (32, 0));
            assert_eq!(
                &blob[..],
                ring::digest::digest(&ring::digest::SHA256, &file).as_ref()
            );
            left = None;
            continue;
        }
        let expected = left.map(|left: u64| left - blob.len() as u64);
        assert_eq!(remaining_bytes, expected.unwrap_or(remaining_bytes));
        left = Some(remaining_bytes);
        file.extend(blob);
    }
    assert!(left.is_none() && file.len().is_multiple_of(4096));
    assert_eq!(rows(&file), 30);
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
async fn a_defragmentation_names_its_obstacle_before_the_deadline() {
    let (server, client) = Server::with_client().await;
    client.put("k", "old").await.unwrap();
    let key = request::get("k");
    let paused = server.member.reader().defer_range(&key).unwrap();
    client.put("k", "new").await.unwrap();
    let compaction = request::compaction(server.member.reader().revision());
    client.call(compaction).await.unwrap();
    let hurried = client.with("grpc-timeout", "3S");
    let refused = hurried.call(DefragmentRequest {}).await;
    let cause = kvstore::Obstacle::OldRevision.to_string();
    assert_eq!(refused.unwrap_err().message(), cause);
    drop(paused);
    client.call(DefragmentRequest {}).await.unwrap();
    server.stop().await;
}
