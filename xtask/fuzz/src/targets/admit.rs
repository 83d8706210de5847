//! Sends messages that a peer could send to raft-rs, in any state that earlier messages can cause.
//!
//! The input is a list of steps. Its numbers are relative to raft's own term and indexes, because random 64-bit numbers
//! would rarely be close to them. Invariant: raft-rs does not panic on a message that [`raft_node::admit::admit`]
//! accepts.

use bytes::Bytes;
use raft::{Config, RawNode, StateRole, eraftpb, storage::MemStorage};
use raft_node::admit::{View, admit as rules};
use transport_core::{
    MemberId,
    raftpb::{
        ConfState, Entry, Message, MessageType, Snapshot, SnapshotMetadata, conf_change_to_raft,
        decode_conf_change,
    },
};

const LOCAL_ID: u64 = 1;
const REMOVED_ID: u64 = 9;
/// Maximum number of steps. It is enough for elections, and for a member to fall behind and catch up.
const MAX_STEPS: usize = 256;

/// Runs the steps encoded in `data`.
pub fn admit(data: &[u8]) {
    let mut input = Input(data);
    let mut member = Member::new();
    for _ in 0..MAX_STEPS {
        let Some(kind) = input.byte() else { break };
        match kind {
            0..=23 => member.receive(input.message(i32::from(kind), &member.raw_node)),
            24..=31 => drop(member.raw_node.tick()),
            32 => drop(member.raw_node.campaign()),
            33..=40 => drop(member.raw_node.propose(vec![], input.take(3).to_vec())),
            _ => member.receive(input.message(MessageType::Append as i32, &member.raw_node)),
        }
        member.handle_ready();
    }
}

struct Member {
    raw_node: RawNode<MemStorage>,
    storage: MemStorage,
}

impl Member {
    fn new() -> Member {
        let storage = MemStorage::new_with_conf_state((vec![1, 2, 3], vec![4]));
        let config = Config {
            id: LOCAL_ID,
            election_tick: 10,
            heartbeat_tick: 1,
            check_quorum: true,
            pre_vote: true,
            ..Config::default()
        };
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut raw_node =
            RawNode::new(&config, storage.clone(), &logger).expect("a valid configuration");
        // raft-rs would choose a random timeout, which would make the result for an input nondeterministic.
        raw_node.raft.set_randomized_election_timeout(13);
        Member { raw_node, storage }
    }

    fn receive(&mut self, message: Message) {
        let raft = &self.raw_node.raft;
        let log = &raft.raft_log;
        let term_at = |index| {
            let term_at_index = index + 1 >= log.first_index() && index <= log.last_index();
            log.term(index).ok().filter(|_| term_at_index)
        };
        let view = View {
            id: MemberId(LOCAL_ID),
            term: raft.term,
            is_leader: raft.state == StateRole::Leader,
            committed: log.committed,
            last_index: log.last_index(),
            term_at: &term_at,
            is_removed: &|id| id == MemberId(REMOVED_ID),
            backlog: None,
        };
        let Ok(kind) = rules(&message, &view) else {
            return;
        };
        // A leader does not pass proposals and reads to `step`.
        if raft.state == StateRole::Leader
            && matches!(kind, MessageType::Propose | MessageType::ReadIndex)
        {
            return;
        }
        let message = eraftpb::Message::try_from(message).expect("an admitted kind");
        let _ = self.raw_node.step(message);
        self.raw_node.raft.set_randomized_election_timeout(13);
    }

    /// Handles every pending `Ready` immediately.
    fn handle_ready(&mut self) {
        while self.raw_node.has_ready() {
            let mut ready = self.raw_node.ready();
            let mut store = self.storage.wl();
            if !ready.snapshot().is_empty() {
                store
                    .apply_snapshot(ready.snapshot().clone())
                    .expect("raft asked for it");
            }
            store
                .append(ready.entries())
                .expect("raft's entries are contiguous");
            if let Some(state) = ready.hs() {
                store.set_hardstate(state.clone());
            }
            drop(store);
            let committed = ready.take_committed_entries();
            self.apply(committed);
            let mut light_ready = self.raw_node.advance(ready);
            if let Some(commit) = light_ready.commit_index() {
                self.storage.wl().mut_hard_state().set_commit(commit);
            }
            let committed = light_ready.take_committed_entries();
            self.apply(committed);
            self.raw_node.advance_apply();
            self.raw_node.raft.set_randomized_election_timeout(13);
        }
    }

    fn apply(&mut self, entries: Vec<eraftpb::Entry>) {
        for entry in entries {
            if entry.get_entry_type() != eraftpb::EntryType::EntryConfChange {
                continue;
            }
            let change = decode_conf_change(entry.data).expect("only such are admitted");
            let change = conf_change_to_raft(&change).expect("only such are admitted");
            // The state machine rejects the removal of the last member.
            if let Ok(state) = self.raw_node.apply_conf_change(&change) {
                self.storage.wl().set_conf_state(state);
            }
        }
    }
}

/// The unread part of the fuzz input.
struct Input<'a>(&'a [u8]);

impl Input<'_> {
    fn byte(&mut self) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        self.0 = rest;
        Some(*first)
    }

    fn take(&mut self, length: usize) -> &[u8] {
        let (taken, rest) = self.0.split_at(length.min(self.0.len()));
        self.0 = rest;
        taken
    }

    /// Returns a number that is usually near `center`, but sometimes 0, far beyond it, or `u64::MAX`.
    fn number_near(&mut self, center: u64) -> u64 {
        match self.byte().unwrap_or(8) {
            0 => 0,
            1 => u64::MAX,
            2 => center.saturating_add(1 << 61),
            distance => center
                .saturating_add(u64::from(distance % 16))
                .saturating_sub(8),
        }
    }

    fn message(&mut self, kind: i32, raw_node: &RawNode<MemStorage>) -> Message {
        let log = &raw_node.raft.raft_log;
        let id = |byte: Option<u8>| u64::from(byte.unwrap_or(2) % 11);
        let flags = self.byte().unwrap_or_default();
        let index = match flags % 3 {
            0 => self.number_near(log.last_index()),
            1 => self.number_near(log.committed),
            _ => self.number_near(log.first_index()),
        };
        let term_at_index = log.term(index).unwrap_or_default();
        let to = if flags & 0x40 == 0 {
            LOCAL_ID
        } else {
            id(self.byte())
        };
        let term = match MessageType::try_from(kind) {
            Ok(MessageType::Propose | MessageType::ReadIndex) if flags & 0x20 == 0 => 0,
            _ => self.number_near(raw_node.raft.term),
        };
        Message {
            msg_type: kind,
            to,
            from: id(self.byte()),
            term,
            log_term: if flags & 0x10 == 0 {
                term_at_index
            } else {
                self.number_near(term_at_index)
            },
            index,
            entries: self.entries(index, term.max(1)),
            commit: self.number_near(log.committed),
            snapshot: (kind == MessageType::Snapshot as i32)
                .then(|| self.snapshot(index, term))
                .map(Box::new),
            reject: flags & 0x08 != 0,
            reject_hint: self.number_near(log.last_index()),
            context: Bytes::copy_from_slice(self.take(usize::from(flags & 0x80 != 0) * 8)),
        }
    }

    fn entries(&mut self, index: u64, term: u64) -> Vec<Entry> {
        let count = self.byte().unwrap_or_default() % 4;
        (1..=u64::from(count))
            .map(|offset| {
                let flags = self.byte().unwrap_or_default();
                let is_conf_change = flags & 0x1c == 0x1c;
                let data = if is_conf_change {
                    Bytes::copy_from_slice(&[0x10, flags & 3, 0x18, flags >> 5])
                } else {
                    Bytes::copy_from_slice(self.take(usize::from(flags & 3)))
                };
                Entry {
                    entry_type: i32::from(is_conf_change),
                    term: if flags & 0x80 == 0 {
                        term
                    } else {
                        self.number_near(term)
                    },
                    index: index.wrapping_add(if flags & 0x60 == 0x60 {
                        offset + 1
                    } else {
                        offset
                    }),
                    data,
                }
            })
            .collect()
    }

    fn snapshot(&mut self, index: u64, term: u64) -> Snapshot {
        let flags = self.byte().unwrap_or_default();
        let voters = (1..=3).filter(|id| flags >> id & 1 == 0).collect();
        let outgoing = if flags & 0x10 == 0 { vec![] } else { vec![2] };
        let state = ConfState {
            voters,
            learners: if flags & 0x20 == 0 { vec![4] } else { vec![] },
            voters_outgoing: outgoing,
            auto_leave: flags & 0x40 != 0,
            ..ConfState::default()
        };
        let metadata = SnapshotMetadata {
            conf_state: Some(state),
            index,
            term: self.number_near(term),
        };
        Snapshot {
            data: Bytes::new(),
            metadata: (flags & 0x80 == 0).then_some(metadata),
        }
    }
}
