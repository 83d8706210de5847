use rand::{Rng, SeedableRng, rngs::SmallRng};
use transport_core::MemberId;

use super::*;
use crate::{
    driver::harness::{Harness, from},
    exchange::Event,
    log::ENTRY_BYTES,
};

/// Size of an entry of the harness.
const ENTRY: usize = ENTRY_BYTES + 4;
const WINDOW: usize = 10 * ENTRY;

fn leader() -> Harness {
    let small = |config: &mut NodeConfig| {
        config.append_bytes_max = 2 * ENTRY as u64;
        config.inbox_bytes_max = 2 * WINDOW;
    };
    Harness::with(3, small).lead()
}

/// The appends to member 2. Member 3 stores and answers everything at once.
fn appends(harness: &mut Harness) -> Vec<Message> {
    harness.acknowledge(3, harness.driver.status().last_index);
    harness.persist();
    let mut sent = harness.sent(MessageType::Append);
    harness.sent.clear();
    sent.retain(|append| append.to == 2);
    sent
}

fn heartbeat_response(harness: &mut Harness) {
    let term = harness.driver.status().term;
    harness.receive(from(2, MessageType::HeartbeatResponse, term));
}

#[test]
fn reads_send_nothing_again_to_a_follower_whose_disk_hangs() {
    for is_probing in [false, true] {
        let mut harness = match is_probing {
            true => Harness::new(3).elect(),
            false => leader(),
        };
        harness.propose(1);
        appends(&mut harness);
        for _ in 0..5 {
            harness.tick();
            (0..100).for_each(|_| heartbeat_response(&mut harness));
            let sent = appends(&mut harness);
            assert!(
                matches!(&sent[..], [one] if one.entries.is_empty()),
                "{sent:?}"
            );
        }
    }
}

#[test]
fn a_probe_is_not_repeated_if_its_answer_comes_with_a_heartbeat_response() {
    let mut harness = Harness::new(3).elect();
    let status = harness.driver.status();
    for kind in [MessageType::HeartbeatResponse, MessageType::AppendResponse] {
        let response = Message {
            index: status.last_index,
            ..from(2, kind, status.term)
        };
        harness.driver.message(harness.now, response);
    }
    assert!(appends(&mut harness).iter().all(|it| it.entries.is_empty()));
}

#[test]
fn a_follower_that_is_back_gets_the_next_entry_at_once() {
    let mut harness = leader();
    harness.event(Event::Unreachable(MemberId(2)));
    appends(&mut harness);
    harness.tick();
    heartbeat_response(&mut harness);
    let question = appends(&mut harness).remove(0);
    harness.acknowledge(2, question.index);
    harness.propose(1);
    assert_eq!(appends(&mut harness)[0].entries.len(), 1);
}

#[test]
fn a_follower_that_needs_compacted_entries_gets_a_snapshot() {
    let mut harness = leader();
    harness.driver.cx.config.catch_up_entries = 0;
    (0..30).for_each(|id| harness.propose(id));
    appends(&mut harness);
    harness.apply();
    harness.driver.cx.raw.mut_store().compact(25).unwrap();
    harness.tick();
    heartbeat_response(&mut harness);
    // Its window is full, so it needs nothing until it has responded to an empty append.
    let empty = appends(&mut harness).remove(0);
    assert_eq!(empty.entries, []);
    harness.acknowledge(2, empty.index);
    let state = harness.driver.cx.raw.raft.prs().get(2).unwrap().state;
    assert_eq!(state, ProgressState::Snapshot);
}

#[test]
fn what_a_follower_has_is_not_sent_again_if_only_its_answers_were_lost() {
    let mut harness = leader();
    (0..60).for_each(|id| harness.propose(id));
    for _ in 0..3 {
        let sent = appends(&mut harness);
        let last = sent.iter().flat_map(|append| &append.entries).next_back();
        harness.acknowledge(2, last.unwrap().index);
    }
    let sent = appends(&mut harness);
    let has = sent[1].index;
    let rejected = sent[2].index;
    harness.receive(Message {
        reject: true,
        index: rejected,
        reject_hint: has,
        ..from(2, MessageType::AppendResponse, sent[0].term)
    });
    assert_eq!(appends(&mut harness)[0].index, has);
}

/// Member 2 behind a link that keeps the order, and may lose messages in both directions.
#[test]
fn the_invariants_hold_on_a_slow_link_that_loses_messages() {
    for seed in 0..300 {
        let mut random = SmallRng::seed_from_u64(seed);
        let loses = seed % 2 == 1;
        let mut harness = leader();
        let term = harness.driver.status().term;
        let mut has = harness.driver.status().last_index;
        let mut there = VecDeque::<Message>::new();
        let mut back = VecDeque::new();
        let mut highest = has;
        for step in 0..1500 {
            let is_busy = step < 400;
            let is_lost = is_busy && loses && random.random_bool(0.2);
            match random.random_range(0..7) {
                0 if is_busy => (0..random.random_range(1..4)).for_each(|id| harness.propose(id)),
                1 if is_busy && random.random_bool(0.1) => {
                    harness.event(Event::Unreachable(MemberId(2)));
                }
                2 if random.random_bool(0.3) => {
                    harness.tick();
                    heartbeat_response(&mut harness);
                }
                3 | 4 => {
                    if let Some(append) = there.pop_front().filter(|_| !is_lost) {
                        let reject = append.index > has;
                        let end = append.entries.len() as u64;
                        let index = append.index + if reject { 0 } else { end };
                        has = if reject { has } else { has.max(index) };
                        back.push_back(Message {
                            reject,
                            index,
                            reject_hint: if reject { has } else { 0 },
                            ..from(2, MessageType::AppendResponse, term)
                        });
                    }
                }
                5 | 6 => {
                    let response = back.pop_front().filter(|_| !is_lost);
                    response.into_iter().for_each(|it| harness.receive(it));
                }
                _ => {}
            }
            for append in appends(&mut harness) {
                for entry in &append.entries {
                    assert!(loses || entry.index > highest, "seed {seed}: sent twice");
                    highest = highest.max(entry.index);
                }
                there.push_back(append);
            }
            let on_the_link: usize = there.iter().map(|append| append.entries.len()).sum();
            assert!(on_the_link * ENTRY <= WINDOW + 4 * ENTRY, "seed {seed}");
        }
        assert_eq!(has, harness.driver.status().last_index, "seed {seed}");
    }
}
