//! Clusters of the `raft` crate on this transport, over loopback sockets.

mod member;

#[path = "../../examples/raft_over_transport.rs"]
mod example;

use std::{ops::Range, sync::mpsc, thread, time::Duration};

use tokio::time::timeout;
use transport_core::{MemberId, raftpb::Message};
use transport_http::RaftEvent;

use self::member::{ELECTION_TICKS, MEMBERS, Member, TICK};

/// A step that takes this long has failed.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn the_example_replicates_a_put_to_every_member() {
    let (outcome_tx, outcome) = mpsc::channel();
    // The example has a runtime of its own.
    thread::spawn(move || outcome_tx.send(example::main().map_err(|error| error.to_string())));
    assert_eq!(outcome.recv_timeout(TIMEOUT), Ok(Ok(())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_elect_replicate_lose_their_streams_and_recover() {
    let mut members = Vec::new();
    for id in MEMBERS {
        members.push(Member::start(id).await);
    }
    for member in &members {
        for other in &members {
            let url = [other.url()];
            member.transport.add_peer(MemberId(other.id), &url).unwrap();
        }
    }
    replicate(&mut members, 0..1000).await;

    for member in &mut members {
        member.close_port().await;
    }
    for member in &mut members {
        // With `check_quorum`, a leader without connections steps down, and its followers cannot win an election.
        let no_leader = member.view.wait_for(|view| view.leader == 0);
        timeout(TIMEOUT, no_leader).await.unwrap().unwrap();
    }

    for member in &mut members {
        member.open_port();
    }
    replicate(&mut members, 1000..1500).await;
    for member in members {
        assert_eq!(member.view.borrow().applied.len(), 1500);
        member.stop().await;
    }
}

#[test]
fn messages_that_cannot_be_converted_are_errors() {
    let mut node = member::raft_node(1);
    let unknown = Message {
        msg_type: 99,
        ..Message::default()
    };
    let error = RaftEvent::Message(unknown).step(&mut node).unwrap_err();
    let text = "cannot convert a received message: raft-rs has no message type 99";
    assert_eq!(error.to_string(), text);
}

#[test]
fn a_pre_vote_with_lower_priority_does_not_panic_a_node_in_term_zero() {
    for (priority, votes) in [(1, 0), (2, 1)] {
        let mut node = member::raft_node(1);
        node.set_priority(2);
        let msg_type = raft::eraftpb::MessageType::MsgRequestPreVote;
        let request = raft::eraftpb::Message {
            msg_type,
            from: 2,
            to: 1,
            term: 1,
            priority,
            ..Default::default()
        };
        let event = RaftEvent::Message(Message::from_raft_rs(request));
        event.step(&mut node).unwrap();
        assert_eq!(node.raft.msgs.len(), votes);
    }
}

/// Waits until all members agree on a leader, and returns its position.
async fn wait_for_leader(members: &mut [Member]) -> usize {
    loop {
        let leader = members[0].view.wait_for(|view| view.leader != 0).await;
        let leader = leader.unwrap().leader;
        let mut agreed = true;
        for member in members.iter_mut() {
            // A member that still follows another leader will follow this one soon, or the leader will change.
            let same_leader = member.view.wait_for(|view| view.leader == leader);
            agreed &= timeout(TICK * ELECTION_TICKS, same_leader).await.is_ok();
        }
        if agreed {
            return members.iter().position(|m| m.id == leader).unwrap();
        }
    }
}

/// Proposes `numbers` to the leader until every member has applied all of them.
async fn replicate(members: &mut [Member], numbers: Range<u64>) {
    let replication = async {
        loop {
            let leader = &members[wait_for_leader(members).await];
            let mut missing: Vec<u64> = numbers.clone().collect();
            missing.retain(|number| !leader.view.borrow().applied.contains(number));
            for number in missing {
                leader.proposals.send(number).await.unwrap();
            }
            let mut complete = true;
            for member in members.iter_mut() {
                let all_applied = member
                    .view
                    .wait_for(|view| numbers.clone().all(|number| view.applied.contains(&number)));
                // A proposal may be lost when the leader changes, so this tries again after a while.
                complete &= timeout(Duration::from_secs(2), all_applied).await.is_ok();
            }
            if complete {
                return;
            }
        }
    };
    timeout(TIMEOUT, replication).await.unwrap();
}
