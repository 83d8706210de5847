//! Malicious or broken peers: streams that are cut at every byte, stop in the middle, or contain damaged or too large
//! frames.
//!
//! Each of them costs only its own connection and a log line. Incomplete messages are never delivered.

use std::sync::Arc;

use crate::common::{
    Member, append, hurried, message,
    raw::{Raw, STREAM_OK, accept_stream, answer, chunk, fake_peer, request},
    snapshot,
};
use bytes::BytesMut;
use rand::{Rng, SeedableRng, rngs::SmallRng};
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

/// Dials again at once, so that hundreds of lost streams take little time.
fn eager(config: &mut TransportConfig) {
    config.dial_retry_frequency = 100_000.0;
}

/// A member whose only peer is the test.
async fn member(configure: impl FnOnce(&mut TransportConfig)) -> (Member, TcpListener) {
    let (listener, urls) = fake_peer().await;
    let member = Member::start_with(LOCAL, |config| {
        eager(config);
        configure(config);
    })
    .await;
    member.transport.add_peer(MemberId(PEER), &urls).unwrap();
    (member, listener)
}

/// Messages for a stream of this kind, their encoded frames, and the end of each frame.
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
    let (bytes, ends) = encode(kind, &messages);
    (messages, bytes, ends)
}

/// Encodes messages for a stream of this kind. Returns the end of each frame.
fn encode(kind: &str, messages: &[Message]) -> (BytesMut, Vec<usize>) {
    let mut bytes = BytesMut::new();
    let mut ends = Vec::new();
    let mut compact = MsgAppEncoder::new();
    let mut plain = MessageEncoder::new();
    for message in messages {
        if kind == "msgapp" {
            compact.encode(message, &mut bytes).unwrap();
        } else {
            plain.encode(message, &mut bytes).unwrap();
        }
        ends.push(bytes.len());
    }
    (bytes, ends)
}

/// Resets a connection, as a crash does.
fn reset(raw: Raw) {
    #[allow(deprecated, reason = "tokio 1.47 has no `set_zero_linger`")]
    raw.socket
        .set_linger(Some(std::time::Duration::ZERO))
        .unwrap();
}

/// Checks that a complete stream is delivered.
async fn still_works(member: &mut Member, listener: &TcpListener, kind: &str) {
    let (mut raw, _) = accept_stream(listener, kind, &mut Vec::new()).await;
    raw.write(STREAM_OK).await;
    let (messages, bytes, _) = frames(kind);
    raw.write(chunk(&bytes)).await;
    let mut got = Vec::new();
    while got.len() < messages.len() {
        got.push(member.message().await);
    }
    // Control messages may overtake appends.
    got.sort_by_key(|message| message.index);
    let mut expected = messages;
    expected.sort_by_key(|message| message.index);
    got.sort_by_key(|message| message.msg_type);
    expected.sort_by_key(|message| message.msg_type);
    assert_eq!(got, expected, "{kind}");
}

#[tokio::test]
async fn a_stream_that_ends_at_any_byte_delivers_what_was_whole() {
    for kind in ["msgapp", "message"] {
        let (mut a, listener) = member(|_| {}).await;
        let (messages, bytes, ends) = frames(kind);
        let mut others = Vec::new();
        for cut in 0..=bytes.len() {
            let (mut raw, _) = accept_stream(&listener, kind, &mut others).await;
            raw.write(STREAM_OK).await;
            raw.write(chunk(&bytes[..cut])).await;
            drop(raw);
            let whole = ends.iter().filter(|end| **end <= cut).count();
            let mut got = Vec::new();
            while got.len() < whole {
                got.push(a.message().await);
            }
            for message in &messages[..whole] {
                assert!(got.contains(message), "{kind} cut at {cut}: {got:?}");
            }
        }
        still_works(&mut a, &listener, kind).await;
        assert!(a.messages.try_recv().is_err(), "nothing was made up");
        a.stop().await;
    }
}

#[tokio::test]
async fn a_stream_reset_at_any_byte_makes_nothing_up() {
    for kind in ["msgapp", "message"] {
        let (mut a, listener) = member(|_| {}).await;
        let (messages, bytes, _) = frames(kind);
        let answer = [STREAM_OK.as_bytes(), &chunk(&bytes)].concat();
        let mut others = Vec::new();
        for cut in 0..answer.len() {
            let (mut raw, _) = accept_stream(&listener, kind, &mut others).await;
            raw.write(&answer[..cut]).await;
            reset(raw);
        }
        // The kernel may drop some messages at the reset. Those that arrive must be complete.
        let (mut raw, _) = accept_stream(&listener, kind, &mut others).await;
        let last = append(PEER, LOCAL, 77, 1);
        let (frame, _) = encode(kind, std::slice::from_ref(&last));
        raw.write(STREAM_OK).await;
        raw.write(chunk(&frame)).await;
        loop {
            let received = a.message().await;
            if received == last {
                break;
            }
            assert!(messages.contains(&received), "{kind}: {received:?}");
        }
        a.stop().await;
    }
}

#[tokio::test]
async fn half_a_frame_and_then_silence_costs_the_stream_at_the_read_timeout() {
    for kind in ["msgapp", "message"] {
        let (mut a, listener) = member(hurried).await;
        let (_, bytes, ends) = frames(kind);
        let (mut raw, _) = accept_stream(&listener, kind, &mut Vec::new()).await;
        raw.write(STREAM_OK).await;
        raw.write(chunk(&bytes[..ends[0] - 1])).await;
        assert!(!raw.fill().await, "closed by the reader");
        assert!(a.messages.try_recv().is_err());
        still_works(&mut a, &listener, kind).await;
        a.stop().await;
    }
}

#[tokio::test]
async fn absurd_lengths_cost_a_message_stream_before_any_byte_of_the_body() {
    let (mut a, listener) = member(|_| {}).await;
    let mut others = Vec::new();
    for length in [u64::MAX, 1 << 63, (512 << 20) + 1] {
        let (mut raw, _) = accept_stream(&listener, "message", &mut others).await;
        raw.write(STREAM_OK).await;
        raw.write(chunk(&length.to_be_bytes())).await;
        assert!(!raw.fill().await, "{length} is refused");
    }
    still_works(&mut a, &listener, "message").await;
    a.stop().await;
}

#[tokio::test]
async fn versions_that_crash_go_are_refused_streams() {
    let (mut a, listener) = member(|_| {}).await;
    let mut others = Vec::new();
    for version in [
        "3.6",
        "v3.6.0",
        "",
        "3.6.0.0",
        "-1.0.0",
        "99999999999999999999.0.0",
        "3.6.\u{e9}",
    ] {
        let (mut raw, _) = accept_stream(&listener, "msgapp", &mut others).await;
        let headers = format!("X-Server-Version: {version}\r\n");
        raw.write(answer("200 OK", &headers, "")).await;
        assert!(!raw.fill().await, "{version:?} is refused");
    }
    still_works(&mut a, &listener, "msgapp").await;
    a.stop().await;
}

#[tokio::test]
async fn damaged_captures_of_real_members_cost_streams_only() {
    const DAMAGES: usize = 40;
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
            member(|config| config.server_version = "3.7.0".parse().unwrap()).await;
        let mut others = Vec::new();
        for _ in 0..DAMAGES {
            let (mut raw, _) = accept_stream(&listener, kind, &mut others).await;
            let mut damaged = capture[start..].to_vec();
            for _ in 0..rng.random_range(1..4) {
                let at = rng.random_range(0..damaged.len().min(8 << 10));
                damaged[at] = rng.random();
            }
            damaged.truncate(rng.random_range(1..=damaged.len()));
            // The reader may close the connection before it has read everything.
            let _ = tokio::io::AsyncWriteExt::write_all(&mut raw.socket, &damaged).await;
            drop(raw);
        }
        let last = append(PEER, LOCAL, u64::MAX - 1, 1);
        let (frame, _) = encode(kind, std::slice::from_ref(&last));
        let (mut raw, _) = accept_stream(&listener, kind, &mut others).await;
        raw.write(STREAM_OK.replace("3.6.0", "3.7.0")).await;
        raw.write(chunk(&frame)).await;
        while a.message().await != last {}
        a.stop().await;
    }
}

#[tokio::test]
async fn a_post_reset_at_any_byte_leaves_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let sink = Arc::new(SnapDir::new(dir.path(), &Default::default()));
    let mut a = Member::start_full(LOCAL, |_| {}, sink).await;
    let vote = message(MessageType::RequestVote, PEER, LOCAL);
    let mut encoded = BytesMut::new();
    MessageEncoder::new().encode(&vote, &mut encoded).unwrap();
    // A posted message has no length prefix.
    let body = encoded.split_off(8);
    let length = body.len().to_string();
    let mut post = request("POST", "/raft", &[("Content-Length", &length)]).into_bytes();
    post.extend_from_slice(&body);
    let mut database = request(
        "POST",
        "/raft/snapshot",
        &[("Transfer-Encoding", "chunked")],
    )
    .into_bytes();
    database.extend(chunk(&encode_envelope(&snapshot(PEER, LOCAL, 7))));
    database.extend(chunk(b"a database"));
    database.extend(chunk(b""));
    for whole in [&post, &database] {
        for cut in 0..whole.len() {
            let mut raw = Raw::connect(a.address).await;
            raw.write(&whole[..cut]).await;
            reset(raw);
        }
    }
    let mut raw = Raw::connect(a.address).await;
    raw.write(&post).await;
    assert_eq!(raw.head().await.unwrap().status(), 204);
    assert_eq!(a.message().await, vote);
    assert!(a.messages.try_recv().is_err(), "nothing before it");
    a.stop().await;
    // The stop has deleted the temporary file of the snapshot.
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_bad_frame_costs_one_log_line_besides_the_peers_new_status() {
    let warnings = Warnings::of("");
    let _here = tracing::subscriber::set_default(warnings.clone());
    let (mut a, listener) = member(|_| {}).await;
    let mut others = Vec::new();
    let (mut raw, _) = accept_stream(&listener, "msgapp", &mut others).await;
    raw.write(STREAM_OK).await;
    raw.write(chunk(&[7])).await;
    assert!(!raw.fill().await);
    still_works(&mut a, &listener, "msgapp").await;
    let logged = warnings.messages();
    let of = |text: &str| logged.iter().filter(|line| line.contains(text)).count();
    assert_eq!(of("lost TCP streaming connection"), 1, "{logged:?}");
    assert_eq!(of("peer became inactive"), 1, "{logged:?}");
    assert_eq!(logged.len(), 2, "{logged:?}");
    // Many more lost streams add only a few lines.
    for _ in 0..50 {
        let (mut raw, _) = accept_stream(&listener, "msgapp", &mut others).await;
        raw.write(STREAM_OK).await;
        raw.write(chunk(&[7])).await;
        assert!(!raw.fill().await);
    }
    let logged = warnings.messages();
    let lost = logged
        .iter()
        .filter(|line| line.contains("lost TCP streaming connection"))
        .count();
    assert!(lost <= 3, "{lost} lines: {logged:?}");
    a.stop().await;
}

#[tokio::test]
async fn small_entries_of_a_post_count_as_the_memory_they_take() {
    let mut a = Member::start_with(LOCAL, |config| config.limits.post_total_bytes = 1 << 20).await;
    // An entry has 4 bytes, and takes 56 in memory.
    for (entries, status) in [(16 << 10, 204), (20 << 10, 400)] {
        let body = b"\x3a\x02\x10\x01".repeat(entries);
        let length = body.len().to_string();
        let mut raw = Raw::connect(a.address).await;
        raw.write(request("POST", "/raft", &[("Content-Length", &length)]))
            .await;
        raw.write(body).await;
        let head = raw.head().await.expect("an answer");
        assert_eq!(head.status(), status, "{entries} entries");
    }
    assert!(a.messages.try_recv().is_err(), "of a local kind");
    a.stop().await;
}
