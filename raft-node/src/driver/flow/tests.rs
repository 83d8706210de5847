use std::assert_matches;

use rand::{RngExt, SeedableRng, rngs::SmallRng};
use transport_core::MemberId;

use super::*;
use crate::{
    driver::harness::{Harness, message_from},
    log::ENTRY_BYTES,
    messages::Event,
};

/// Size of an entry that the harness proposes.
const ENTRY_SIZE: usize = ENTRY_BYTES + 4;
const WINDOW_SIZE: usize = 10 * ENTRY_SIZE;

fn leader() -> Harness {
    let small_window = |config: &mut NodeConfig| {
        config.append_bytes_max = 2 * ENTRY_SIZE as u64;
        config.inbox_bytes_max = 2 * WINDOW_SIZE;
    };
    Harness::with_config(3, small_window).become_leader()
}

/// Returns the appends sent to member 2. Member 3 stores and acknowledges everything immediately.
fn take_appends(harness: &mut Harness) -> Vec<Message> {
    harness.acknowledge(3, harness.driver.status().last_index);
    harness.persist();
    let mut sent = harness.take_sent(MessageType::Append);
    harness.sent.clear();
    sent.retain(|append| append.to == 2);
    sent
}

fn receive_heartbeat_response(harness: &mut Harness) {
    let term = harness.driver.status().term;
    harness.receive(message_from(2, MessageType::HeartbeatResponse, term));
}

#[test]
fn reads_cause_no_resends_to_a_follower_whose_disk_hangs() {
    for is_probing in [false, true] {
        let mut harness = if is_probing {
            Harness::new(3).elect()
        } else {
            leader()
        };
        harness.propose(1);
        take_appends(&mut harness);
        for _ in 0..5 {
            harness.tick();
            (0..100).for_each(|_| receive_heartbeat_response(&mut harness));
            let sent = take_appends(&mut harness);
            assert_matches!(&sent[..], [one] if one.entries.is_empty());
        }
    }
}

#[test]
fn a_probe_is_not_repeated_if_its_response_arrives_with_a_heartbeat_response() {
    let mut harness = Harness::new(3).elect();
    let status = harness.driver.status();
    for kind in [MessageType::HeartbeatResponse, MessageType::AppendResponse] {
        let response = Message {
            index: status.last_index,
            ..message_from(2, kind, status.term)
        };
        harness.driver.handle_message(harness.now, response);
    }
    assert!(
        take_appends(&mut harness)
            .iter()
            .all(|append| append.entries.is_empty())
    );
}

#[test]
fn a_reconnected_follower_gets_the_next_entry_immediately() {
    let mut harness = leader();
    harness.event(Event::Unreachable(MemberId(2)));
    take_appends(&mut harness);
    harness.tick();
    receive_heartbeat_response(&mut harness);
    let probe = take_appends(&mut harness).remove(0);
    harness.acknowledge(2, probe.index);
    harness.propose(1);
    assert_eq!(take_appends(&mut harness)[0].entries.len(), 1);
}

#[test]
fn a_follower_that_needs_compacted_entries_gets_a_snapshot() {
    let mut harness = leader();
    harness.driver.cx.config.catch_up_entries = 0;
    (0..30).for_each(|id| harness.propose(id));
    take_appends(&mut harness);
    harness.apply();
    harness.driver.cx.raw_node.mut_store().compact(25).unwrap();
    harness.tick();
    receive_heartbeat_response(&mut harness);
    // Member 2's in-flight window is full, so no snapshot is sent until it has responded to an empty append.
    let empty_append = take_appends(&mut harness).remove(0);
    assert_eq!(empty_append.entries, []);
    harness.acknowledge(2, empty_append.index);
    let state = harness.driver.cx.raw_node.raft.prs().get(2).unwrap().state;
    assert_eq!(state, ProgressState::Snapshot);
}

#[test]
fn stored_entries_are_not_resent_if_only_the_responses_were_lost() {
    let mut harness = leader();
    (0..60).for_each(|id| harness.propose(id));
    for _ in 0..3 {
        let sent = take_appends(&mut harness);
        let last = sent.iter().flat_map(|append| &append.entries).next_back();
        harness.acknowledge(2, last.unwrap().index);
    }
    let sent = take_appends(&mut harness);
    let follower_last_index = sent[1].index;
    let rejected_index = sent[2].index;
    harness.receive(Message {
        reject: true,
        index: rejected_index,
        reject_hint: follower_last_index,
        ..message_from(2, MessageType::AppendResponse, sent[0].term)
    });
    assert_eq!(take_appends(&mut harness)[0].index, follower_last_index);
}

/// Member 2 is behind a link that preserves order, but may lose messages in both directions.
#[test]
fn the_invariants_hold_on_a_slow_link_that_loses_messages() {
    for seed in 0..300 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let is_lossy = seed % 2 == 1;
        let mut harness = leader();
        let term = harness.driver.status().term;
        let mut follower_last_index = harness.driver.status().last_index;
        let mut to_follower = VecDeque::<Message>::new();
        let mut to_leader = VecDeque::new();
        let mut highest_sent = follower_last_index;
        for step in 0..1500 {
            let is_busy = step < 400;
            let is_lost = is_busy && is_lossy && rng.random_bool(0.2);
            match rng.random_range(0..7) {
                0 if is_busy => (0..rng.random_range(1..4)).for_each(|id| harness.propose(id)),
                1 if is_busy && rng.random_bool(0.1) => {
                    harness.event(Event::Unreachable(MemberId(2)));
                }
                2 if rng.random_bool(0.3) => {
                    harness.tick();
                    receive_heartbeat_response(&mut harness);
                }
                3 | 4 => {
                    if let Some(append) = to_follower.pop_front().filter(|_| !is_lost) {
                        let reject = append.index > follower_last_index;
                        let entry_count = append.entries.len() as u64;
                        let index = append.index + if reject { 0 } else { entry_count };
                        follower_last_index = if reject {
                            follower_last_index
                        } else {
                            follower_last_index.max(index)
                        };
                        to_leader.push_back(Message {
                            reject,
                            index,
                            reject_hint: if reject { follower_last_index } else { 0 },
                            ..message_from(2, MessageType::AppendResponse, term)
                        });
                    }
                }
                5 | 6 => {
                    let response = to_leader.pop_front().filter(|_| !is_lost);
                    response
                        .into_iter()
                        .for_each(|response| harness.receive(response));
                }
                _ => {}
            }
            for append in take_appends(&mut harness) {
                for entry in &append.entries {
                    assert!(
                        is_lossy || entry.index > highest_sent,
                        "seed {seed}: sent twice"
                    );
                    highest_sent = highest_sent.max(entry.index);
                }
                to_follower.push_back(append);
            }
            let entries_in_flight: usize =
                to_follower.iter().map(|append| append.entries.len()).sum();
            assert!(
                entries_in_flight * ENTRY_SIZE <= WINDOW_SIZE + 4 * ENTRY_SIZE,
                "seed {seed}"
            );
        }
        assert_eq!(
            follower_last_index,
            harness.driver.status().last_index,
            "seed {seed}"
        );
    }
}
