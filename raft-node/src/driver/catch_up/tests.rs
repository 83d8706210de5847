use raft::ProgressState;
use transport_core::raftpb::{Message, MessageType};

use super::*;
use crate::{
    driver::harness::{Harness, from},
    exchange::{ApplyTask, Event},
    log::ENTRY_BYTES,
};

const LAGGING: MemberId = MemberId(2);
/// Entries that fit the limit.
const KEPT_MAX: u64 = 8000;

fn leader() -> Harness {
    let bytes = KEPT_MAX / 8 * (ENTRY_BYTES as u64 + 4);
    let mut harness = Harness::with(3, |config| config.catch_up_bytes = bytes).lead();
    harness.driver.snapshot_sender.survives_elections = true;
    harness
}

/// Commits an entry with member 3 in each tick, as if a snapshot followed each. Returns the base of the log.
fn write(harness: &mut Harness, ticks: u64) -> u64 {
    for id in 0..ticks {
        harness.propose(id);
        let last = harness.driver.status().last_index;
        harness.acknowledge(3, last);
        harness.persist();
        harness.apply();
        harness.driver.snapshot_sender.catch_up.target = last;
        harness.tick();
        harness.sent.clear();
    }
    harness.driver.cx.raw.store().first() - 1
}

/// Lets member 2 answer that its log is short. Returns whether the state machine is asked for an image.
fn asks_for_snapshot(harness: &mut Harness) -> bool {
    let raft = &harness.driver.cx.raw.raft;
    let (term, index) = (raft.term, raft.prs().get(2).unwrap().next_idx - 1);
    harness.receive(Message {
        reject: true,
        index,
        reject_hint: 2,
        ..from(2, MessageType::AppendResponse, term)
    });
    let state = harness.driver.cx.raw.raft.prs().get(2).unwrap().state;
    assert_eq!(state, ProgressState::Snapshot);
    harness
        .tasks
        .drain(..)
        .any(|task| matches!(task, ApplyTask::Send(_)))
}

/// A leader that sends a snapshot of index 40. Raft has asked for 32.
fn sending() -> Harness {
    let mut harness = leader();
    assert_eq!(write(&mut harness, 30), 32, "a silent member keeps nothing");
    assert!(asks_for_snapshot(&mut harness));
    assert_eq!(write(&mut harness, 8), 32);
    harness.event(Event::SnapshotImage {
        to: LAGGING,
        index: 40,
    });
    harness
}

#[test]
fn entries_are_kept_as_long_as_the_follower_advances() {
    let mut harness = sending();
    assert_eq!(write(&mut harness, 2000), 40);
    harness.event(Event::SnapshotReport {
        to: LAGGING,
        ok: true,
    });
    let term = harness.driver.status().term;
    harness.receive(from(2, MessageType::HeartbeatResponse, term));
    assert_eq!(harness.sent(MessageType::Append)[0].index, 40);
    for has in (40..2000).step_by(400) {
        harness.acknowledge(2, has);
        assert_eq!(write(&mut harness, 500), has);
    }
    assert_eq!(write(&mut harness, 120), harness.driver.status().last_index);
}

#[test]
fn the_limit_holds_while_a_snapshot_is_on_the_way() {
    let mut harness = sending();
    assert_eq!(write(&mut harness, KEPT_MAX), 40);
    assert_eq!(write(&mut harness, 5), harness.driver.status().last_index);
}

#[test]
fn a_leader_that_is_elected_again_goes_on_with_its_snapshot_if_the_transport_can() {
    for continues in [true, false] {
        let mut harness = sending();
        harness.driver.snapshot_sender.survives_elections = continues;
        write(&mut harness, 10);
        while harness.driver.is_leader() {
            harness.tick();
        }
        let mut harness = harness.elect();
        assert_eq!(asks_for_snapshot(&mut harness), !continues);
        assert_eq!(write(&mut harness, 30), 40);
    }
}
