//! Malicious or broken peers: streams that are truncated at every byte, stall midway, or contain corrupt or oversized
//! frames.
//!
//! Each fault only closes its own connection and logs one line. Incomplete messages are never delivered.

use std::sync::Arc;

use crate::common::{
    Member, append, message,
    raw::{
        RawConnection, STREAM_OK, accept_stream, encode_chunk, encode_response, fake_peer, request,
    },
    short_timeouts, snapshot,
};
use bytes::BytesMut;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::warnings::Warnings;
use tokio::net::TcpListener;
use transport_core::{
    MemberId,
    frame::{MessageEncoder, MsgAppEncoder, snapshot::encode_envelope},
    raftpb::{Message, MessageType},
};
use transport_http::{SnapDir, TransportConfig};

const LOCAL: u64 = 1;
const PEER: u64 = 2;

/// Redials immediately, so that hundreds of lost streams take little time.
fn fast_redial(config: &mut TransportConfig) {
    config.dial_retry_frequency = 100_000.0;
}

/// A member whose only peer is the test.
async fn start_member(configure: impl FnOnce(&mut TransportConfig)) -> (Member, TcpListener) {
    let (listener, urls) = fake_peer().await;
    let member = Member::start_with(LOCAL, |config| {
        fast_redial(config);
        configure(config);
    })
    .await;
    member.transport.add_peer(MemberId(PEER), &urls).unwrap();
    (member, listener)
}

/// Returns messages for a stream of this kind, their encoded frames, and the end offset of each frame.
fn frames(kind: &str) -> (Vec<Message>, BytesMut, Vec<usize>) {
    let messages = if kind == "msgapp" {
        vec![
            append(PEER, LOCAL, 3, 5),
            append(PEER, LOCAL, 4, 9),
            append(PEER, LOCAL, 9, 2),
        ]
    } else {
        vec![
            message(MessageType::RequestVote, PEER, LOCAL),
            append(PEER, LOCAL, 3, 5),
            message(MessageType::TimeoutNow, PEER, LOCAL),
        ]
    };
    let (bytes, frame_ends) = encode(kind, &messages);
    (messages, bytes, frame_ends)
}

/// Encodes messages for a stream of this kind. Returns the bytes and the end offset of each frame.
fn encode(kind: &str, messages: &[Message]) -> (BytesMut, Vec<usize>) {
    let mut bytes = BytesMut::new();
    let mut frame_ends = Vec::new();
    let mut msgapp_encoder = MsgAppEncoder::new();
    let mut message_encoder = MessageEncoder::new();
    for message in messages {
        if kind == "msgapp" {
            msgapp_encoder.encode(message, &mut bytes).unwrap();
        } else {
            message_encoder.encode(message, &mut bytes).unwrap();
        }
        frame_ends.push(bytes.len());
    }
    (bytes, frame_ends)
}

/// Resets a connection, as a crash does.
fn reset(raw: RawConnection) {
    #[allow(deprecated, reason = "tokio 1.47 has no `set_zero_linger`")]
    raw.socket
        .set_linger(Some(std::time::Duration::ZERO))
        .unwrap();
}

/// Checks that a complete stream is delivered.
async fn assert_stream_works(member: &mut Member, listener: &TcpListener, kind: &str) {
    let (mut raw, _) = accept_stream(listener, kind, &mut Vec::new()).await;
    raw.write(STREAM_OK).await;
    let (messages, bytes, _) = frames(kind);
    raw.write(encode_chunk(&bytes)).await;
    let mut received = Vec::new();
    while received.len() < messages.len() {
        received.push(member.next_message().await);
    }
    // Control messages may overtake appends.
    received.sort_by_key(|message| message.index);
    let mut expected = messages;
    expected.sort_by_key(|message| message.index);
    received.sort_by_key(|message| message.msg_type);
    expected.sort_by_key(|message| message.msg_type);
    assert_eq!(received, expected, "{kind}");
}

#[tokio::test]
async fn a_stream_truncated_at_any_byte_delivers_its_complete_messages() {
    for kind in ["msgapp", "message"] {
        let (mut a, listener) = start_member(|_| {}).await;
        let (messages, bytes, frame_ends) = frames(kind);
        let mut other_connections = Vec::new();
        for cut_offset in 0..=bytes.len() {
            let (mut raw, _) = accept_stream(&listener, kind, &mut other_connections).await;
            raw.write(STREAM_OK).await;
            raw.write(encode_chunk(&bytes[..cut_offset])).await;
            drop(raw);
            let complete_frames = frame_ends.iter().filter(|end| **end <= cut_offset).count();
            let mut received = Vec::new();
            while received.len() < complete_frames {
                received.push(a.next_message().await);
            }
            for message in &messages[..complete_frames] {
                assert!(
                    received.contains(message),
                    "{kind} cut at {cut_offset}: {received:?}"
                );
            }
        }
        assert_stream_works(&mut a, &listener, kind).await;
        assert!(a.messages.try_recv().is_err(), "nothing was made up");
        a.stop().await;
    }
}

#[tokio::test]
async fn a_stream_reset_at_any_byte_delivers_no_spurious_message() {
    for kind in ["msgapp", "message"] {
        let (mut a, listener) = start_member(|_| {}).await;
        let (messages, bytes, _) = frames(kind);
        let response = [STREAM_OK.as_bytes(), &encode_chunk(&bytes)].concat();
        let mut other_connections = Vec::new();
        for cut_offset in 0..response.len() {
            let (mut raw, _) = accept_stream(&listener, kind, &mut other_connections).await;
            raw.write(&response[..cut_offset]).await;
            reset(raw);
        }
        // The kernel may drop some messages at the reset. Those that arrive must be complete.
        let (mut raw, _) = accept_stream(&listener, kind, &mut other_connections).await;
        let last = append(PEER, LOCAL, 77, 1);
        let (frame, _) = encode(kind, std::slice::from_ref(&last));
        raw.write(STREAM_OK).await;
        raw.write(encode_chunk(&frame)).await;
        loop {
            let received = a.next_message().await;
            if received == last {
                break;
            }
            assert!(messages.contains(&received), "{kind}: {received:?}");
        }
        a.stop().await;
    }
}

#[tokio::test]
async fn a_stream_stalled_mid_frame_is_closed_at_the_read_timeout() {
    for kind in ["msgapp", "message"] {
        let (mut a, listener) = start_member(short_timeouts).await;
        let (_, bytes, frame_ends) = frames(kind);
        let (mut raw, _) = accept_stream(&listener, kind, &mut Vec::new()).await;
        raw.write(STREAM_OK).await;
        raw.write(encode_chunk(&bytes[..frame_ends[0] - 1])).await;
        assert!(!raw.fill().await, "closed by the reader");
        assert!(a.messages.try_recv().is_err());
        assert_stream_works(&mut a, &listener, kind).await;
        a.stop().await;
    }
}

#[tokio::test]
async fn an_oversized_length_closes_a_message_stream_before_the_body_is_read() {
    let (mut a, listener) = start_member(|_| {}).await;
    let mut other_connections = Vec::new();
    for length in [u64::MAX, 1 << 63, (512 << 20) + 1] {
        let (mut raw, _) = accept_stream(&listener, "message", &mut other_connections).await;
        raw.write(STREAM_OK).await;
        raw.write(encode_chunk(&length.to_be_bytes())).await;
        assert!(!raw.fill().await, "{length} is refused");
    }
    assert_stream_works(&mut a, &listener, "message").await;
    a.stop().await;
}

#[tokio::test]
async fn streams_with_versions_that_crash_etcd_are_rejected() {
    let (mut a, listener) = start_member(|_| {}).await;
    let mut other_connections = Vec::new();
    for version in [
        "3.6",
        "v3.6.0",
        "",
        "3.6.0.0",
        "-1.0.0",
        "99999999999999999999.0.0",
        "3.6.\u{e9}",
    ] {
        let (mut raw, _) = accept_stream(&listener, "msgapp", &mut other_connections).await;
        let headers = format!("X-Server-Version: {version}\r\n");
        raw.write(encode_response("200 OK", &headers, "")).await;
        assert!(!raw.fill().await, "{version:?} is refused");
    }
    assert_stream_works(&mut a, &listener, "msgapp").await;
    a.stop().await;
}

#[tokio::test]
async fn corrupted_etcd_stream_captures_only_close_the_stream() {
    const CORRUPTIONS: usize = 40;
    let mut rng = SmallRng::seed_from_u64(7);
    for (file, kind) in [
        ("message-from-3.5.1.http", "message"),
        ("message-from-3.6.16-leader.http", "message"),
        ("msgapp-from-3.6.16.http", "msgapp"),
        ("msgapp-from-3.7.3.http", "msgapp"),
    ] {
        let capture = std::fs::read(format!("tests/fixtures/{file}")).unwrap();
        let start = capture
            .windows(12)
            .position(|bytes| bytes == b"HTTP/1.1 200")
            .unwrap();
        let (mut a, listener) =
            start_member(|config| config.server_version = "3.7.0".parse().unwrap()).await;
        let mut other_connections = Vec::new();
        for _ in 0..CORRUPTIONS {
            let (mut raw, _) = accept_stream(&listener, kind, &mut other_connections).await;
            let mut corrupt = capture[start..].to_vec();
            for _ in 0..rng.random_range(1..4) {
                let offset = rng.random_range(0..corrupt.len().min(8 << 10));
                corrupt[offset] = rng.random();
            }
            corrupt.truncate(rng.random_range(1..=corrupt.len()));
            // The reader may close the connection before it has read everything.
            let _ = tokio::io::AsyncWriteExt::write_all(&mut raw.socket, &corrupt).await;
            drop(raw);
        }
        let last = append(PEER, LOCAL, u64::MAX - 1, 1);
        let (frame, _) = encode(kind, std::slice::from_ref(&last));
        let (mut raw, _) = accept_stream(&listener, kind, &mut other_connections).await;
        raw.write(STREAM_OK.replace("3.6.0", "3.7.0")).await;
        raw.write(encode_chunk(&frame)).await;
        while a.next_message().await != last {}
        a.stop().await;
    }
}

#[tokio::test]
async fn a_post_reset_at_any_byte_leaves_no_message_or_file() {
    let dir = tempfile::tempdir().unwrap();
    let sink = Arc::new(SnapDir::new(dir.path(), &Default::default()));
    let mut a = Member::start_with_sink(LOCAL, |_| {}, sink).await;
    let vote = message(MessageType::RequestVote, PEER, LOCAL);
    let mut encoded = BytesMut::new();
    MessageEncoder::new().encode(&vote, &mut encoded).unwrap();
    // A posted message has no length prefix.
    let body = encoded.split_off(8);
    let length = body.len().to_string();
    let mut post = request("POST", "/raft", &[("Content-Length", &length)]).into_bytes();
    post.extend_from_slice(&body);
    let mut snapshot_post = request(
        "POST",
        "/raft/snapshot",
        &[("Transfer-Encoding", "chunked")],
    )
    .into_bytes();
    snapshot_post.extend(encode_chunk(&encode_envelope(&snapshot(PEER, LOCAL, 7))));
    snapshot_post.extend(encode_chunk(b"a database"));
    snapshot_post.extend(encode_chunk(b""));
    for full_request in [&post, &snapshot_post] {
        for cut_offset in 0..full_request.len() {
            let mut raw = RawConnection::connect(a.address).await;
            raw.write(&full_request[..cut_offset]).await;
            reset(raw);
        }
    }
    let mut raw = RawConnection::connect(a.address).await;
    raw.write(&post).await;
    assert_eq!(raw.read_head().await.unwrap().status(), 204);
    assert_eq!(a.next_message().await, vote);
    assert!(a.messages.try_recv().is_err(), "nothing before it");
    a.stop().await;
    // Stopping has deleted the snapshot's temporary file.
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_bad_frame_logs_one_line_plus_the_peer_status_change() {
    let warnings = Warnings::for_target("");
    let _log_guard = tracing::subscriber::set_default(warnings.clone());
    let (mut a, listener) = start_member(|_| {}).await;
    let mut other_connections = Vec::new();
    let (mut raw, _) = accept_stream(&listener, "msgapp", &mut other_connections).await;
    raw.write(STREAM_OK).await;
    raw.write(encode_chunk(&[7])).await;
    assert!(!raw.fill().await);
    assert_stream_works(&mut a, &listener, "msgapp").await;
    let log_lines = warnings.messages();
    let count_lines = |text: &str| log_lines.iter().filter(|line| line.contains(text)).count();
    assert_eq!(
        count_lines("lost TCP streaming connection"),
        1,
        "{log_lines:?}"
    );
    assert_eq!(count_lines("peer became inactive"), 1, "{log_lines:?}");
    assert_eq!(log_lines.len(), 2, "{log_lines:?}");
    // Many more lost streams add only a few lines.
    for _ in 0..50 {
        let (mut raw, _) = accept_stream(&listener, "msgapp", &mut other_connections).await;
        raw.write(STREAM_OK).await;
        raw.write(encode_chunk(&[7])).await;
        assert!(!raw.fill().await);
    }
    let log_lines = warnings.messages();
    let lost_count = log_lines
        .iter()
        .filter(|line| line.contains("lost TCP streaming connection"))
        .count();
    assert!(lost_count <= 3, "{lost_count} lines: {log_lines:?}");
    a.stop().await;
}

#[tokio::test]
async fn small_posted_entries_count_against_the_limit_by_their_in_memory_size() {
    let mut a = Member::start_with(LOCAL, |config| config.limits.post_total_bytes = 1 << 20).await;
    // An entry takes 4 bytes on the wire and 56 in memory.
    for (entries, status) in [(16 << 10, 204), (20 << 10, 400)] {
        let body = b"\x3a\x02\x10\x01".repeat(entries);
        let length = body.len().to_string();
        let mut raw = RawConnection::connect(a.address).await;
        raw.write(request("POST", "/raft", &[("Content-Length", &length)]))
            .await;
        raw.write(body).await;
        let head = raw.read_head().await.expect("an answer");
        assert_eq!(head.status(), status, "{entries} entries");
    }
    assert!(a.messages.try_recv().is_err(), "of a local kind");
    a.stop().await;
}
