//! Sends random messages to a running driver. Raft must survive every message that passes validation.
//!
//! Terms and indexes are close to the driver's own, so that most messages pass validation. The disk and the state
//! machine make progress at random times.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::raftpb;
use tokio::sync::oneshot;
use transport_core::{
    ClusterId,
    raftpb::{
        ConfChange, ConfState, Entry, EntryType as EntryKind, Message, MessageType, Snapshot,
    },
};

use super::*;
use crate::{
    admit,
    messages::Requester,
    sim::{
        machine::{Machine, MachineDisk, Outbox},
        store::LogDisk,
    },
    start::{Loops, assemble},
    waiters::ReadWaiter,
};

const MEMBERS: u64 = 5;

struct Fuzzer {
    rng: SmallRng,
    now: Duration,
    loops: Loops<Machine, Outbox>,
    machine: MachineDisk,
    steps: usize,
    admitted_count: usize,
    iterations_per_role: [usize; 4],
}

impl Fuzzer {
    fn new(seed: u64) -> Self {
        let machine = MachineDisk {
            accepts_any_snapshot: true,
            ..MachineDisk::default()
        };
        let members: Vec<_> = (1..=3).map(|id| (MemberId(id), Bytes::new())).collect();
        let config = NodeConfig {
            tick: Duration::from_millis(10),
            snapshot_count: 30,
            catch_up_entries: 10,
            seed: Some(seed),
            ..NodeConfig::new(MemberId(1), ClusterId(1))
        };
        let outbox = Outbox::default();
        outbox.removed.lock().insert(9);
        let loops_result = assemble(
            config,
            LogDisk::new(seed).open(1, &members),
            Machine::open(machine.clone()),
            Arc::new(outbox),
            Duration::ZERO,
        );
        Fuzzer {
            rng: SmallRng::seed_from_u64(seed),
            now: Duration::ZERO,
            loops: loops_result.expect("a new log"),
            machine,
            steps: 0,
            admitted_count: 0,
            iterations_per_role: [0; 4],
        }
    }

    fn driver(&self) -> &Driver {
        self.loops.raft.driver()
    }

    fn event(&self, event: Event) {
        self.loops.raft.shared().inbox.push_event(event);
    }

    fn random_near(&mut self, center: u64) -> u64 {
        match self.rng.random_range(0..20) {
            0 => self.rng.random(),
            1 => 0,
            2 => center.saturating_add(1 << 61),
            _ => (center + self.rng.random_range(0..4)).saturating_sub(self.rng.random_range(0..4)),
        }
    }

    /// Returns an index near the start or the end of the log, or near the commit index.
    fn random_index(&mut self) -> u64 {
        let log = &self.driver().cx.raw_node.raft.raft_log;
        let centers = [
            log.last_index(),
            log.committed,
            log.applied,
            log.first_index(),
            log.persisted,
        ];
        let center = centers[self.rng.random_range(0..centers.len())];
        self.random_near(center)
    }

    fn term_at(&mut self, index: u64) -> u64 {
        let actual_term = self
            .driver()
            .cx
            .raw_node
            .raft
            .raft_log
            .term(index)
            .unwrap_or(0);
        if self.rng.random_range(0..10) > 0 {
            actual_term
        } else {
            self.random_near(actual_term)
        }
    }

    fn random_entries(&mut self, mut index: u64, mut term: u64, max_term: u64) -> Vec<Entry> {
        let count = self.rng.random_range(0..5);
        (0..count)
            .map(|_| {
                index = index.wrapping_add(1);
                let actual_term = self.term_at(index);
                let roll = self.rng.random_range(0..30);
                term = match roll {
                    0 => self.random_near(term),
                    1..=15 => actual_term.max(term).max(1).min(max_term.max(1)),
                    _ => max_term,
                };
                let (entry_type, data) = self.random_payload();
                Entry {
                    entry_type,
                    term,
                    index: if self.rng.random_range(0..100) == 0 {
                        self.random_near(index)
                    } else {
                        index
                    },
                    data,
                }
            })
            .collect()
    }

    fn random_payload(&mut self) -> (i32, Bytes) {
        match self.rng.random_range(0..40) {
            0 => (self.rng.random_range(2..9), Bytes::new()),
            1 => (1, Bytes::from(vec![self.rng.random(), self.rng.random()])),
            2..=5 => {
                let context: &[u8] = [&b"promote"[..], b"{}"][self.rng.random_range(0..2)];
                let change = ConfChange {
                    id: 0,
                    change_type: self.rng.random_range(0..4),
                    node_id: self.rng.random_range(0..=MEMBERS),
                    context: Bytes::copy_from_slice(context),
                };
                (1, change.encode_gogo())
            }
            _ => (0, Bytes::from_static(b"x")),
        }
    }

    fn random_ids(&mut self, max: usize) -> Vec<u64> {
        let count = self.rng.random_range(0..=max);
        (0..count)
            .map(|_| self.rng.random_range(0..=MEMBERS))
            .collect()
    }

    fn random_snapshot(&mut self, max_term: u64) -> Snapshot {
        let index = self.random_index();
        let mut state = ConfState {
            voters: self.random_ids(3),
            learners: self.random_ids(1),
            ..ConfState::default()
        };
        match self.rng.random_range(0..10) {
            0 => state.auto_leave = true,
            1 => state.voters_outgoing = self.random_ids(1),
            2..=6 => {
                state.voters = (1..=self.rng.random_range(1..4)).collect();
                state.learners = Vec::new();
            }
            _ => {}
        }
        let term = if self.rng.random() {
            self.term_at(index)
        } else {
            max_term
        };
        raftpb::snapshot(index, term, state, "")
    }

    fn random_message(&mut self) -> Message {
        let status = self.driver().status();
        let kind = self.rng.random_range(0..26);
        let has_no_term =
            kind == MessageType::Propose as i32 || kind == MessageType::ReadIndex as i32;
        let term = match self.rng.random_range(0..10) {
            _ if has_no_term => 0,
            0 => self.random_near(status.term),
            1 => status.term + 1,
            _ => status.term,
        };
        let index = self.random_index();
        let log_term = self.term_at(index);
        let entries = self.random_entries(index, log_term, term);
        let leader = status.leader.map_or(0, |leader| leader.0);
        let from = if leader > 1 && self.rng.random() {
            leader
        } else {
            self.rng.random_range(0..10)
        };
        let snapshot = (kind == MessageType::Snapshot as i32 || self.rng.random_range(0..50) == 0)
            .then(|| self.random_snapshot(term).into());
        let is_transfer = self.rng.random_range(0..30) == 0;
        Message {
            msg_type: kind,
            to: if self.rng.random_range(0..100) == 0 {
                2
            } else {
                1
            },
            from,
            term,
            log_term,
            index,
            entries,
            commit: self.random_index(),
            snapshot,
            reject: self.rng.random_range(0..3) == 0,
            reject_hint: self.random_index(),
            context: Bytes::from_static(if is_transfer {
                b"CampaignTransfer"
            } else {
                b""
            }),
        }
    }

    fn receive(&mut self) {
        let mut message = self.random_message();
        if let Ok(mut converted) = raft::eraftpb::Message::try_from(message.clone())
            && message.reject_hint.is_multiple_of(2)
        {
            converted.commit_term = message.log_term;
            converted.reject_hint = 0;
            // Only votes have a commit term.
            message.reject_hint = message
                .reject_hint
                .max(Message::from_raft_rs(converted).reject_hint);
        }
        let verdict = self.driver().admit(&message);
        let Driver { cx, membership, .. } = self.driver();
        if lost_log::evidence(cx, membership.voters(), &message, verdict).is_some() {
            return;
        }
        self.admitted_count += usize::from(verdict.is_ok());
        let inbox = &self.loops.raft.shared().inbox;
        assert!(inbox.try_push_message(&mut Some(message)).is_ok());
        // Usually process the message on its own, so that it is handled in the state that it was generated for.
        if self.rng.random_range(0..4) > 0 {
            self.run_once();
        }
    }

    fn step(&mut self) {
        self.steps += 1;
        match self.rng.random_range(0..100) {
            0..=79 => self.receive(),
            80..=84 => self.now += Duration::from_millis(10),
            85..=89 => self.write(),
            90..=95 => self.apply(),
            96 if self.rng.random() => {
                let shared = self.loops.raft.shared();
                let (reader, _) = ReadWaiter::new(shared.reads.try_reserve(1).expect("space"));
                shared.inbox.push_read(reader);
            }
            96 => self.wait_for_election(),
            97 => self.propose(),
            98 => {
                let to = MemberId(self.rng.random_range(0..=MEMBERS));
                let ok = self.rng.random();
                let event = match self.rng.random_range(0..5) {
                    0 => Event::Unreachable(to),
                    1 => Event::SnapshotReport { to, ok },
                    2 => Event::AdvanceElection { ticks: 5 },
                    _ => Event::ConnectionRefused(to),
                };
                self.event(event);
            }
            _ => {
                let (reply, _) = oneshot::channel();
                let to = MemberId(self.rng.random_range(0..=MEMBERS));
                self.event(Event::Transfer { to, reply });
            }
        }
        if self.rng.random() {
            self.run_once();
        }
    }

    fn propose(&mut self) {
        let (kind, data) = self.random_payload();
        // The node encodes local configuration changes itself, so they are always valid.
        let is_decodable = admit::parse_conf_change(&data).is_some();
        let kind = if kind == 1 && is_decodable {
            EntryKind::ConfChange
        } else {
            EntryKind::Normal
        };
        let proposal = Proposal {
            requester: Requester { id: 1, serial: 0 },
            kind,
            data,
            term: None,
            _reservation: None,
        };
        let result = self.loops.raft.shared().inbox.push_proposal(proposal);
        assert!(result.is_ok());
    }

    /// Lets enough time pass for an election.
    fn wait_for_election(&mut self) {
        for _ in 0..25 {
            self.write();
            self.apply();
            self.now += Duration::from_millis(10);
            self.run_once();
        }
    }

    fn run_once(&mut self) {
        self.loops.raft.run_once(self.now);
        let shared = self.loops.raft.shared();
        // A message that was harmless when it was queued may count as evidence of a lost log by the time it is handled,
        // because the state has changed. That is the only fatal error allowed.
        let has_failed = shared.watch_fatal().borrow().is_some();
        assert_eq!(has_failed, self.driver().status().log_lost);
        self.iterations_per_role[self.driver().status().role as usize] += 1;
    }

    fn write(&mut self) {
        self.loops.wal.run_once().expect("memory does not fail");
        self.loops.files.run_once();
    }

    fn apply(&mut self) {
        let flush = self.rng.random();
        self.machine.should_flush.store(flush, Ordering::SeqCst);
        self.loops
            .apply
            .run_once()
            .expect("committed entries are valid");
    }
}

#[test]
fn no_admitted_message_crashes_the_driver() {
    let mut messages = 0;
    let mut admitted_count = 0;
    let mut iterations_per_role = [0; 4];
    for seed in 0..1000 * crate::sim::seeds_factor() {
        let result = std::panic::catch_unwind(|| {
            let mut fuzzer = Fuzzer::new(seed);
            while fuzzer.steps < 500 && !fuzzer.driver().status().log_lost {
                fuzzer.step();
            }
            fuzzer
        });
        let fuzzer = result.unwrap_or_else(|_| panic!("seed {seed}"));
        messages += fuzzer.steps * 4 / 5;
        admitted_count += fuzzer.admitted_count;
        (0..4).for_each(|role| iterations_per_role[role] += fuzzer.iterations_per_role[role]);
    }
    println!(
        "about {messages} messages, {admitted_count} admitted, iterations per role {iterations_per_role:?}"
    );
    assert!(messages >= 200_000 && admitted_count > 50_000);
    assert!(
        iterations_per_role
            .iter()
            .all(|iterations| *iterations > 1000),
        "{iterations_per_role:?}"
    );
}
