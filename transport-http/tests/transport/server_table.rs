//! The peer port over a socket: one case per check in etcd's handlers, with the exact status, headers and body.
//!
//! etcd: server/etcdserver/api/rafthttp/http.go.

mod case;
mod cases;
mod pipeline;
mod snapshot;
mod stream;

use std::{collections::BTreeSet, sync::Arc};

use crate::common::{
    self, Member, message,
    raw::{RawConnection, encode_chunk, fake_peer, request},
    snapshot,
};
use bytes::BytesMut;
use case::{Case, Rule};
use tokio::net::TcpListener;
use transport_core::{
    MemberId,
    frame::snapshot::encode_envelope,
    raftpb::{MessageType, encode_message},
};
use transport_http::{SharedRecorder, SnapDir};

const LOCAL: u64 = 0xb66b_2921_ec55_2136;
const PEER: u64 = 0x8129_e037_1791_2765;
const REMOVED: u64 = 0xdead;
/// Limit of a body posted to `/raft`, in bytes.
const POST_BODY_LIMIT: usize = 64 << 10;

const CLUSTER_TEXT: &str = "5d9487856336506b";
const CLUSTER_HEADER: (&str, &str) = ("x-etcd-cluster-id", CLUSTER_TEXT);
const VERSION_HEADER: (&str, &str) = ("x-server-version", "3.6.0");
const NO_CLUSTER_HEADER: (&str, &str) = ("x-etcd-cluster-id", "");
const NO_VERSION_HEADER: (&str, &str) = ("x-server-version", "");

/// The last rule of each handler.
const LAST_RULES: [Rule; 6] = [
    Rule::Compatibility(3),
    Rule::Stream(8),
    Rule::Pipeline(7),
    Rule::Snapshot(8),
    Rule::Probing(1),
    Rule::OtherPath(2),
];

fn stream_path(kind: &str, from: u64) -> String {
    format!("/raft/stream/{kind}/{from:x}")
}

/// All test cases. A test listener accepts connections at `urls`.
fn all_cases(urls: &str) -> Vec<Case> {
    [
        cases::compatibility(),
        stream::cases(urls),
        pipeline::cases(urls),
        snapshot::cases(urls),
        cases::probing(),
        cases::other_paths(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

async fn start_member() -> (Member, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let recorder = testkit::recorder::TestRecorder::default();
    let sink = Arc::new(SnapDir::new(dir.path(), &SharedRecorder::new(recorder)));
    let small_body_limit = |config: &mut transport_http::TransportConfig| {
        config.limits.post_body_bytes = POST_BODY_LIMIT
    };
    let member = Member::start_with_sink(LOCAL, small_body_limit, sink).await;
    member.add_peer_at_port(PEER, 1);
    member.raft.removed.lock().unwrap().push(MemberId(REMOVED));
    (member, dir)
}

/// Checks that a message to `to` arrives at the listener.
async fn assert_reachable(member: &Member, to: u64, listener: &TcpListener, label: &str) {
    let response = message(MessageType::AppendResponse, LOCAL, to);
    member.transport.send(vec![response]);
    let post = RawConnection::accept(listener)
        .await
        .read_head()
        .await
        .unwrap();
    assert_eq!(post.start_line, "POST /raft HTTP/1.1", "{label}");
}

/// No response has status 403, which an etcd member interprets as its own removal. etcd has no test for this.
#[tokio::test]
async fn the_peer_port_enforces_every_handler_rule() {
    let (mut member, _dir) = start_member().await;
    let (listener, urls) = fake_peer().await;
    let table = all_cases(&urls[0]);
    for case in &table {
        let label = case.label();
        *member.raft.process_result.lock().unwrap() = case.raft_result.clone();
        case.check(&member).await;
        assert_eq!(member.messages.try_recv().ok(), case.delivered, "{label}");
        if let Some(id) = case.expected_remote {
            assert_reachable(&member, id, &listener, &label).await;
        }
    }
    let all_rules = LAST_RULES.into_iter().flat_map(Rule::up_to);
    let covered_rules = table.iter().map(|case| case.rule);
    assert_eq!(covered_rules.collect::<BTreeSet<_>>(), all_rules.collect());
    member.stop().await;
}

#[tokio::test]
async fn a_broken_or_stalled_body_closes_only_its_own_connection() {
    let dir = tempfile::tempdir().unwrap();
    let recorder = testkit::recorder::TestRecorder::default();
    let sink = Arc::new(SnapDir::new(dir.path(), &SharedRecorder::new(recorder)));
    let mut member = Member::start_with_sink(LOCAL, common::short_timeouts, sink).await;
    // A body that is announced and never sent fails after the read timeout.
    let mut raw = RawConnection::connect(member.address).await;
    raw.write(request("POST", "/raft", &[("Content-Length", "100")]))
        .await;
    let head = raw.read_head().await.unwrap();
    assert_eq!(head.status(), 400);
    assert_eq!(raw.read_body(&head).await, b"error reading raft message\n");
    // A database that ends in the middle.
    let mut raw = RawConnection::connect(member.address).await;
    raw.write(request(
        "POST",
        "/raft/snapshot",
        &[("Transfer-Encoding", "chunked")],
    ))
    .await;
    raw.write(encode_chunk(&encode_envelope(&snapshot(PEER, LOCAL, 7))))
        .await;
    raw.write(encode_chunk(b"half a database")).await;
    let head = raw.read_head().await.unwrap();
    assert_eq!(head.status(), 500);
    assert_eq!(
        raw.read_body(&head).await,
        b"failed to save KV snapshot (the peer stopped sending the request body)\n"
    );
    // A request head that never ends.
    let mut raw = RawConnection::connect(member.address).await;
    raw.write("POST /raft HTTP/1.1\r\nX-Slow: ").await;
    assert!(
        raw.read_head()
            .await
            .is_none_or(|head| head.status() >= 400)
    );
    // Bytes that are not HTTP.
    let mut raw = RawConnection::connect(member.address).await;
    raw.write([0x16, 3, 1, 0, 200, 1, 0, 0, 196, 3, 3, 13, 10, 13, 10])
        .await;
    assert!(
        raw.read_head()
            .await
            .is_none_or(|head| head.status() >= 400)
    );
    let vote = message(MessageType::RequestVote, PEER, LOCAL);
    let mut body = BytesMut::new();
    encode_message(&vote, &mut body);
    let length = body.len().to_string();
    let mut raw = RawConnection::connect(member.address).await;
    let head = request("POST", "/raft", &[("Content-Length", &length)]);
    raw.write([head.as_bytes(), &body].concat()).await;
    assert_eq!(member.next_message().await, vote);
    assert_eq!(
        std::fs::read_dir(dir.path()).unwrap().count(),
        0,
        "nothing was left behind"
    );
    member.stop().await;
}

#[tokio::test]
async fn a_request_head_is_bounded() {
    let member = Member::start(1).await;
    let padding = |bytes: usize| "x".repeat(bytes);
    for (bytes, status) in [(8 << 10, 200), (20 << 10, 431)] {
        let mut raw = RawConnection::connect(member.address).await;
        let padding = padding(bytes);
        raw.write(request("GET", "/raft/probing", &[("X-Padding", &padding)]))
            .await;
        assert_eq!(raw.read_head().await.unwrap().status(), status, "{bytes}");
    }
    member.stop().await;
}
