//! The peer endpoints, mounted in the application's own server.

use std::sync::Arc;

use axum::{Router, routing::get};
use testkit::warnings::Warnings;
use transport_http::{
    MemberId, OutgoingSnapshot, RaftEvent, SnapDir, SnapshotFile, SnapshotStatus, Transport,
    TransportConfig, client,
};

use crate::common::{CLUSTER, Member, TIMEOUT, append, raw::fake_peer, snapshot, with_timeout};

#[tokio::test]
async fn posts_streams_and_file_snapshots_work_through_an_axum_router() {
    let warnings = Warnings::for_target("transport_http");
    // With a single subscriber, tracing would let another test's thread disable a log line permanently.
    let _second_subscriber = tracing::Dispatch::new(Warnings::for_target(""));
    let _log_guard = tracing::subscriber::set_default(warnings.clone());
    let dir = tempfile::tempdir().unwrap();
    let (listener, urls) = fake_peer().await;
    let mut config = TransportConfig::new(MemberId(2), CLUSTER);
    config.snapshot_sink = Arc::new(SnapDir::new(dir.path(), &config.recorder));
    let (transport, mut events) = Transport::start_with_events(config).unwrap();
    let routes = Router::new().route("/own", get("hello"));
    tokio::spawn(axum::serve(listener, routes.fallback_service(transport.clone())).into_future());
    for (path, status) in [("own", 200), ("raft/probing", 200), ("other", 404)] {
        let url = format!("{}/{path}", urls[0]);
        let response = client::get(&url, Default::default(), TIMEOUT, 999).await;
        assert_eq!(response.unwrap().0, status, "{path}");
    }

    let mut peer = Member::start_with(1, |config| config.advertise_urls.clear()).await;
    peer.transport.add_peer(MemberId(2), &urls).unwrap();
    // Larger than axum's limit for extractors.
    let large = append(1, 2, 1, 3 << 20);
    peer.send(large.clone());
    assert!(with_timeout("a post", events.recv()).await == Some(RaftEvent::Message(large)));
    assert!(
        warnings.messages().concat().contains("advertise_urls"),
        "the sender is unknown"
    );

    transport.add_peer(peer.id, &peer.urls()).unwrap();
    peer.wait_for_streams(1).await;
    transport.send(vec![append(2, 1, 1, 9)]);
    assert_eq!(peer.next_message().await, append(2, 1, 1, 9));

    let path = dir.path().join("state");
    let state = b"0123456".repeat(100_000);
    assert!(
        SnapshotFile::open(&path)
            .unwrap_err()
            .to_string()
            .contains("state")
    );
    SnapshotFile::open(dir.path()).unwrap_err();
    std::fs::write(&path, &state).unwrap();
    let file = SnapshotFile::open(&path).unwrap();
    peer.transport
        .send_snapshot(OutgoingSnapshot::new(snapshot(1, 2, 9), file));
    peer.expect_snapshot_report(2, SnapshotStatus::Finish).await;
    assert!(std::fs::read(dir.path().join(SnapDir::file_name(9))).unwrap() == state);
}
