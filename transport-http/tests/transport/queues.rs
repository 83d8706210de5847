//! Queued messages while peers start, move and stop.

use futures_util::FutureExt;
use transport_core::raftpb::MessageType;
use transport_http::{Message, net::memory::MemoryNetwork};

use crate::common::{
    Member, append,
    memory::{start_member, start_pair},
};

fn proposals(count: u64) -> Vec<Message> {
    let proposal = |index| Message {
        msg_type: MessageType::Propose as i32,
        ..append(1, 2, index, 1000)
    };
    (1..=count).map(proposal).collect()
}

async fn expect_proposals(member: &mut Member, count: u64) {
    let mut received = Vec::new();
    for _ in 0..count {
        received.push(member.next_message().await);
    }
    received.sort_by_key(|message| message.index);
    assert!(received == proposals(count));
}

/// Starts two members. Without streams, the first one posts its messages.
async fn start_members(net: &MemoryNetwork, has_streams: bool) -> (Member, Member) {
    if has_streams {
        return start_pair(net).await;
    }
    let a = start_member(net, 1);
    let b = start_member(net, 2);
    a.add_peer(&b);
    (a, b)
}

#[tokio::test(start_paused = true)]
async fn peer_stats_report_the_queue_depth() {
    for has_streams in [true, false] {
        let (a, mut b) = start_members(&MemoryNetwork::default(), has_streams).await;
        a.transport.send(proposals(10));
        let stats = a.transport.peer_stats(b.id).unwrap();
        assert_eq!(stats.queued_messages, 10);
        assert!(stats.queued_bytes > 10_000);
        expect_proposals(&mut b, 10).await;
        let stats = a.transport.peer_stats(b.id).unwrap();
        assert_eq!((stats.queued_messages, stats.queued_bytes), (0, 0));
    }
}

#[tokio::test(start_paused = true)]
async fn add_or_update_peer_adds_a_peer_and_then_updates_its_urls() {
    let net = MemoryNetwork::default();
    let a = start_member(&net, 1);
    let [mut old, mut new] = [2, 3].map(|port| start_member(&net, port));
    let id = old.id;
    for receiver in [&mut old, &mut new] {
        a.transport
            .add_or_update_peer(id, &receiver.urls())
            .unwrap();
        a.transport.send(proposals(1));
        expect_proposals(receiver, 1).await;
    }
}

#[tokio::test(start_paused = true)]
async fn no_proposal_is_lost_while_streams_attach() {
    let (a, mut b) = start_members(&MemoryNetwork::default(), false).await;
    a.transport.send(proposals(1000));
    b.add_peer(&a);
    expect_proposals(&mut b, 1000).await;
}

#[tokio::test(start_paused = true)]
async fn a_backlog_of_proposals_is_bounded_and_dropped_when_the_connection_fails() {
    let a = start_member(&MemoryNetwork::default(), 1);
    a.add_peer_at_port(2, 2);
    assert_eq!(a.transport.try_send(proposals(4097)).len(), 1);
    assert!(a.transport.try_send(vec![append(1, 2, 1, 1)]).is_empty());
    let lost_metric =
        "rafthttp_dropped_messages_total{Remote=2,queue=pipeline,reason=connection_lost}";
    a.recorder
        .wait_until(lost_metric, |messages| messages > 4000.0)
        .await;
}

#[tokio::test(start_paused = true)]
async fn messages_sent_just_before_a_stop_are_delivered() {
    for has_streams in [true, false] {
        let (a, mut b) = start_members(&MemoryNetwork::default(), has_streams).await;
        // With streams, the receiver processes nothing until the sender is gone.
        let permits = b
            .raft
            .gate
            .forget_permits(if has_streams { usize::MAX } else { 0 });
        a.transport.send(proposals(1000));
        a.stop().await;
        b.raft.gate.add_permits(permits);
        expect_proposals(&mut b, 1000).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_stop_that_is_canceled_during_the_flush_still_takes_effect() {
    let (a, _b) = start_pair(&MemoryNetwork::default()).await;
    a.transport.send(proposals(2));
    assert!(a.transport.stop().now_or_never().is_none());
    assert_eq!(a.transport.peers(), []);
}
