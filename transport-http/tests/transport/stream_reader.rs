//! The receiving side of a stream, with the test as the peer: the request, response handling, deadlines, the dial rate,
//! and real and malicious input.

use std::time::{Duration, Instant};

use crate::common::{
    Member, append, long_timeouts, message,
    raw::{RawConnection, STREAM_OK, accept_stream, encode_chunk, encode_response, fake_peer},
    short_timeouts, with_timeout,
};
use transport_core::{
    MemberId,
    frame::{MessageDecoder, MessageEncoder, MsgAppDecoder, MsgAppEncoder},
    raftpb::{Message, MessageType},
};
use transport_http::CriticalError;

#[tokio::test]
async fn the_stream_request_matches_etcd() {
    let (listener, urls) = fake_peer().await;
    let a = Member::start(0x5772_99c1_7ddd_c6e8).await;
    a.transport
        .add_peer(MemberId(0xb66b_2921_ec55_2136), &urls)
        .unwrap();
    let etcd_capture =
        String::from_utf8(std::fs::read("tests/fixtures/stream-request-3.6.16.http").unwrap())
            .unwrap();
    for kind in ["msgapp", "message"] {
        let (_raw, head) = accept_stream(&listener, kind, &mut Vec::new()).await;
        assert_eq!(
            head.start_line,
            format!("GET /raft/stream/{kind}/577299c17dddc6e8 HTTP/1.1")
        );
        let local_url = format!("http://{}", a.address);
        for (name, value) in [
            ("Host", urls[0].strip_prefix("http://").unwrap()),
            ("X-Etcd-Cluster-Id", "5d9487856336506b"),
            ("X-Min-Cluster-Version", "3.0.0"),
            ("X-Peerurls", local_url.as_str()),
            ("X-Raft-To", "b66b2921ec552136"),
            ("X-Server-From", "577299c17dddc6e8"),
            ("X-Server-Version", "3.6.0"),
        ] {
            assert!(
                head.text.contains(&format!("\r\n{name}: {value}\r\n")),
                "{name} in {}",
                head.text
            );
            assert!(
                etcd_capture.contains(&format!("\r\n{name}: ")),
                "Go sends {name} in this case"
            );
        }
    }
    a.stop().await;
}

/// The messages of a capture, decoded from its chunks, and their size as etcd counts it.
fn decode_capture(kind: &str, local: MemberId, mut body: &[u8]) -> (Vec<Message>, usize) {
    let mut stream = Vec::new();
    while let Some(end) = body.windows(2).position(|window| window == b"\r\n") {
        let size = usize::from_str_radix(std::str::from_utf8(&body[..end]).unwrap(), 16).unwrap();
        let Some(data) = body.get(end + 2..end + 2 + size) else {
            break;
        };
        stream.extend_from_slice(data);
        body = &body[(end + 4 + size).min(body.len())..];
    }
    let mut messages = Vec::new();
    if kind == "msgapp" {
        let mut decoder = MsgAppDecoder::new(local, MemberId(2));
        decoder.feed(stream.into());
        messages.extend(std::iter::from_fn(|| decoder.next_sized().unwrap()));
    } else {
        let mut decoder = MessageDecoder::new();
        decoder.feed(stream.into());
        messages.extend(std::iter::from_fn(|| decoder.next_sized().unwrap()));
    }
    messages.retain(|(message, _)| !message.is_link_heartbeat());
    let (messages, sizes): (_, Vec<usize>) = messages.into_iter().unzip();
    (messages, sizes.into_iter().sum())
}

#[tokio::test]
async fn streams_captured_from_etcd_are_decoded() {
    for (file, kind, min_messages) in [
        ("message-from-3.5.1.http", "message", 100),
        ("message-from-3.6.16-leader.http", "message", 100),
        ("message-from-3.7.3-follower.http", "message", 100),
        ("msgapp-from-3.6.16.http", "msgapp", 100),
        ("msgapp-from-3.7.3.http", "msgapp", 100),
    ] {
        let capture = std::fs::read(format!("tests/fixtures/{file}")).unwrap();
        // Some captures start with the request.
        let start = capture
            .windows(12)
            .position(|bytes| bytes == b"HTTP/1.1 200")
            .unwrap();
        let head_len = capture[start..]
            .windows(4)
            .position(|window| window == b"\r\n\r\n")
            .unwrap()
            + 4;
        let (sent, bytes) = decode_capture(kind, MemberId(1), &capture[start + head_len..]);
        assert!(sent.len() >= min_messages, "{file}: {}", sent.len());
        let (listener, urls) = fake_peer().await;
        let mut a =
            Member::start_with(1, |config| config.server_version = "3.7.0".parse().unwrap()).await;
        a.transport.add_peer(MemberId(2), &urls).unwrap();
        let (mut raw, _) = accept_stream(&listener, kind, &mut Vec::new()).await;
        raw.write(&capture[start..]).await;
        let received_metric = "etcd_network_peer_received_bytes_total{From=2}";
        a.wait_for_metric(received_metric, bytes as f64).await;
        // Queued heartbeats may be merged, other messages never.
        let is_not_heartbeat = |message: &Message| {
            !matches!(
                message.kind(),
                Some(MessageType::Heartbeat | MessageType::HeartbeatResponse)
            )
        };
        let mut expected: Vec<Message> = sent.into_iter().filter(is_not_heartbeat).collect();
        let mut received = Vec::new();
        while received.len() < expected.len() {
            received.extend(Some(a.next_message().await).filter(is_not_heartbeat));
        }
        // Messages of different types may be reordered, messages of the same type never.
        expected.sort_by_key(|message| message.msg_type);
        received.sort_by_key(|message| message.msg_type);
        assert_eq!(received, expected, "{file}");
        assert_eq!(
            a.metric("etcd_network_peer_received_failures_total{From=2}"),
            0.0,
            "{file}"
        );
        a.stop().await;
    }
}

/// This deliberately differs from etcd, which since 3.5 detects a silent connection only after several minutes.
#[tokio::test]
async fn a_silent_stream_is_dropped_and_dialed_again() {
    const READ_TIMEOUT: Duration = Duration::from_secs(5);
    let (listener, urls) = fake_peer().await;
    let a = Member::start_with(1, |config| config.read_timeout = READ_TIMEOUT).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let mut other_connections = Vec::new();
    let (mut raw, _) = accept_stream(&listener, "message", &mut other_connections).await;
    let started = Instant::now();
    raw.write(STREAM_OK).await;
    assert!(!raw.fill().await, "the silent connection is closed");
    assert!(
        started.elapsed() >= READ_TIMEOUT * 9 / 10,
        "{:?}",
        started.elapsed()
    );
    let (mut second_connection, _) =
        accept_stream(&listener, "message", &mut other_connections).await;
    // One byte from time to time is enough, even within a frame.
    second_connection.write(STREAM_OK).await;
    let started = Instant::now();
    for byte in [0, 0, 0, 0, 0, 0, 0, 2] {
        second_connection.write(encode_chunk(&[byte])).await;
        assert!(
            tokio::time::timeout(READ_TIMEOUT / 7, second_connection.fill())
                .await
                .is_err(),
            "still open"
        );
    }
    assert!(started.elapsed() > READ_TIMEOUT);
    a.stop().await;
}

#[tokio::test]
async fn a_dial_without_a_complete_response_times_out() {
    let (listener, urls) = fake_peer().await;
    let a = Member::start_with(1, short_timeouts).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let mut other_connections = Vec::new();
    let (mut raw, _) = accept_stream(&listener, "msgapp", &mut other_connections).await;
    assert!(!raw.fill().await, "closed without an answer");
    let (mut rejected_connection, _) =
        accept_stream(&listener, "msgapp", &mut other_connections).await;
    rejected_connection.write("HTTP/1.1 412 Precondition Failed\r\nX-Server-Version: 3.6.0\r\nContent-Length: 99\r\n\r\n").await;
    assert!(
        !rejected_connection.fill().await,
        "closed without the end of the answer"
    );
    accept_stream(&listener, "msgapp", &mut other_connections).await;
    a.stop().await;
}

/// etcd has no test for its dial rate.
#[tokio::test]
async fn the_first_retry_is_immediate_and_later_ones_are_rate_limited() {
    let (listener, urls) = fake_peer().await;
    let a = Member::start_with(1, |config| config.dial_retry_frequency = 5.0).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let mut dial_times = Vec::new();
    let mut other_connections = Vec::new();
    for _ in 0..5 {
        let (raw, _) = accept_stream(&listener, "msgapp", &mut other_connections).await;
        dial_times.push(Instant::now());
        drop(raw);
    }
    let gaps: Vec<Duration> = dial_times
        .windows(2)
        .map(|pair| pair[1] - pair[0])
        .collect();
    assert!(gaps[0] < Duration::from_millis(150), "{gaps:?}");
    for gap in &gaps[1..] {
        assert!(*gap > Duration::from_millis(150), "{gaps:?}");
    }
    a.stop().await;
}

/// A 410 stops the member and a 404 does not. etcd does not test that difference.
#[tokio::test]
async fn stream_rejections_are_interpreted_as_in_etcd() {
    const MEMBER: &str = "X-Server-Version: 3.6.0\r\nX-Etcd-Cluster-Id: 5d9487856336506b\r\n";
    const OTHER_CLUSTER: &str = "X-Server-Version: 3.6.0\r\nX-Etcd-Cluster-Id: 1\r\n";
    for (status, headers, body, is_removed, deactivates) in [
        ("410 Gone", MEMBER, "removed member\n", true, true),
        // Not from a member of the cluster.
        ("410 Gone", OTHER_CLUSTER, "removed member\n", false, true),
        ("410 Gone", "X-Server-Version: 3.6.0\r\n", "", false, true),
        (
            "404 Not Found",
            MEMBER,
            "error sender not found\n",
            false,
            true,
        ),
        (
            "412 Precondition Failed",
            MEMBER,
            "cluster ID mismatch\n",
            false,
            true,
        ),
        (
            "412 Precondition Failed",
            MEMBER,
            "to field mismatch\n",
            false,
            true,
        ),
        ("500 Internal Server Error", MEMBER, "", false, true),
        ("403 Forbidden", MEMBER, "", false, true),
        (
            "404 Not Found",
            "X-Server-Version: 2.0.0\r\n",
            "",
            false,
            false,
        ),
        (
            "410 Gone",
            "X-Server-Version: nonsense\r\n",
            "",
            false,
            false,
        ),
    ] {
        let (listener, urls) = fake_peer().await;
        let a = Member::start(1).await;
        a.transport.add_peer(MemberId(2), &urls).unwrap();
        let mut other_connections = Vec::new();
        // A stream makes the peer active, so that later rejections are visible.
        let (mut open_stream_connection, _) =
            accept_stream(&listener, "message", &mut other_connections).await;
        open_stream_connection.write(STREAM_OK).await;
        open_stream_connection
            .write(encode_chunk(&[0, 0, 0, 0, 0, 0, 0, 2, 8, 8]))
            .await;
        let active_metric = "etcd_network_active_peers{Local=1,Remote=2}";
        a.wait_for_metric(active_metric, 1.0).await;
        let reject =
            async |raw: &mut RawConnection| raw.write(encode_response(status, headers, body)).await;
        // The first dial may have been accepted while the test waited for the message stream.
        for raw in &mut other_connections {
            reject(raw).await;
        }
        // While the stream is open, a rejection of the other stream does not make the peer inactive.
        for _ in 0..3 {
            let (mut raw, _) = accept_stream(&listener, "msgapp", &mut Vec::new()).await;
            assert_eq!(a.metric(active_metric), 1.0, "{status} {headers}");
            reject(&mut raw).await;
        }
        open_stream_connection.write("0\r\n\r\n").await;
        for _ in 0..3 {
            let (mut raw, _) = accept_stream(&listener, "message", &mut other_connections).await;
            reject(&mut raw).await;
        }
        if deactivates {
            a.wait_for_metric(active_metric, 0.0).await;
        } else {
            assert_eq!(a.metric(active_metric), 1.0, "{status} {headers}");
        }
        if is_removed {
            let error = with_timeout("the critical error", a.transport.critical_error()).await;
            assert_eq!(error, CriticalError::Removed { by: MemberId(2) });
        } else {
            let result = tokio::time::timeout(Duration::ZERO, a.transport.critical_error()).await;
            assert!(result.is_err(), "{status} {headers}");
        }
        a.stop().await;
    }
}

#[tokio::test]
async fn a_stream_without_a_version_header_is_closed_without_reading_its_body() {
    let (listener, urls) = fake_peer().await;
    let a = Member::start_with(1, long_timeouts).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let mut other_connections = Vec::new();
    let (mut raw, _) = accept_stream(&listener, "message", &mut other_connections).await;
    raw.write("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n")
        .await;
    assert!(!raw.fill().await, "closed, though the body goes on");
    accept_stream(&listener, "message", &mut other_connections).await;
    a.stop().await;
}

/// This deliberately differs from etcd.
#[tokio::test]
async fn bytes_that_crash_etcd_only_close_the_stream() {
    let huge_length = [&[2u8][..], &[0xff; 8]].concat();
    let garbage = [&[2u8, 0, 0, 0, 0, 0, 0, 0, 2][..], &[0xff, 0xff]].concat();
    let huge_count = [&[1u8][..], &[0xff; 8]].concat();
    let (listener, urls) = fake_peer().await;
    let mut a = Member::start(1).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let mut other_connections = Vec::new();
    for bad_frame in [&huge_length[..], &garbage, &huge_count, &[7]] {
        let (mut raw, _) = accept_stream(&listener, "msgapp", &mut other_connections).await;
        raw.write(STREAM_OK).await;
        raw.write(encode_chunk(bad_frame)).await;
        assert!(!raw.fill().await, "closed");
    }
    let (mut raw, _) = accept_stream(&listener, "msgapp", &mut other_connections).await;
    raw.write(STREAM_OK).await;
    let mut frame = bytes::BytesMut::new();
    MsgAppEncoder::new()
        .encode(&append(2, 1, 3, 5), &mut frame)
        .unwrap();
    raw.write(encode_chunk(&frame)).await;
    assert_eq!(a.next_message().await, append(2, 1, 3, 5));
    a.stop().await;
}

#[tokio::test]
async fn local_and_unknown_message_types_are_dropped_and_the_stream_stays_open() {
    let (listener, urls) = fake_peer().await;
    let mut a = Member::start(1).await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let (mut raw, _) = accept_stream(&listener, "message", &mut Vec::new()).await;
    raw.write(STREAM_OK).await;
    let mut frames = bytes::BytesMut::new();
    let mut encoder = MessageEncoder::new();
    let unknown = Message {
        msg_type: 77,
        ..message(MessageType::Hup, 2, 1)
    };
    let vote = message(MessageType::RequestVote, 2, 1);
    for sent in [
        &message(MessageType::Hup, 2, 1),
        &unknown,
        &message(MessageType::Unreachable, 2, 1),
        &vote,
    ] {
        encoder.encode(sent, &mut frames).unwrap();
    }
    raw.write(encode_chunk(&frames)).await;
    assert_eq!(a.next_message().await, vote);
    let dropped_count = |reason| {
        a.metric(&format!(
            "rafthttp_dropped_messages_total{{Remote=2,queue=receive,reason={reason}}}"
        ))
    };
    assert_eq!(
        (dropped_count("local_type"), dropped_count("unknown_type")),
        (2.0, 1.0)
    );
    assert_eq!(
        a.metric("etcd_network_peer_received_failures_total{From=2}"),
        3.0
    );
    a.stop().await;
}

#[tokio::test]
async fn a_stuck_raft_fills_only_the_bulk_receive_queue() {
    let (listener, urls) = fake_peer().await;
    let mut a = Member::start_with(1, |config| config.limits.receive.bulk_bytes = 1 << 20).await;
    let raft = std::sync::Arc::clone(&a.raft);
    let held_permits = raft.gate.acquire_many(1000).await.unwrap();
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let (mut raw, _) = accept_stream(&listener, "message", &mut Vec::new()).await;
    raw.write(STREAM_OK).await;
    let mut frames = bytes::BytesMut::new();
    let mut encoder = MessageEncoder::new();
    for index in 1..=64 {
        encoder
            .encode(&append(2, 1, index, 64 << 10), &mut frames)
            .unwrap();
    }
    let heartbeat = Message {
        commit: 9,
        ..message(MessageType::Heartbeat, 2, 1)
    };
    encoder.encode(&heartbeat, &mut frames).unwrap();
    raw.write(encode_chunk(&frames)).await;
    let queue_full_metric =
        "rafthttp_dropped_messages_total{Remote=2,queue=receive,reason=bulk_full}";
    a.recorder
        .wait_until(queue_full_metric, |dropped| dropped > 30.0)
        .await;
    drop(held_permits);
    let wait_for_heartbeat = async { while a.messages.recv().await.unwrap() != heartbeat {} };
    with_timeout("the heartbeat behind them", wait_for_heartbeat).await;
    a.stop().await;
}
