//! Tests of configuration changes that add or remove members.

use testkit::raftpb;
use transport_core::raftpb::{Entry, Message, MessageType};

use super::{
    harness::{Harness, append, conf_change, message_from, proposal},
    *,
};
use crate::ProposeError;

#[test]
fn a_leader_survives_its_own_removal() {
    let mut harness = Harness::new(3).become_leader();
    harness.propose(1);
    harness.event(Event::ConfChange(conf_change(1, 1)));
    assert_eq!(harness.conf_states[0].voters, [2, 3]);
    // The removed leader's pending entry is first persisted locally, and then committed by the other members. raft-rs
    // looks up the leader's own progress at both steps.
    harness.persist();
    harness.acknowledge(2, 3);
    harness.acknowledge(3, 3);
    assert_eq!(harness.driver.status().committed, 3);
    harness.propose(2);
    assert_eq!(harness.failed_proposals, [(2, ProposeError::Removed)]);
    harness.driver.read(harness.now, 1);
    harness.run_until_idle();
    assert!(harness.reads.is_empty(), "it can no longer answer alone");
    assert!(harness.driver.progress().iter().all(|(id, _)| id.0 != 1));
}

/// Returns the leader of a two-member cluster. The removal of `node` is committed, but the commit index is not yet
/// durable.
fn leader_removing(node: u64) -> Harness {
    let mut harness = Harness::new(2).become_leader();
    let removal = Proposal {
        kind: transport_core::raftpb::EntryType::ConfChange,
        data: conf_change(1, node).encode_gogo(),
        ..proposal(9)
    };
    harness.driver.propose(harness.now, vec![removal]);
    harness.run_until_idle();
    harness.persist();
    let term = harness.driver.status().term;
    harness.receive(Message {
        index: 3,
        commit: 2,
        ..message_from(2, MessageType::AppendResponse, term)
    });
    harness.event(Event::ConfChange(conf_change(1, node)));
    harness
}

#[test]
fn a_configuration_change_waits_until_its_commit_is_durable() {
    let mut harness = leader_removing(2);
    let commit = harness.jobs[0].hard_state.map(|state| state.commit);
    assert_eq!((harness.jobs[0].sync, commit), (true, Some(3)));
    assert!(harness.conf_states.is_empty(), "member 2 is still needed");
    assert!(harness.driver.awaits_disk());
    harness.tick();
    let has_sent_commit =
        |harness: &Harness| harness.sent.iter().any(|message| message.commit == 3);
    assert!(!has_sent_commit(&harness), "member 2 would leave");
    harness.persist();
    assert!(has_sent_commit(&harness));
    assert_eq!(harness.conf_states[0].voters, [1]);
}

#[test]
fn a_leader_of_two_applies_its_removal_only_after_the_follower_confirms_the_commit() {
    let departing_leader = || {
        let mut harness = leader_removing(1);
        harness.persist();
        assert!(harness.conf_states.is_empty(), "member 2 cannot lead alone");
        harness
    };
    let mut confirmed_leader = departing_leader();
    let term = confirmed_leader.driver.status().term;
    confirmed_leader.receive(message_from(2, MessageType::HeartbeatResponse, term));
    assert!(confirmed_leader.conf_states.is_empty());
    confirmed_leader.receive(Message {
        index: 3,
        commit: 3,
        ..message_from(2, MessageType::AppendResponse, term)
    });
    assert_eq!(confirmed_leader.conf_states[0].voters, [2]);

    let mut with_etcd_peer = departing_leader();
    with_etcd_peer.acknowledge(2, 3);
    assert_eq!(with_etcd_peer.conf_states[0].voters, [2]);

    let mut unconfirmed_leader = departing_leader();
    unconfirmed_leader.receive(message_from(2, MessageType::AppendResponse, term));
    for _ in 0..10 * unconfirmed_leader.driver.cx.config.election_ticks {
        unconfirmed_leader.tick();
    }
    assert!(unconfirmed_leader.conf_states.is_empty() && !unconfirmed_leader.driver.is_leader());
    let mut reelected_leader = unconfirmed_leader.elect();
    reelected_leader.persist();
    reelected_leader.tick();
    assert_eq!(reelected_leader.take_sent(MessageType::Heartbeat).len(), 1);
}

#[test]
fn conf_change_type_numbers_match_etcd() {
    let mut harness = Harness::new(3).become_leader();
    let learner = conf_change(3, 4);
    harness.receive(Message {
        entries: vec![Entry {
            entry_type: 1,
            data: learner.encode_gogo(),
            ..Entry::default()
        }],
        ..message_from(2, MessageType::Propose, 0)
    });
    let appended_entry = &harness.jobs[0].entries[0];
    assert_eq!(
        (appended_entry.entry_type, &appended_entry.data),
        (1, &learner.encode_gogo())
    );
    harness.event(Event::ConfChange(learner));
    harness.event(Event::ConfChange(conf_change(2, 3)));
    let state = harness.conf_states.last().expect("two answers");
    assert_eq!(
        (&state.voters[..], &state.learners[..]),
        (&[1, 2, 3][..], &[4][..])
    );

    // A second change before the first is applied is rejected if it is local, and replaced by an empty entry if it is
    // remote.
    let second_change = Proposal {
        kind: transport_core::raftpb::EntryType::ConfChange,
        data: conf_change(1, 2).encode_gogo(),
        ..proposal(5)
    };
    harness.driver.propose(harness.now, vec![second_change]);
    harness.run_until_idle();
    assert_eq!(
        harness.failed_proposals,
        [(5, ProposeError::ConfChangePending)]
    );
    harness.jobs.clear();
    harness.receive(Message {
        entries: vec![Entry {
            entry_type: 1,
            data: conf_change(1, 2).encode_gogo(),
            ..Entry::default()
        }],
        ..message_from(2, MessageType::Propose, 0)
    });
    assert_eq!(harness.jobs[0].entries[0], raftpb::entry(4, 2, ""));
}

#[test]
fn a_conf_change_older_than_a_received_snapshot_does_not_alter_the_membership() {
    let mut harness = Harness::new(3);
    harness.receive(Message {
        commit: 3,
        ..append(2, 1, 1, 2)
    });
    harness.persist();
    let conf_state = raftpb::voters(&[1, 2]);
    harness.receive(Message {
        snapshot: Some(Box::new(raftpb::snapshot(50, 2, conf_state, ""))),
        ..message_from(2, MessageType::Snapshot, 2)
    });
    // The state machine applies the change at index 3 only now; the snapshot is already past it.
    harness.event(Event::ConfChange(conf_change(0, 4)));
    assert_eq!(
        harness.conf_states[0].voters,
        [1, 2, 3, 4],
        "the configuration at that index"
    );
    assert!(
        !harness
            .driver
            .cx
            .raw_node
            .raft
            .prs()
            .conf()
            .voters()
            .contains(4)
    );
    harness.persist();
    harness.event(Event::Applied { index: 3, bytes: 0 });
    harness.event(Event::Applied {
        index: 50,
        bytes: 0,
    });
    harness.event(Event::ConfChange(conf_change(0, 5)));
    assert_eq!(harness.conf_states[1].voters, [1, 2, 5]);
    assert!(
        harness
            .driver
            .cx
            .raw_node
            .raft
            .prs()
            .conf()
            .voters()
            .contains(5)
    );
}

/// Without this, a learner could never find out that its promotion was committed just before the leader died.
#[test]
fn a_vote_request_carries_the_commit_index_while_there_is_no_leader() {
    let [mut candidate, mut voter] = [2, 1].map(|commit| {
        let mut harness = Harness::new(3);
        harness.driver.outbox.sends_commit_term = true;
        harness.receive(Message {
            commit,
            ..append(2, 1, 1, 3 - commit)
        });
        harness.persist();
        (0..20).for_each(|_| harness.tick());
        harness.persist();
        harness
    });
    let request = candidate.take_sent(MessageType::RequestPreVote).remove(0);
    voter.receive(Message { from: 3, ..request });
    assert_eq!(voter.driver.status().committed, 2);
}

/// An etcd leader that has restarted after a torn write can send such an append.
#[test]
fn a_follower_commits_a_conf_change_when_it_receives_the_next_one() {
    let mut follower = Harness::new(3);
    let mut message = append(2, 1, 1, 2);
    for entry in &mut message.entries {
        entry.entry_type = 1;
        entry.data = conf_change(0, entry.index + 2).encode_gogo();
    }
    follower.receive(message);
    assert_eq!(follower.driver.status().committed, 2);
    assert_eq!(
        follower.jobs[0].hard_state.map(|state| state.commit),
        Some(2)
    );
}
