use transport_core::{
    MemberId,
    raftpb::{Entry, MessageType as T},
};

use super::*;
use crate::{
    ProposeError,
    driver::{
        harness::{Harness, append, message_from},
        transfer::ANNOUNCEMENT,
    },
};

/// The term of the old leader.
const TERM: u64 = 2;
const FENCE: Fence = Fence {
    term: TERM,
    token: 7,
};

fn with_fence_support(mut heartbeat: Message) -> Message {
    advertise(&mut heartbeat);
    heartbeat
}

/// Makes a follower of member 2 forward a proposal, and returns the proposal's fence.
fn forward(follower: &mut Harness, id: u64) -> Option<Fence> {
    follower.propose(id);
    let sent = follower.take_sent(T::Propose);
    assert_eq!(sent.len(), 1);
    Fence::from_proposal(&sent[0])
}

fn announcement() -> Message {
    with_fence_support(Message {
        context: ANNOUNCEMENT.into(),
        ..message_from(2, T::Heartbeat, TERM)
    })
}

/// Announces a transfer to a follower, and returns the fence that it lifts.
fn announce(follower: &mut Harness) -> Fence {
    follower.sent.clear();
    follower.receive(announcement());
    Fence::lifted_by(&follower.take_sent(T::HeartbeatResponse)[0])
}

fn apply_entry_of_successor(follower: &mut Harness) {
    follower.receive(Message {
        from: 3,
        commit: 2,
        ..append(TERM + 1, 1, 1, 1)
    });
    follower.persist();
    follower.apply();
}

fn follow(follower: &mut Harness, leader: u64, term: u64, ticks: usize) {
    for _ in 0..ticks {
        follower.receive(with_fence_support(message_from(leader, T::Heartbeat, term)));
        follower.tick();
    }
}

fn assert_waits_for_the_request_timeout(mut follower: Harness) {
    apply_entry_of_successor(&mut follower);
    follow(&mut follower, 3, TERM + 1, 65);
    assert_eq!(follower.failed_proposals, []);
    follow(&mut follower, 3, TERM + 1, 10);
    assert_eq!(follower.failed_proposals, [(1, ProposeError::Timeout)]);
    assert_eq!(follower.take_sent(T::Propose), [], "nothing is resent");
}

#[test]
fn a_fenced_proposal_fails_as_soon_as_an_entry_of_a_later_term_is_applied() {
    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM, 1);
    assert_eq!(
        forward(&mut follower, 1).map(|fence| fence.term),
        Some(TERM)
    );
    follow(&mut follower, 3, TERM + 1, 1);
    assert_eq!(
        follower.failed_proposals,
        [],
        "the successor may have inherited it"
    );
    apply_entry_of_successor(&mut follower);
    assert_eq!(follower.failed_proposals, [(1, ProposeError::LeaderLost)]);
}

#[test]
fn a_proposal_to_a_leader_that_ignores_fences_waits_for_the_request_timeout() {
    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM - 1, 1);
    follower.receive(message_from(2, T::Heartbeat, TERM));
    assert_eq!(forward(&mut follower, 1), None);
    assert_waits_for_the_request_timeout(follower);
}

#[test]
fn a_fenced_proposal_waits_for_the_request_timeout_once_a_transfer_is_announced() {
    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM, 1);
    let fence = forward(&mut follower, 1);
    assert_eq!(Some(announce(&mut follower)), fence);
    assert_waits_for_the_request_timeout(follower);
}

#[test]
fn a_late_transfer_announcement_lifts_the_fence_unless_the_proposal_has_failed() {
    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM, 1);
    let fence = forward(&mut follower, 1);
    follow(&mut follower, 3, TERM + 1, 1);
    assert_eq!(Some(announce(&mut follower)), fence);
    assert_waits_for_the_request_timeout(follower);

    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM, 1);
    forward(&mut follower, 1);
    apply_entry_of_successor(&mut follower);
    follower.sent.clear();
    follower.receive(announcement());
    assert_eq!(follower.take_sent(T::HeartbeatResponse), []);
}

#[test]
fn a_follower_uses_a_new_fence_after_a_failed_transfer() {
    let mut follower = Harness::new(3);
    let lifted_fence = announce(&mut follower);
    follow(&mut follower, 2, TERM, 12);
    assert_eq!(forward(&mut follower, 1), None, "it may still succeed");
    follow(&mut follower, 2, TERM, 13);
    assert!(forward(&mut follower, 2).is_some_and(|fence| fence != lifted_fence));
    apply_entry_of_successor(&mut follower);
    assert_eq!(follower.failed_proposals, [(2, ProposeError::LeaderLost)]);
}

/// Returns a fenced proposal from member 3.
fn fenced_proposal(fence: Fence) -> Message {
    Message {
        log_term: fence.term,
        index: fence.token,
        entries: vec![Entry::default()],
        ..message_from(3, T::Propose, 0)
    }
}

/// Returns member 3's response to an announcement, which lifts `fence`.
fn lift_response(fence: Fence) -> Message {
    Message {
        log_term: fence.token,
        context: ANNOUNCEMENT.into(),
        ..message_from(3, T::HeartbeatResponse, fence.term)
    }
}

/// A leader that has stopped waiting for the responses to its announcement.
fn transferring_leader() -> Harness {
    let mut leader = Harness::new(3).become_leader();
    leader.echoes_announcements = false;
    leader.driver.transfer_leadership(MemberId(2)).unwrap();
    while leader.take_sent(T::TimeoutNow).is_empty() {
        leader.tick();
    }
    leader
}

#[test]
fn a_leader_advertises_fences_and_appends_the_proposals_of_its_term() {
    let mut leader = Harness::new(3).become_leader();
    leader.tick();
    assert!(is_advertised(&leader.take_sent(T::Heartbeat)[0]));
    leader.receive(fenced_proposal(FENCE));
    assert_eq!(leader.driver.status().last_index, 3);
}

#[test]
fn a_former_leader_neither_forwards_nor_appends_a_fenced_proposal() {
    let mut harness = Harness::new(3).become_leader();
    harness.receive(message_from(2, T::Heartbeat, TERM + 1));
    harness.receive(fenced_proposal(FENCE));
    assert_eq!(harness.take_sent(T::Propose), []);

    let mut reelected_leader = harness.become_leader();
    let last_index = reelected_leader.driver.status().last_index;
    reelected_leader.receive(fenced_proposal(FENCE));
    assert_eq!(reelected_leader.driver.status().last_index, last_index);
}

#[test]
fn a_proposal_with_a_lifted_fence_is_forwarded_in_any_message_order() {
    let steps = [
        fenced_proposal(FENCE),
        lift_response(FENCE),
        message_from(2, T::Heartbeat, TERM + 1),
    ];
    for order in [
        [0, 1, 2],
        [0, 2, 1],
        [1, 0, 2],
        [1, 2, 0],
        [2, 0, 1],
        [2, 1, 0],
    ] {
        let mut leader = transferring_leader();
        for step in order {
            leader.receive(steps[step].clone());
        }
        let forwarded = leader.take_sent(T::Propose);
        let fences: Vec<_> = forwarded.iter().map(Fence::from_proposal).collect();
        assert_eq!(fences, [None], "{order:?}");
    }
}

#[test]
fn a_held_proposal_is_not_released_by_lifting_another_fence() {
    let earlier_process_fence = Fence { token: 8, ..FENCE };
    let earlier_term_fence = Fence { term: 1, ..FENCE };
    let mut leader = transferring_leader();
    leader.receive(fenced_proposal(FENCE));
    leader.receive(lift_response(earlier_process_fence));
    leader.receive(message_from(2, T::Heartbeat, TERM + 1));
    leader.receive(lift_response(earlier_term_fence));
    assert_eq!(leader.take_sent(T::Propose), []);
}

#[test]
fn a_fenced_proposal_waits_for_a_slow_response_until_the_request_timeout() {
    for (ticks, expected_forwarded) in [(60, 1), (70, 0)] {
        let mut leader = transferring_leader();
        leader.receive(fenced_proposal(FENCE));
        follow(&mut leader, 2, TERM + 1, ticks);
        leader.receive(lift_response(FENCE));
        assert_eq!(leader.take_sent(T::Propose).len(), expected_forwarded);
    }
}

#[test]
fn a_fenced_proposal_is_appended_after_a_failed_leadership_transfer() {
    let mut leader = transferring_leader();
    leader.receive(fenced_proposal(FENCE));
    for _ in 0..10 {
        leader.receive(message_from(3, T::HeartbeatResponse, TERM));
        leader.tick();
    }
    assert_eq!(leader.driver.status().last_index, 3);
}
