use transport_core::{
    MemberId,
    raftpb::{Entry, MessageType as T},
};

use super::*;
use crate::{
    ProposeError,
    driver::{
        harness::{Harness, append, from},
        transfer::ANNOUNCEMENT,
    },
};

/// The term of the old leader.
const TERM: u64 = 2;
const FENCE: Fence = Fence {
    term: TERM,
    token: 7,
};

fn advertising(mut heartbeat: Message) -> Message {
    advertise(&mut heartbeat);
    heartbeat
}

/// Makes a follower of member 2 forward a proposal, and returns the proposal's fence.
fn forward(follower: &mut Harness, id: u64) -> Option<Fence> {
    follower.propose(id);
    let sent = follower.sent(T::Propose);
    assert_eq!(sent.len(), 1);
    Fence::of(&sent[0])
}

fn announcement() -> Message {
    advertising(Message {
        context: ANNOUNCEMENT.into(),
        ..from(2, T::Heartbeat, TERM)
    })
}

/// Announces a transfer to a follower, and returns the fence that it lifts.
fn announce(follower: &mut Harness) -> Fence {
    follower.sent.clear();
    follower.receive(announcement());
    Fence::lifted_by(&follower.sent(T::HeartbeatResponse)[0])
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
        follower.receive(advertising(from(leader, T::Heartbeat, term)));
        follower.tick();
    }
}

fn assert_waits_for_the_request_timeout(mut follower: Harness) {
    apply_entry_of_successor(&mut follower);
    follow(&mut follower, 3, TERM + 1, 65);
    assert_eq!(follower.failed, []);
    follow(&mut follower, 3, TERM + 1, 10);
    assert_eq!(follower.failed, [(1, ProposeError::Timeout)]);
    assert_eq!(follower.sent(T::Propose), [], "nothing is resent");
}

#[test]
fn a_fenced_proposal_fails_as_soon_as_an_entry_of_a_later_term_is_applied() {
    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM, 1);
    assert_eq!(forward(&mut follower, 1).map(|it| it.term), Some(TERM));
    follow(&mut follower, 3, TERM + 1, 1);
    assert_eq!(follower.failed, [], "the successor may have inherited it");
    apply_entry_of_successor(&mut follower);
    assert_eq!(follower.failed, [(1, ProposeError::LeaderLost)]);
}

#[test]
fn a_proposal_to_a_leader_that_ignores_fences_waits_for_the_request_timeout() {
    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM - 1, 1);
    follower.receive(from(2, T::Heartbeat, TERM));
    assert_eq!(forward(&mut follower, 1), None);
    assert_waits_for_the_request_timeout(follower);
}

#[test]
fn a_follower_that_has_seen_an_announcement_waits_for_the_request_timeout() {
    let mut follower = Harness::new(3);
    follow(&mut follower, 2, TERM, 1);
    let fence = forward(&mut follower, 1);
    assert_eq!(Some(announce(&mut follower)), fence);
    assert_waits_for_the_request_timeout(follower);
}

#[test]
fn a_late_announcement_lifts_the_fence_unless_the_proposal_has_failed() {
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
    assert_eq!(follower.sent(T::HeartbeatResponse), []);
}

#[test]
fn a_follower_uses_a_new_fence_after_a_failed_transfer() {
    let mut follower = Harness::new(3);
    let lifted = announce(&mut follower);
    follow(&mut follower, 2, TERM, 12);
    assert_eq!(forward(&mut follower, 1), None, "it may still succeed");
    follow(&mut follower, 2, TERM, 13);
    assert!(forward(&mut follower, 2).is_some_and(|fence| fence != lifted));
    apply_entry_of_successor(&mut follower);
    assert_eq!(follower.failed, [(2, ProposeError::LeaderLost)]);
}

/// A proposal from member 3.
fn fenced(fence: Fence) -> Message {
    Message {
        log_term: fence.term,
        index: fence.token,
        entries: vec![Entry::default()],
        ..from(3, T::Propose, 0)
    }
}

/// The response of member 3 to an announcement.
fn lifting(fence: Fence) -> Message {
    Message {
        log_term: fence.token,
        context: ANNOUNCEMENT.into(),
        ..from(3, T::HeartbeatResponse, fence.term)
    }
}

/// A leader that has stopped waiting for the responses to its announcement.
fn transferring_leader() -> Harness {
    let mut leader = Harness::new(3).lead();
    leader.echoes_announcements = false;
    leader.driver.transfer(MemberId(2)).unwrap();
    while leader.sent(T::TimeoutNow).is_empty() {
        leader.tick();
    }
    leader
}

#[test]
fn a_leader_advertises_fences_and_appends_the_proposals_of_its_term() {
    let mut leader = Harness::new(3).lead();
    leader.tick();
    assert!(is_advertised(&leader.sent(T::Heartbeat)[0]));
    leader.receive(fenced(FENCE));
    assert_eq!(leader.driver.status().last_index, 3);
}

#[test]
fn a_former_leader_neither_forwards_nor_appends_a_fenced_proposal() {
    let mut harness = Harness::new(3).lead();
    harness.receive(from(2, T::Heartbeat, TERM + 1));
    harness.receive(fenced(FENCE));
    assert_eq!(harness.sent(T::Propose), []);

    let mut elected_again = harness.lead();
    let last_index = elected_again.driver.status().last_index;
    elected_again.receive(fenced(FENCE));
    assert_eq!(elected_again.driver.status().last_index, last_index);
}

#[test]
fn a_lifted_proposal_is_passed_on_whenever_the_response_arrives() {
    let steps = [
        fenced(FENCE),
        lifting(FENCE),
        from(2, T::Heartbeat, TERM + 1),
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
        let passed_on = leader.sent(T::Propose);
        let fences: Vec<_> = passed_on.iter().map(Fence::of).collect();
        assert_eq!(fences, [None], "{order:?}");
    }
}

#[test]
fn a_held_proposal_is_not_released_by_lifting_another_fence() {
    let of_earlier_process = Fence { token: 8, ..FENCE };
    let of_earlier_term = Fence { term: 1, ..FENCE };
    let mut leader = transferring_leader();
    leader.receive(fenced(FENCE));
    leader.receive(lifting(of_earlier_process));
    leader.receive(from(2, T::Heartbeat, TERM + 1));
    leader.receive(lifting(of_earlier_term));
    assert_eq!(leader.sent(T::Propose), []);
}

#[test]
fn a_fenced_proposal_waits_for_a_slow_response_until_the_request_timeout() {
    for (ticks, passed_on) in [(60, 1), (70, 0)] {
        let mut leader = transferring_leader();
        leader.receive(fenced(FENCE));
        follow(&mut leader, 2, TERM + 1, ticks);
        leader.receive(lifting(FENCE));
        assert_eq!(leader.sent(T::Propose).len(), passed_on);
    }
}

#[test]
fn a_failed_transfer_appends_a_fenced_proposal() {
    let mut leader = transferring_leader();
    leader.receive(fenced(FENCE));
    for _ in 0..10 {
        leader.receive(from(3, T::HeartbeatResponse, TERM));
        leader.tick();
    }
    assert_eq!(leader.driver.status().last_index, 3);
}
