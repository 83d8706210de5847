//! The sending side of a stream, with the test as peer: heartbeats, replaced, broken and blocked connections.

use std::time::{Duration, Instant};

use crate::common::{
    Member, Report, append, message, raw::open_stream, short_timeouts, with_timeout,
};
use transport_core::{
    MemberId,
    frame::{MessageDecoder, MsgAppDecoder},
    raftpb::{Message, MessageType},
};

#[tokio::test]
async fn link_heartbeats_keep_an_idle_stream_alive() {
    let a = Member::start_with(1, short_timeouts).await;
    a.add_peer_at_port(2, 1);
    for (kind, frame) in [
        ("msgapp", &[0][..]),
        ("message", &[0, 0, 0, 0, 0, 0, 0, 2, 8, 8]),
    ] {
        let started = Instant::now();
        let (mut raw, _) = open_stream(a.address, kind, 2, 1).await;
        for _ in 0..4 {
            assert_eq!(raw.read_chunk().await.unwrap().unwrap(), frame);
        }
        // One heartbeat immediately, and then one every 200 ms, a third of the read timeout.
        let elapsed = started.elapsed();
        assert!(elapsed >= Duration::from_millis(500), "{elapsed:?}");
    }
    a.stop().await;
}

/// The new connection's append stream starts with fresh encoder state. etcd tests neither this nor what happens to the
/// old connection's messages.
#[tokio::test]
async fn a_new_stream_replaces_the_old_one() {
    // The timeouts are long, so that only the replacement closes a connection.
    let mut a =
        Member::start_with(1, |config| config.write_timeout = Duration::from_secs(3600)).await;
    a.add_peer_at_port(2, 1);
    let (mut first, _) = open_stream(a.address, "msgapp", 2, 1).await;
    assert_eq!(first.read_chunk().await.unwrap().unwrap(), [0]);
    // The first connection fills the socket buffers and then blocks, with messages still queued.
    a.transport
        .send((1..=40).map(|index| append(1, 2, index, 1 << 20)).collect());
    let queue_bytes_metric = "rafthttp_queue_bytes{Remote=2,queue=streamMsgAppV2}";
    a.recorder
        .wait_until(queue_bytes_metric, |bytes| bytes > 0.0)
        .await;
    let (mut second, head) = open_stream(a.address, "msgapp", 2, 1).await;
    assert_eq!(head.status(), 200);
    let lost_metric =
        "rafthttp_dropped_messages_total{Remote=2,queue=streamMsgAppV2,reason=connection_lost}";
    a.recorder
        .wait_until(lost_metric, |messages| messages > 0.0)
        .await;
    assert_eq!(a.metric(queue_bytes_metric), 0.0);
    // Dials fail too, but only the messages of the replaced connection are reported.
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    assert!(a.reports.try_recv().is_err(), "reported once");
    // The old connection, which is blocked in a write, is closed immediately.
    assert!(first.read_chunked_body().await.is_err(), "cut off");
    // The new connection has a new encoder, so its first append uses the full message encoding.
    assert_eq!(second.read_chunk().await.unwrap().unwrap(), [0]);
    a.transport
        .send(vec![append(1, 2, 41, 10), append(1, 2, 42, 10)]);
    let mut decoder = MsgAppDecoder::new(MemberId(2), MemberId(1));
    let frames = second.read_chunk().await.unwrap().unwrap();
    assert_eq!(frames[0], 2);
    decoder.feed(frames.into());
    assert_eq!(decoder.next().unwrap(), Some(append(1, 2, 41, 10)));
    assert_eq!(decoder.next().unwrap(), Some(append(1, 2, 42, 10)));
    // This connection is idle, so its response is completed.
    let (_third, _) = open_stream(a.address, "msgapp", 2, 1).await;
    assert!(second.read_chunked_body().await.is_ok(), "a clean end");
    a.stop().await;
}

/// etcd has no test for this.
#[tokio::test]
async fn unwritten_messages_of_a_replaced_connection_are_counted_and_reported() {
    let mut a =
        Member::start_with(1, |config| config.write_timeout = Duration::from_secs(3600)).await;
    a.add_peer_at_port(2, 1);
    let (_first, _) = open_stream(a.address, "msgapp", 2, 1).await;
    // Send a single message that is larger than the socket buffers, which leaves the queue empty.
    a.send(append(1, 2, 1, 40 << 20));
    let queue_bytes_metric = "rafthttp_queue_bytes{Remote=2,queue=streamMsgAppV2}";
    a.wait_for_metric(queue_bytes_metric, 0.0).await;
    let (_second, _) = open_stream(a.address, "msgapp", 2, 1).await;
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    let lost_metric =
        "rafthttp_dropped_messages_total{Remote=2,queue=streamMsgAppV2,reason=connection_lost}";
    a.wait_for_metric(lost_metric, 1.0).await;
    a.stop().await;
}

#[tokio::test]
async fn a_broken_stream_is_noticed_and_reported() {
    let mut a = Member::start(1).await;
    a.add_peer_at_port(2, 1);
    let (mut raw, _) = open_stream(a.address, "message", 2, 1).await;
    raw.read_chunk().await.unwrap();
    a.send(message(MessageType::Heartbeat, 1, 2));
    let mut decoder = MessageDecoder::new();
    decoder.feed(raw.read_chunk().await.unwrap().unwrap().into());
    assert_eq!(
        decoder.next().unwrap(),
        Some(message(MessageType::Heartbeat, 1, 2))
    );
    drop(raw);
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    a.recorder
        .wait_until("etcd_network_peer_sent_failures_total{To=2}", |failures| {
            failures >= 1.0
        })
        .await;
    // Without a stream, the message uses the pipeline, and no server responds.
    a.send(message(MessageType::Heartbeat, 1, 2));
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    a.wait_for_metric("etcd_network_active_peers{Local=1,Remote=2}", 0.0)
        .await;
    a.stop().await;
}

#[tokio::test]
async fn a_peer_that_does_not_read_loses_its_stream_at_the_write_timeout() {
    let mut a = Member::start_with(1, short_timeouts).await;
    a.add_peer_at_port(2, 1);
    let (_stuck, _) = open_stream(a.address, "msgapp", 2, 1).await;
    a.transport
        .send((1..=40).map(|index| append(1, 2, index, 1 << 20)).collect());
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    a.wait_for_metric("rafthttp_queue_bytes{Remote=2,queue=streamMsgAppV2}", 0.0)
        .await;
    a.stop().await;
}

#[tokio::test]
async fn a_full_queue_drops_bulk_messages_but_never_a_heartbeat() {
    let mut a = Member::start_with(1, |config| config.limits.stream.bulk_bytes = 4 << 20).await;
    a.add_peer_at_port(2, 1);
    let (mut raw, _) = open_stream(a.address, "message", 2, 1).await;
    assert_eq!(raw.read_chunk().await.unwrap().unwrap().len(), 10);
    let dropped_metric =
        "rafthttp_dropped_messages_total{Remote=2,queue=streamMsg,reason=bulk_full}";
    while a.metric(dropped_metric) == 0.0 {
        a.transport
            .send((1..=8).map(|index| append(1, 2, index, 1 << 20)).collect());
        tokio::task::yield_now().await;
    }
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    let failures = a
        .recorder
        .value("etcd_network_peer_sent_failures_total{To=2}");
    assert_eq!(failures, a.metric(dropped_metric));
    let heartbeat = Message {
        commit: 77,
        ..message(MessageType::Heartbeat, 1, 2)
    };
    a.transport.send(vec![heartbeat.clone()]);
    let mut decoder = MessageDecoder::new();
    let wait_for_heartbeat = async {
        loop {
            decoder.feed(raw.read_chunk().await.unwrap().unwrap().into());
            while let Some(message) = decoder.next().unwrap() {
                if message == heartbeat {
                    return;
                }
            }
        }
    };
    with_timeout("the heartbeat", wait_for_heartbeat).await;
    a.stop().await;
}
