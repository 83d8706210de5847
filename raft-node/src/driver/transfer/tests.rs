use rand::{RngExt, SeedableRng, rngs::SmallRng};
use transport_core::{
    MemberId,
    raftpb::{ConfChangeType, ConfState, Entry, EntryType, MessageType as T},
};

use super::*;
use crate::{
    driver::harness::{Harness, append, conf_change, message_from},
    messages::Event,
};

/// The term in which the harness leads.
const TERM: u64 = 2;

fn forwarded_proposal(data: impl Into<Bytes>) -> Message {
    let entry = Entry {
        data: data.into(),
        ..Entry::default()
    };
    Message {
        entries: vec![entry],
        ..message_from(3, T::Propose, 0)
    }
}

fn announcement(peer: u64, kind: T) -> Message {
    Message {
        context: ANNOUNCEMENT.into(),
        ..message_from(peer, kind, TERM)
    }
}

/// Returns a leader that has started a transfer to member 2.
fn transferring_leader(followers_respond: bool) -> Harness {
    let mut harness = Harness::new(3).become_leader();
    harness.echoes_announcements = followers_respond;
    harness.driver.transfer_leadership(MemberId(2)).unwrap();
    harness.run_until_idle();
    harness
}

fn vote_for_successor(harness: &mut Harness) {
    harness.receive(Message {
        index: harness.driver.status().last_index,
        log_term: TERM,
        context: "CampaignTransfer".into(),
        ..message_from(2, T::RequestVote, TERM + 1)
    });
}

#[test]
fn proposals_sent_before_a_transfer_is_announced_reach_the_new_leader() {
    let mut harness = transferring_leader(false);
    harness.receive(announcement(2, T::HeartbeatResponse));
    harness.receive(forwarded_proposal("a"));
    harness.acknowledge(2, 3);
    assert_eq!(harness.take_sent(T::TimeoutNow), []);
    harness.receive(announcement(3, T::HeartbeatResponse));
    assert_eq!(harness.take_sent(T::TimeoutNow).len(), 1);
    assert_eq!(harness.driver.status().last_index, 3);
}

#[test]
fn a_follower_that_does_not_respond_delays_the_transfer_only_briefly() {
    let mut with_silent_followers = transferring_leader(false);
    (0..ANNOUNCE_HEARTBEATS).for_each(|_| with_silent_followers.tick());
    assert_eq!(with_silent_followers.take_sent(T::TimeoutNow).len(), 1);

    let mut with_unreachable_follower = transferring_leader(false);
    with_unreachable_follower.receive(announcement(2, T::HeartbeatResponse));
    with_unreachable_follower.event(Event::Unreachable(MemberId(3)));
    assert_eq!(with_unreachable_follower.take_sent(T::TimeoutNow).len(), 1);
}

#[test]
fn an_unacknowledged_transfer_announcement_is_resent() {
    let mut harness = transferring_leader(false);
    harness.receive(announcement(2, T::HeartbeatResponse));
    harness.take_sent(T::Heartbeat);
    harness.tick();
    let heartbeats = harness.take_sent(T::Heartbeat).into_iter();
    let repeated = heartbeats.filter(|m| m.context == ANNOUNCEMENT);
    assert_eq!(repeated.map(|m| m.to).collect::<Vec<_>>(), [3]);
}

#[test]
fn changing_the_transferee_appends_nothing_while_the_old_one_may_campaign() {
    let mut harness = transferring_leader(true);
    harness.receive(forwarded_proposal("a"));
    harness.echoes_announcements = false;
    harness.driver.transfer_leadership(MemberId(3)).unwrap();
    harness.receive(forwarded_proposal("b"));
    assert_eq!(harness.driver.status().last_index, 2);
    assert_eq!(harness.driver.cx.raw_node.raft.lead_transferee, Some(3));
}

#[test]
fn proposals_received_during_a_transfer_are_forwarded_to_the_new_leader() {
    let mut harness = transferring_leader(true);
    harness.receive(forwarded_proposal("a"));
    vote_for_successor(&mut harness);
    harness.receive(forwarded_proposal("b"));
    harness.receive(message_from(2, T::Heartbeat, TERM + 1));
    let expected = ["a", "b"].map(|data| Message {
        to: 2,
        ..forwarded_proposal(data)
    });
    assert_eq!(harness.take_sent(T::Propose), expected);
    assert_eq!(harness.driver.status().last_index, 2);
}

#[test]
fn held_proposals_are_appended_after_a_failed_leadership_transfer() {
    let mut harness = transferring_leader(true);
    harness.receive(forwarded_proposal("a"));
    for _ in 0..10 {
        assert_eq!(harness.driver.status().last_index, 2);
        harness.tick();
    }
    assert_eq!(harness.driver.status().last_index, 3);
}

#[test]
fn held_proposals_are_bounded_in_size_and_age() {
    let mut harness = transferring_leader(true);
    vote_for_successor(&mut harness);
    let large = Bytes::from(vec![0; MAX_HELD_BYTES / 4]);
    (0..10).for_each(|_| harness.receive(forwarded_proposal(large.clone())));
    assert_eq!(harness.driver.transfer.held.len(), 3);
    (0..10).for_each(|_| harness.tick());
    assert_eq!(harness.driver.transfer.held_bytes, 0);
    harness.receive(message_from(2, T::Heartbeat, TERM + 1));
    assert_eq!(harness.take_sent(T::Propose), []);
}

#[test]
fn held_proposals_are_released_at_most_once_in_order_and_in_time() {
    for seed in 0..300 {
        let mut harness = transferring_leader(seed % 2 == 0);
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut arrivals = Vec::new();
        let mut last = None;
        for _ in 0..100 {
            match rng.random_range(0..40) {
                0 => vote_for_successor(&mut harness),
                1 => harness.receive(message_from(2, T::Heartbeat, TERM + 1)),
                2..4 => drop(
                    harness
                        .driver
                        .transfer_leadership(MemberId(rng.random_range(1..=3))),
                ),
                4..10 => harness.receive(message_from(3, T::HeartbeatResponse, TERM)),
                10..25 => harness.tick(),
                _ => {
                    harness.receive(forwarded_proposal(vec![arrivals.len() as u8]));
                    arrivals.push(harness.now);
                }
            }
            let relayed = harness
                .take_sent(T::Propose)
                .into_iter()
                .flat_map(|m| m.entries);
            let appended = harness.jobs.iter().flat_map(|job| job.entries.clone());
            for number in appended.chain(relayed).map(|entry| entry.data[0]) {
                assert!(last.replace(number) < Some(number), "seed {seed}");
                let age = harness.now - arrivals[usize::from(number)];
                assert!(
                    age <= harness.driver.cx.config.election_timeout(),
                    "seed {seed}"
                );
            }
            harness.persist();
        }
    }
}

#[test]
fn a_follower_queues_proposals_until_the_transfer_succeeds_or_times_out() {
    for (leader, term, ticks) in [(3, TERM + 1, 1), (2, TERM, 10)] {
        let mut harness = Harness::new(3);
        harness.receive(announcement(2, T::Heartbeat));
        assert_eq!(
            harness.take_sent(T::HeartbeatResponse)[0].context,
            ANNOUNCEMENT
        );
        harness.propose(1);
        for _ in 0..ticks {
            assert_eq!(harness.take_sent(T::Propose), []);
            harness.receive(message_from(leader, T::Heartbeat, term));
            harness.tick();
        }
        assert_eq!(harness.take_sent(T::Propose)[0].to, leader);
    }
}

#[test]
fn after_a_transfer_vote_a_new_leader_is_expected_for_one_election_timeout() {
    let mut follower = Harness::new(3);
    assert!(!follower.driver.expects_leader());
    follower.receive(announcement(3, T::Heartbeat));
    for mut harness in [transferring_leader(true), follower] {
        vote_for_successor(&mut harness);
        assert_eq!(harness.driver.status().leader, None);
        assert!(harness.driver.expects_leader());
        (0..10).for_each(|_| harness.tick());
        assert!(!harness.driver.expects_leader());
    }
}

/// Asks a follower to campaign before it has applied a membership change, runs `before_apply`, and applies the change. Returns
/// whether the follower then campaigns for the transfer.
fn campaigns_after(
    mut harness: Harness,
    kind: ConfChangeType,
    member: u64,
    before_apply: fn(&mut Harness),
) -> bool {
    let change = conf_change(kind as i32, member);
    let mut message = append(TERM, 1, 1, 1);
    message.entries[0].entry_type = EntryType::ConfChange as i32;
    message.entries[0].data = change.encode_gogo();
    message.commit = 2;
    harness.receive(message);
    harness.persist();
    harness.receive(message_from(2, T::TimeoutNow, TERM));
    before_apply(&mut harness);
    harness.persist();
    assert_eq!(harness.take_sent(T::RequestVote), []);
    harness.event(Event::ConfChange(change));
    harness.apply();
    harness.persist();
    let votes = harness.take_sent(T::RequestVote);
    votes.iter().any(|vote| vote.context == "CampaignTransfer")
}

#[test]
fn a_successor_campaigns_once_it_has_applied_a_membership_change() {
    use ConfChangeType::{AddLearnerNode, AddNode, RemoveNode};
    for (kind, member) in [(AddLearnerNode, 4), (AddNode, 4), (RemoveNode, 3)] {
        assert!(campaigns_after(Harness::new(3), kind, member, |_| {}));
    }
    assert!(!campaigns_after(Harness::new(3), RemoveNode, 1, |_| {}));
    let state = ConfState {
        voters: vec![2, 3],
        learners: vec![1],
        ..ConfState::default()
    };
    let learner = Harness::with_conf_state(state, |_| {});
    assert!(campaigns_after(learner, AddNode, 1, |_| {}));
}

#[test]
fn a_successor_does_not_campaign_for_a_transfer_that_has_ended() {
    let aborts: [fn(&mut Harness); 3] = [
        |harness| harness.now += harness.driver.cx.config.election_timeout(),
        |harness| harness.receive(append(TERM, 2, TERM, 1)),
        |harness| harness.receive(message_from(3, T::Heartbeat, TERM + 1)),
    ];
    for abort in aborts {
        let kind = ConfChangeType::AddLearnerNode;
        assert!(!campaigns_after(Harness::new(3), kind, 4, abort));
    }
}
