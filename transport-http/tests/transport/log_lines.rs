//! Warnings and errors that tools match on, because etcd logs the same messages.

use std::time::Duration;

use testkit::{wait::until, warnings::Warnings};
use tracing::{Dispatch, dispatcher::DefaultGuard};
use transport_core::{MemberId, frame::snapshot::encode_envelope, raftpb::MessageType};
use transport_http::{ClusterId, ProcessError, TransportConfig, net::memory::MemoryNetwork};

use crate::common::{
    CLUSTER, Member, append, memory, message,
    raw::{RawConnection, fake_peer, open_stream, request},
    snapshot, start_pair, with_timeout,
};

/// The warnings and errors of the test's thread, which runs all tasks of its members.
struct Log {
    lines: Warnings,
    _guards: (Dispatch, DefaultGuard),
}

impl Log {
    fn capture() -> Log {
        let lines = Warnings::for_target("transport_http");
        // With a single subscriber, tracing would let another test's thread disable a log line permanently.
        let second_subscriber = Dispatch::new(Warnings::for_target(""));
        let _guards = (
            second_subscriber,
            tracing::subscriber::set_default(lines.clone()),
        );
        Log { lines, _guards }
    }

    /// The field values of each line with this message.
    fn fields_for(&self, message: &str) -> Vec<String> {
        let lines = self.lines.messages().into_iter().zip(self.lines.texts());
        let matching = lines.filter(|(logged_message, _)| logged_message == message);
        matching.map(|(_, values)| values).collect()
    }

    /// Waits for a line with this message, and returns its field values.
    async fn wait_for(&self, message: &str) -> String {
        until(message, || self.fields_for(message).pop()).await
    }
}

async fn post(member: &Member, path: &str, headers: &[(&str, &str)], body: &[u8]) -> u16 {
    let length = body.len().to_string();
    let headers = [headers, &[("Content-Length", length.as_str())]].concat();
    let mut raw = RawConnection::connect(member.address).await;
    raw.write([request("POST", path, &headers).as_bytes(), body].concat())
        .await;
    raw.read_head().await.unwrap().status()
}

#[tokio::test]
async fn each_cause_of_a_rejected_stream_has_its_own_rate_limited_line() {
    let log = Log::capture();
    let started = tokio::time::Instant::now();
    let member = Member::start(1).await;
    let (_listener, urls) = fake_peer().await;
    member.transport.add_peer(MemberId(2), &urls).unwrap();
    member.transport.remove_member(MemberId(3));
    for (from, to, status, expected) in [
        (
            3,
            1,
            410,
            "rejected stream from remote peer because it was removed",
        ),
        (4, 1, 404, "failed to find remote peer in cluster"),
        (2, 9, 412, "ignored streaming request; ID mismatch"),
    ] {
        for _ in 0..20 {
            let (_, head) = open_stream(member.address, "message", from, to).await;
            assert_eq!(head.status(), status);
        }
        let lines = log.fields_for(expected);
        let intervals = 1 + started.elapsed().as_secs() as usize / 5;
        assert!(
            (1..=intervals).contains(&lines.len()),
            "{expected}: {lines:?}"
        );
        assert!(lines[0].contains(&format!("\"{from}\"")), "{lines:?}");
    }
    let mut raw = RawConnection::connect(member.address).await;
    raw.write(request("GET", "/raft/stream/message/xyz", &[]))
        .await;
    assert!(
        log.wait_for("failed to parse path into ID")
            .await
            .contains("xyz")
    );
    member.stop().await;
}

#[tokio::test]
async fn rejected_posts_and_snapshots_are_logged() {
    let log = Log::capture();
    let member = Member::start_with(1, |config| config.limits.post_body_bytes = 1 << 10).await;
    let too_new = [("X-Min-Cluster-Version", "9.0.0")];
    let [vote, misaddressed] = [message(MessageType::RequestVote, 2, 1), snapshot(2, 7, 10)]
        .map(|raft_message| encode_envelope(&raft_message));
    for (path, headers, body, expected, value) in [
        (
            "/raft",
            &too_new[..],
            &[][..],
            "failed version compatibility check",
            "9.0.0",
        ),
        (
            "/raft",
            &[],
            &[0; 2 << 10],
            "failed to read Raft message",
            "1024",
        ),
        (
            "/raft",
            &[],
            &[0xff],
            "failed to unmarshal Raft message",
            "",
        ),
        (
            "/raft/snapshot",
            &[],
            &[0],
            "failed to decode Raft message",
            "",
        ),
        (
            "/raft/snapshot",
            &[],
            &vote,
            "unexpected Raft message type",
            "MsgVote",
        ),
        (
            "/raft/snapshot",
            &[],
            &misaddressed,
            "rejected Raft message to mismatch member",
            " 7 ",
        ),
    ] {
        assert_ne!(post(&member, path, headers, body).await, 204, "{expected}");
        let values = log.wait_for(expected).await;
        assert!(values.contains(value), "{values}");
    }
    for (error, expected) in [
        (
            ProcessError::Dropped("busy".into()),
            "failed to process Raft message",
        ),
        (
            ProcessError::Removed(MemberId(2)),
            "rejected Raft message from removed member",
        ),
    ] {
        *member.raft.process_result.lock().unwrap() = Err(error);
        // An envelope is an 8-byte length prefix followed by the message.
        assert_eq!(post(&member, "/raft", &[], &vote[8..]).await, 500);
        log.wait_for(expected).await;
    }
    member.stop().await;
}

/// Lets a misconfigured member dial and post to another one. Returns the field values of both `expected` lines.
async fn rejection_log_fields(
    configure: fn(&mut TransportConfig),
    expected: [&str; 2],
) -> [String; 2] {
    let log = Log::capture();
    let member = Member::start_with(1, configure).await;
    let other = Member::start(2).await;
    member.add_peer(&other);
    member.send(message(MessageType::RequestVote, 1, 2));
    let values = [
        log.wait_for(expected[0]).await,
        log.wait_for(expected[1]).await,
    ];
    log.wait_for("request sent was refused by remote peer")
        .await;
    member.stop().await;
    other.stop().await;
    values
}

#[tokio::test]
async fn the_sender_logs_the_id_of_the_other_cluster() {
    let expected = [
        "request sent was ignored due to cluster ID mismatch",
        "request sent was ignored by remote peer due to cluster ID mismatch",
    ];
    for values in
        rejection_log_fields(|config| config.cluster_id = ClusterId(0xabc), expected).await
    {
        assert!(values.contains(&format!("\"{CLUSTER}\"")), "{values}");
    }
}

#[tokio::test]
async fn the_sender_logs_an_incompatible_version() {
    let expected = [
        "request sent was ignored by peer",
        "request sent was ignored by remote peer due to server version incompatibility",
    ];
    let too_old = |config: &mut TransportConfig| config.server_version = "2.3.0".parse().unwrap();
    for values in rejection_log_fields(too_old, expected).await {
        assert!(values.contains("incompatible version"), "{values}");
    }
}

#[tokio::test]
async fn a_stream_that_breaks_is_logged_by_its_writer() {
    let log = Log::capture();
    let member = Member::start(1).await;
    // The peer never responds, so this member has no inbound stream that it could lose.
    let (_listener, urls) = fake_peer().await;
    member.transport.add_peer(MemberId(2), &urls).unwrap();
    drop(open_stream(member.address, "message", 2, 1).await);
    log.wait_for("lost TCP streaming connection with remote peer")
        .await;
    log.wait_for("closed TCP streaming connection with remote peer")
        .await;
    member.stop().await;
}

#[tokio::test]
async fn full_buffers_are_logged_on_both_sides() {
    let log = Log::capture();
    let (a, b) = start_pair().await;
    // Block the receiver's Raft from accepting more messages.
    b.raft.gate.forget_permits(usize::MAX);
    let receive_buffer_full =
        "dropped internal Raft message since receiving buffer is full (overloaded network)";
    let send_buffer_full = "dropped internal Raft message since sending buffer is full";
    let large = append(1, 2, 1, 1 << 20);
    let flood = async {
        while log.fields_for(receive_buffer_full).is_empty()
            || log.fields_for(send_buffer_full).is_empty()
        {
            a.transport.send(vec![large.clone(); 8]);
            tokio::task::yield_now().await;
        }
    };
    with_timeout("both buffers to fill", flood).await;
    for expected in [receive_buffer_full, send_buffer_full] {
        assert!(log.wait_for(expected).await.contains("\"MsgApp\""));
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_peer_that_starts_late_causes_one_warning_per_cause() {
    let log = Log::capture();
    let net = MemoryNetwork::default();
    let a = memory::start_member(&net, 1);
    a.add_peer_at_port(2, 2);
    let campaign_for_a_minute = async || {
        for _ in 0..600 {
            a.send(message(MessageType::RequestVote, 1, 2));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    campaign_for_a_minute().await;
    assert_eq!(log.lines.messages(), ["prober detected unhealthy status"]);

    // The peer now accepts posted messages, but rejects streams because it does not know this member yet.
    let b = memory::start_member(&net, 2);
    campaign_for_a_minute().await;
    assert_eq!(
        log.fields_for("request sent was refused by remote peer")
            .len(),
        1
    );
    assert_eq!(
        log.fields_for("peer became inactive (message send to peer failed)")
            .len(),
        0
    );

    b.add_peer(&a);
    a.wait_for_streams(1).await;
    b.wait_for_streams(1).await;
    let before = log.lines.messages();
    tokio::join!(a.stop(), b.stop());
    assert_eq!(log.lines.messages(), before);
}
