//! The pipeline over loopback sockets: the form of a POST, limits, retries, reports and stopping.

use std::time::Duration;

use crate::common::{
    Member, Report, append, long_timeouts, message,
    raw::{RawConnection, encode_response, fake_peer},
    snapshot, start_pair, with_timeout,
};
use bytes::Bytes;
use tokio::{net::TcpListener, sync::mpsc, task::JoinHandle};
use transport_core::{
    MemberId,
    raftpb::{Message, MessageType, decode_message},
};
use transport_http::{CriticalError, ProcessError, SnapshotStatus};

const NO_CONTENT: &str = "HTTP/1.1 204 No Content\r\nX-Etcd-Cluster-Id: 5d9487856336506b\r\n\r\n";

/// A request to the fake peer, with the connection to respond on.
struct PostRequest {
    raw: RawConnection,
    message: Message,
    headers: String,
    /// Sequence number of the connection, and of the request on it.
    connection_seq: usize,
    request_seq: usize,
}

/// A peer without streams. The test receives its posted messages from a channel.
struct FakePeer {
    urls: Vec<String>,
    posts: mpsc::UnboundedReceiver<PostRequest>,
    reuse_tx: mpsc::UnboundedSender<(RawConnection, usize, usize)>,
    accept_task: JoinHandle<()>,
}

impl FakePeer {
    async fn start() -> FakePeer {
        let (listener, urls) = fake_peer().await;
        let (sender, posts) = mpsc::unbounded_channel();
        let (reuse_tx, mut reuse_rx) = mpsc::unbounded_channel::<(RawConnection, usize, usize)>();
        let accept_task = tokio::spawn(async move {
            let mut connections = 0;
            loop {
                let (raw, connection_seq, request_seq) = tokio::select! {
                    accepted = listener.accept() => {
                        connections += 1;
                        (RawConnection::new(accepted.unwrap().0), connections, 1)
                    }
                    Some((raw, connection_seq, request_seq)) = reuse_rx.recv() => (raw, connection_seq, request_seq + 1),
                };
                tokio::spawn(read_post(raw, connection_seq, request_seq, sender.clone()));
            }
        });
        FakePeer {
            urls,
            posts,
            reuse_tx,
            accept_task,
        }
    }

    async fn next(&mut self) -> PostRequest {
        with_timeout("a POST", self.posts.recv()).await.unwrap()
    }

    /// Responds, then waits for the next request on the same connection.
    async fn respond(&self, mut post: PostRequest, text: &str) {
        post.raw.write(text).await;
        self.reuse_tx
            .send((post.raw, post.connection_seq, post.request_seq))
            .unwrap();
    }
}

impl Drop for FakePeer {
    fn drop(&mut self) {
        self.accept_task.abort();
    }
}

/// Reads one POST. All other requests are rejected, so that messages use the pipeline.
async fn read_post(
    mut raw: RawConnection,
    connection_seq: usize,
    request_seq: usize,
    posts_tx: mpsc::UnboundedSender<PostRequest>,
) {
    let Some(head) = raw.read_head().await else {
        return;
    };
    if head.start_line != "POST /raft HTTP/1.1" {
        raw.write(encode_response(
            "503 Service Unavailable",
            "X-Server-Version: 3.6.0\r\n",
            "",
        ))
        .await;
        return;
    }
    let body = raw.read_body(&head).await;
    let message = decode_message(body.into()).unwrap();
    let _ = posts_tx.send(PostRequest {
        raw,
        message,
        headers: head.text,
        connection_seq,
        request_seq,
    });
}

async fn start() -> (Member, FakePeer) {
    let a = Member::start(1).await;
    let peer = FakePeer::start().await;
    a.transport.add_peer(MemberId(2), &peer.urls).unwrap();
    (a, peer)
}

#[tokio::test]
async fn post_headers_match_etcd() {
    let (a, mut peer) = start().await;
    let sent = append(1, 2, 7, 30);
    a.transport.send(vec![sent.clone()]);
    let post = peer.next().await;
    assert_eq!(post.message, sent);
    let etcd_capture = String::from_utf8_lossy(
        &std::fs::read("tests/fixtures/pipeline-post-3.6.16.http").unwrap(),
    )
    .into_owned();
    let local_url = format!("http://{}", a.address);
    for (name, value) in [
        ("Host", peer.urls[0].strip_prefix("http://").unwrap()),
        ("Content-Type", "application/protobuf"),
        ("X-Etcd-Cluster-Id", "5d9487856336506b"),
        ("X-Min-Cluster-Version", "3.0.0"),
        ("X-Peerurls", local_url.as_str()),
        ("X-Server-From", "1"),
        ("X-Server-Version", "3.6.0"),
    ] {
        assert!(
            post.headers.contains(&format!("\r\n{name}: {value}\r\n")),
            "{name} in {}",
            post.headers
        );
        assert!(etcd_capture.contains(&format!("\r\n{name}: ")), "{name}");
    }
    assert!(post.headers.contains("\r\nContent-Length: ") && !post.headers.contains("X-Raft-To"));
    peer.respond(post, NO_CONTENT).await;
    a.wait_for_metric("etcd_network_active_peers{Local=1,Remote=2}", 1.0)
        .await;
    a.stop().await;
}

const SENT_BYTES: &str = "etcd_network_peer_sent_bytes_total{To=2}";

/// Sends an append and responds to it. Returns the sequence numbers of the connection and the request.
async fn deliver_append(
    a: &Member,
    peer: &mut FakePeer,
    index: u64,
    response: &str,
) -> (usize, usize) {
    let sent_bytes_before = a.metric(SENT_BYTES);
    a.send(append(1, 2, index, 1));
    let post = peer.next().await;
    let position = (post.connection_seq, post.request_seq);
    peer.respond(post, response).await;
    a.recorder
        .wait_until(SENT_BYTES, |bytes| bytes > sent_bytes_before)
        .await;
    position
}

#[tokio::test]
async fn consecutive_messages_reuse_one_connection() {
    let (a, mut peer) = start().await;
    let (connection_seq, request_seq) = deliver_append(&a, &mut peer, 1, NO_CONTENT).await;
    for index in 2..=6 {
        let next = deliver_append(&a, &mut peer, index, NO_CONTENT).await;
        assert_eq!(next, (connection_seq, request_seq + index as usize - 1));
    }
    a.stop().await;
}

#[tokio::test]
async fn a_connection_closed_by_the_server_is_replaced_without_loss() {
    let (mut a, mut peer) = start().await;
    let close_response = NO_CONTENT.replacen("\r\n", "\r\nConnection: close\r\n", 1);
    let (first, _) = deliver_append(&a, &mut peer, 1, &close_response).await;
    let (second, request_seq) = deliver_append(&a, &mut peer, 2, NO_CONTENT).await;
    assert!(second != first && request_seq == 1);
    assert!(a.reports.try_recv().is_err());
    a.stop().await;
}

#[tokio::test]
async fn a_post_that_the_peer_has_read_is_never_retried() {
    let (mut a, mut peer) = start().await;
    let (connection_seq, _) = deliver_append(&a, &mut peer, 1, NO_CONTENT).await;
    // The peer reads the message on a keep-alive connection and closes it without responding, so it may have processed
    // the message.
    let proposal = message(MessageType::Propose, 1, 2);
    a.transport.send(vec![proposal.clone()]);
    let received = peer.next().await;
    assert_eq!(
        (received.connection_seq, received.request_seq),
        (connection_seq, 2)
    );
    assert_eq!(received.message, proposal);
    drop(received);
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    let failed_metric =
        "rafthttp_dropped_messages_total{Remote=2,queue=pipeline,reason=request_failed}";
    a.wait_for_metric(failed_metric, 1.0).await;
    // The old message is not sent again.
    a.send(append(1, 2, 2, 1));
    let next = peer.next().await;
    assert_eq!(next.message, append(1, 2, 2, 1));
    peer.respond(next, NO_CONTENT).await;
    assert!(peer.posts.try_recv().is_err());
    a.stop().await;
}

#[tokio::test]
async fn four_posts_run_concurrently_and_64_are_queued() {
    let (mut a, mut peer) = start().await;
    let mut pending_posts = Vec::new();
    for index in 1..=4 {
        a.send(append(1, 2, index, 1));
        pending_posts.push(peer.next().await);
    }
    a.transport
        .send((5..=68).map(|index| append(1, 2, index, 1)).collect());
    assert!(a.reports.try_recv().is_err(), "4 + 64 are taken");
    a.send(append(1, 2, 69, 1));
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    let failures = "etcd_network_peer_sent_failures_total{To=2}";
    assert_eq!(a.metric(failures), 1.0);
    // A snapshot message (without a database) that is dropped because the queue is full is also reported as failed.
    a.transport.send(vec![snapshot(1, 2, 7)]);
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    a.expect_snapshot_report(2, SnapshotStatus::Failure).await;
    assert_eq!(a.metric(failures), 2.0);
    // All queued messages arrive, and then the queue has room again.
    let mut indexes = Vec::new();
    for _ in 0..68 {
        let next = match pending_posts.pop() {
            Some(next) => next,
            None => peer.next().await,
        };
        indexes.push(next.message.index + 1);
        peer.respond(next, NO_CONTENT).await;
    }
    indexes.sort_unstable();
    assert_eq!(indexes, (1..=68).collect::<Vec<u64>>());
    a.send(append(1, 2, 70, 1));
    let next = peer.next().await;
    assert_eq!(next.message.index, 69);
    peer.respond(next, NO_CONTENT).await;
    assert_eq!(a.metric(failures), 2.0);
    a.stop().await;
}

#[tokio::test]
async fn the_pipeline_queue_is_bounded_in_bytes() {
    let peer = FakePeer::start().await;
    let a = Member::start_with(1, |config| config.limits.pipeline.bulk_bytes = 1 << 20).await;
    let mut a = a;
    a.transport.add_peer(MemberId(2), &peer.urls).unwrap();
    a.transport.send(
        (1..=20)
            .map(|index| append(1, 2, index, 600 << 10))
            .collect(),
    );
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    let dropped = a
        .recorder
        .value("rafthttp_dropped_messages_total{Remote=2,queue=pipeline,reason=bulk_full}");
    assert!((14.0..=19.0).contains(&dropped), "{dropped}");
    a.stop().await;
}

#[tokio::test]
async fn every_response_except_204_is_a_failure() {
    for (status, body) in [
        ("200 OK", ""),
        ("201 Created", ""),
        ("412 Precondition Failed", "incompatible version\n"),
        ("412 Precondition Failed", "cluster ID mismatch\n"),
        ("412 Precondition Failed", "something else\n"),
        (
            "500 Internal Server Error",
            "error processing raft message\n",
        ),
        ("404 Not Found", "404 page not found\n"),
        // A proxy rejects the request, so the response has none of a member's headers.
        ("403 Forbidden", "RBAC: access denied"),
    ] {
        let (mut a, mut peer) = start().await;
        a.send(append(1, 2, 1, 1));
        let post = peer.next().await;
        peer.respond(post, &encode_response(status, "", body)).await;
        assert_eq!(
            a.next_report().await,
            Report::Unreachable(MemberId(2)),
            "{status}"
        );
        a.wait_for_metric("etcd_network_peer_sent_failures_total{To=2}", 1.0)
            .await;
        assert_eq!(a.metric("etcd_network_peer_sent_bytes_total{To=2}"), 0.0);
        assert!(
            tokio::time::timeout(Duration::ZERO, a.transport.critical_error())
                .await
                .is_err()
        );
        // The next message is sent as usual.
        a.send(append(1, 2, 2, 1));
        assert_eq!(peer.next().await.message.index, 1);
        a.stop().await;
    }
}

#[tokio::test]
async fn every_message_is_attempted_even_if_all_fail() {
    const COUNT: u64 = 50;
    let (a, mut peer) = start().await;
    a.transport
        .send((1..=COUNT).map(|index| append(1, 2, index, 1)).collect());
    let mut attempted_indexes = Vec::new();
    while attempted_indexes.len() < COUNT as usize {
        let post = peer.next().await;
        attempted_indexes.push(post.message.entries[0].index);
        // Every other message gets no response.
        if attempted_indexes.len().is_multiple_of(2) {
            peer.respond(
                post,
                &encode_response("500 Internal Server Error", "", "no\n"),
            )
            .await;
        }
    }
    // Four messages are posted at the same time, so the order may vary.
    attempted_indexes.sort_unstable();
    assert_eq!(attempted_indexes, (1..=COUNT).collect::<Vec<_>>());
    a.wait_for_metric("etcd_network_peer_sent_failures_total{To=2}", COUNT as f64)
        .await;
    a.stop().await;
}

#[tokio::test]
async fn an_aborted_error_response_from_etcd_is_a_failure() {
    let (mut a, mut peer) = start().await;
    a.send(append(1, 2, 1, 1));
    let mut post = peer.next().await;
    let text =
        "HTTP/1.1 500 Internal Server Error\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nerror\r\n";
    post.raw.write(text).await;
    drop(post);
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    a.stop().await;
}

#[tokio::test]
async fn a_403_response_reports_that_the_member_was_removed() {
    let (a, mut peer) = start().await;
    a.send(append(1, 2, 1, 1));
    let post = peer.next().await;
    let cluster_header = "X-Etcd-Cluster-Id: 5d9487856336506b\r\n";
    let removed_response = encode_response(
        "403 Forbidden",
        cluster_header,
        "the member has been removed\n",
    );
    peer.respond(post, &removed_response).await;
    let error = with_timeout("the critical error", a.transport.critical_error()).await;
    assert_eq!(error, CriticalError::Removed { by: MemberId(2) });
    a.stop().await;
}

#[tokio::test]
async fn a_delivered_snapshot_message_is_reported_to_raft() {
    let (mut a, mut peer) = start().await;
    a.transport.send(vec![snapshot(1, 2, 9)]);
    let post = peer.next().await;
    assert_eq!(post.message, snapshot(1, 2, 9));
    peer.respond(post, NO_CONTENT).await;
    a.expect_snapshot_report(2, SnapshotStatus::Finish).await;
    a.stop().await;
}

#[tokio::test]
async fn a_peer_with_streams_stays_active_when_a_post_fails() {
    let (mut a, b) = start_pair().await;
    *b.raft.process_result.lock().unwrap() = Err(ProcessError::Stopped);
    let active_since = a.transport.active_since(b.id);
    assert!(active_since.is_some());
    // A snapshot uses the pipeline even if there are streams.
    a.transport.send(vec![snapshot(1, 2, 9)]);
    assert_eq!(a.next_report().await, Report::Unreachable(b.id));
    assert_eq!(a.transport.active_since(b.id), active_since);
    let disconnected_metric = "etcd_network_disconnected_peers_total{Local=1,Remote=2}";
    assert_eq!(a.metric(disconnected_metric), 0.0);
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_failure_switches_to_the_next_url() {
    let mut peer = FakePeer::start().await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let dead_url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let mut a = Member::start(1).await;
    a.transport
        .add_peer(MemberId(2), &[dead_url.clone(), peer.urls[0].clone()])
        .unwrap();
    let send_until_posted = async {
        loop {
            a.send(message(MessageType::TimeoutNow, 1, 2));
            tokio::select! {
                post = peer.next() => return post,
                Some(Report::Unreachable(_)) = a.reports.recv() => {}
            }
        }
    };
    let post = with_timeout("a POST on the other URL", send_until_posted).await;
    peer.respond(post, NO_CONTENT).await;
    a.stop().await;
}

#[tokio::test]
async fn a_post_without_a_response_times_out() {
    let mut peer = FakePeer::start().await;
    let mut a = Member::start_with(1, |config| {
        config.limits.post_timeout = Duration::from_millis(300)
    })
    .await;
    a.transport.add_peer(MemberId(2), &peer.urls).unwrap();
    a.send(append(1, 2, 1, 1));
    let _pending_post = peer.next().await;
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    a.stop().await;
}

#[tokio::test]
async fn a_blocked_pipeline_does_not_prevent_a_stop() {
    let a = Member::start_with(1, long_timeouts).await;
    let mut peer = FakePeer::start().await;
    a.transport.add_peer(MemberId(2), &peer.urls).unwrap();
    let mut blocked_posts = Vec::new();
    for index in 1..=4 {
        a.send(append(1, 2, index, 1));
        blocked_posts.push(peer.next().await);
    }
    a.transport
        .send((5..=68).map(|index| append(1, 2, index, 1)).collect());
    with_timeout("the stop", a.transport.stop()).await;
    let stopped_metric = "rafthttp_dropped_messages_total{Remote=2,queue=pipeline,reason=stopped}";
    assert_eq!(a.metric(stopped_metric), 68.0, "four were under way");
    assert_eq!(a.metric("etcd_network_active_peers{Local=1,Remote=2}"), 0.0);
    a.stop().await;
}

#[tokio::test]
async fn the_pipeline_delivers_between_transports_without_streams() {
    let a = Member::start(1).await;
    let mut b = Member::start(2).await;
    // `b` does not know `a` and rejects its dials. It adds `a` as a remote when `a` posts its first message.
    a.add_peer(&b);
    let context = Bytes::from_static(b"ctx");
    let sent = Message {
        context,
        ..message(MessageType::Heartbeat, 1, 2)
    };
    a.transport.send(vec![sent.clone()]);
    assert_eq!(b.next_message().await, sent);
    a.stop().await;
    b.stop().await;
}
