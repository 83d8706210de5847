//! A custom request header, checked by the receiver's middleware.

use std::{assert_matches, sync::Arc};

use axum::{Router, extract::Request, middleware};
use http::{HeaderName, HeaderValue, StatusCode};
use tokio::sync::mpsc;
use transport_http::{
    MemberId, OutgoingSnapshot, SnapDir, SnapshotFile, SnapshotStatus, StartError, Transport,
    TransportConfig,
};

use crate::common::{CLUSTER, Member, append, raw::fake_peer, snapshot, with_timeout};

const API_KEY: HeaderName = HeaderName::from_static("api-key");

async fn member_with_key(id: u64, key: &'static str) -> Member {
    Member::start_with(id, |config| {
        config.set_request_header(API_KEY, HeaderValue::from_static(key))
    })
    .await
}

#[tokio::test]
async fn a_custom_header_is_sent_with_every_request_and_never_appears_in_errors() {
    let dir = tempfile::tempdir().unwrap();
    let (listener, urls) = fake_peer().await;
    let mut config = TransportConfig::new(MemberId(2), CLUSTER);
    config.snapshot_sink = Arc::new(SnapDir::new(dir.path(), &config.recorder));
    let (transport, _events) = Transport::start_with_events(config).unwrap();
    let (requests_tx, mut requests) = mpsc::unbounded_channel();
    let check = middleware::map_request(move |request: Request| {
        let key = request.headers().get(API_KEY).cloned();
        let is_valid = key.as_ref().is_some_and(|key| key == "secret");
        let _ = requests_tx.send((request.uri().path().to_owned(), is_valid));
        let rejection = (StatusCode::UNAUTHORIZED, format!("bad key {key:?}"));
        async move { is_valid.then_some(request).ok_or(rejection) }
    });
    let routes = Router::new().fallback_service(transport).layer(check);
    tokio::spawn(axum::serve(listener, routes).into_future());
    let path = dir.path().join("state");
    std::fs::write(&path, "state").unwrap();
    let send_snapshot = |member: &Member| {
        member.transport.add_peer(MemberId(2), &urls).unwrap();
        let file = SnapshotFile::open(&path).unwrap();
        member
            .transport
            .send_snapshot(OutgoingSnapshot::new(snapshot(member.id.0, 2, 9), file));
    };

    let mut member = member_with_key(1, "secret").await;
    send_snapshot(&member);
    member
        .expect_snapshot_report(2, SnapshotStatus::Finish)
        .await;
    member.send(append(1, 2, 1, 9));
    let mut missing = vec![
        "/raft",
        "/raft/probing",
        "/raft/stream/message/1",
        "/raft/stream/msgapp/1",
    ];
    while !missing.is_empty() {
        let (path, is_valid) = with_timeout("a request", requests.recv()).await.unwrap();
        assert!(is_valid, "{path}");
        missing.retain(|missing_path| *missing_path != path);
    }

    let unauthorized_member = member_with_key(3, "old secret").await;
    let mut links = unauthorized_member.transport.link_events();
    send_snapshot(&unauthorized_member);
    let failure = with_timeout("a failure", links.recv()).await;
    let debug_output = format!("{failure:?} {:?}", unauthorized_member.transport);
    assert!(
        debug_output.contains("401 Unauthorized") && !debug_output.contains("secret"),
        "{debug_output}"
    );
}

#[tokio::test]
async fn a_reserved_protocol_header_is_rejected() {
    for name in ["Content-Length", "X-Raft-Wrapped", "X-Snapshot-Offset"] {
        let mut config = TransportConfig::new(MemberId(1), CLUSTER);
        config.set_request_header(name.parse().unwrap(), 1.into());
        let result = Transport::start_with_events(config);
        assert_matches!(result, Err(StartError::ReservedHeader(_)));
    }
}
