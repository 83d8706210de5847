//! Streams between two transports: delivery, order, size, interruptions and reconnects.

use std::time::Duration;

use crate::common::{Member, Report, append, memory, message, snapshot, start_pair, with_timeout};
use bytes::Bytes;
use testkit::raftpb;
use tokio::time::{sleep, timeout};
use transport_core::raftpb::{Message, MessageType};
use transport_http::{SnapshotStatus, net::memory::MemoryNetwork};

fn messages_of_every_type(from: u64, to: u64) -> Vec<Message> {
    let context = Bytes::from_static(b"\x01read");
    let entry = raftpb::proposal("hi");
    vec![
        Message {
            term: 0,
            entries: vec![entry.clone()],
            ..message(MessageType::Propose, from, to)
        },
        append(from, to, 3, 100),
        append(from, to, 4, 0),
        append(from, to, 20, 70_000),
        Message {
            index: 9,
            ..message(MessageType::AppendResponse, from, to)
        },
        Message {
            reject: true,
            reject_hint: 7,
            ..message(MessageType::AppendResponse, from, to)
        },
        Message {
            index: 8,
            log_term: 4,
            ..message(MessageType::RequestVote, from, to)
        },
        Message {
            reject: true,
            ..message(MessageType::RequestVoteResponse, from, to)
        },
        Message {
            commit: 300,
            context: context.clone(),
            ..message(MessageType::Heartbeat, from, to)
        },
        Message {
            context: context.clone(),
            ..message(MessageType::HeartbeatResponse, from, to)
        },
        message(MessageType::TransferLeader, from, to),
        message(MessageType::TimeoutNow, from, to),
        Message {
            term: 0,
            entries: vec![entry.clone()],
            ..message(MessageType::ReadIndex, from, to)
        },
        Message {
            index: 12,
            entries: vec![entry],
            ..message(MessageType::ReadIndexResponse, from, to)
        },
        message(MessageType::RequestPreVote, from, to),
        message(MessageType::RequestPreVoteResponse, from, to),
    ]
}

#[tokio::test]
async fn every_message_type_arrives_unchanged() {
    let (mut a, mut b) = start_pair().await;
    for sent in messages_of_every_type(1, 2) {
        a.transport.send(vec![sent.clone()]);
        assert_eq!(b.next_message().await, sent);
    }
    for sent in messages_of_every_type(2, 1) {
        b.transport.send(vec![sent.clone()]);
        assert_eq!(a.next_message().await, sent);
    }
    // Snapshots are posted, never sent on a stream.
    a.transport.send(vec![snapshot(1, 2, 9)]);
    assert_eq!(b.next_message().await, snapshot(1, 2, 9));
    assert_eq!(
        a.next_report().await,
        Report::Snapshot(b.id, SnapshotStatus::Finish)
    );
    assert_eq!(a.metric("etcd_network_peer_sent_failures_total{To=2}"), 0.0);
    assert!(a.transport.active_since(b.id).is_some());
    assert_eq!(a.transport.active_peers(), 1);
    a.stop().await;
    b.stop().await;
}

/// etcd has no test for the order of messages.
#[tokio::test]
async fn a_batch_keeps_its_order_and_is_sent_in_few_writes() {
    const COUNT: u64 = 5000;
    let (a, mut b) = start_pair().await;
    let flushes = "rafthttp_flush_bytes{stream=streamMsgAppV2}";
    let before = a.metric(flushes);
    a.transport
        .send((1..=COUNT).map(|index| append(1, 2, index, 64)).collect());
    for index in 1..=COUNT {
        assert_eq!(b.next_message().await, append(1, 2, index, 64));
    }
    let writes = a.metric(flushes) - before;
    assert!(writes <= COUNT as f64 / 100.0, "{writes} writes");
    assert_eq!(
        a.metric("rafthttp_queue_bytes{Remote=2,queue=streamMsgAppV2}"),
        0.0
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn large_messages_are_delivered_in_both_directions_concurrently() {
    let (mut a, mut b) = start_pair().await;
    for index in 1..=8 {
        a.send(append(1, 2, index, 3 << 20));
        b.send(append(2, 1, index, 3 << 20));
    }
    for index in 1..=8 {
        assert_eq!(b.next_message().await, append(1, 2, index, 3 << 20));
        assert_eq!(a.next_message().await, append(2, 1, index, 3 << 20));
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn no_messages_are_exchanged_while_a_peer_is_cut_or_paused() {
    let (mut a, mut b) = start_pair().await;
    let received_metric = "etcd_network_peer_received_bytes_total{From=2}";
    let before = a.metric(received_metric);
    a.transport.cut_peer(b.id);
    a.send(message(MessageType::Heartbeat, 1, 2));
    b.send(message(MessageType::TimeoutNow, 2, 1));
    // Messages are read and dropped, but still counted.
    a.recorder
        .wait_until(received_metric, |bytes| bytes > before)
        .await;
    a.transport.mend_peer(b.id);
    let vote = message(MessageType::RequestVote, 1, 2);
    a.transport.send(vec![vote.clone()]);
    assert_eq!(b.next_message().await, vote, "and not the heartbeat");
    let vote = message(MessageType::RequestVote, 2, 1);
    b.transport.send(vec![vote.clone()]);
    assert_eq!(
        a.next_message().await,
        vote,
        "and not what was sent while cut"
    );
    assert!(
        a.transport.active_since(b.id).is_some(),
        "connections stayed up"
    );
    a.transport.pause();
    a.send(message(MessageType::Heartbeat, 1, 2));
    a.transport.resume();
    a.send(message(MessageType::TransferLeader, 1, 2));
    assert_eq!(
        b.next_message().await,
        message(MessageType::TransferLeader, 1, 2)
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn streams_reconnect_after_a_member_restarts() {
    let (mut a, b) = start_pair().await;
    let id = b.id;
    let address = b.address;
    b.stop().await;
    let peer_inactive = async {
        while a.transport.active_since(id).is_some() {
            a.wait_for_metric("etcd_network_active_peers{Local=1,Remote=2}", 0.0)
                .await;
        }
    };
    with_timeout("the peer to be inactive", peer_inactive).await;
    // A new member listens at the same address, as after a restart.
    let mut b = Member::start(2).await;
    a.transport.update_peer(id, &b.urls()).unwrap();
    assert_ne!(b.address, address);
    b.add_peer(&a);
    b.wait_for_streams(1).await;
    let vote = message(MessageType::RequestVote, 1, 2);
    with_timeout("a message across", async {
        while b.messages.is_empty() {
            a.transport.send(vec![vote.clone()]);
            tokio::select! {
                Some(report) = a.reports.recv() => assert_eq!(report, Report::Unreachable(id)),
                received = b.messages.recv() => {
                    assert_eq!(received, Some(vote.clone()));
                    return;
                }
            }
        }
    })
    .await;
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_gets_through_soon_after_every_connection_is_cut() {
    let net = MemoryNetwork::default();
    let (a, mut b) = memory::start_pair(&net).await;
    for round in 0..20 {
        net.cut();
        let mut sends = 0;
        let heartbeat = loop {
            sends += 1;
            a.send(message(MessageType::Heartbeat, 1, 2));
            if let Ok(heartbeat) = timeout(Duration::from_millis(1), b.messages.recv()).await {
                break heartbeat.unwrap();
            }
        };
        assert_eq!(heartbeat, message(MessageType::Heartbeat, 1, 2));
        assert!(sends < 50, "round {round}: {sends} sends");
        // The next round starts after a different delay, and so finds the connections in different states.
        sleep(Duration::from_millis(round * 10)).await;
        while b.messages.try_recv().is_ok() {}
    }
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn messages_may_be_sent_from_threads_outside_of_the_runtime() {
    let (a, mut b) = start_pair().await;
    let transport = a.transport.clone();
    let sender = std::thread::spawn(move || {
        for index in 1..=100 {
            // One message, which the caller of `send` writes itself, and then a batch.
            let count = if index % 2 == 0 { 1 } else { 3 };
            transport.send(vec![append(1, 2, index, 10); count]);
        }
    });
    let mut indexes = Vec::new();
    while indexes.len() < 200 {
        indexes.push(b.next_message().await.index);
    }
    let expected = (0..100).flat_map(|index| vec![index; if index % 2 == 1 { 1 } else { 3 }]);
    assert_eq!(indexes, expected.collect::<Vec<_>>());
    sender.join().unwrap();
    a.stop().await;
    b.stop().await;
}
