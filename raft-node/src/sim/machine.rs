//! The state machine of the simulation. It records every entry and validates membership as etcd does; a crash loses
//! what is not flushed.

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use parking_lot::Mutex;
use transport_core::{
    MemberId,
    raftpb::{ConfChange, ConfChangeType, ConfState, Entry, Message, Snapshot, SnapshotMetadata},
};

use super::received_snapshots::{ReceivedSnapshots, State};
use crate::{ConfChangeVerdict, SnapshotError, StateMachine, Transport};

/// The part of a state machine that survives a crash, and the flags that the simulation sets.
#[derive(Clone, Default)]
pub(crate) struct MachineDisk {
    pub state: Arc<Mutex<State>>,
    pub durable: Arc<AtomicU64>,
    pub received: ReceivedSnapshots,
    /// Whether to flush after the next batch.
    pub should_flush: Arc<AtomicBool>,
    /// Whether to install snapshots without a body.
    pub accepts_any_snapshot: bool,
    /// Members removed so far.
    pub removed: Arc<Mutex<BTreeSet<u64>>>,
}

pub(crate) struct Machine {
    pub state: State,
    disk: MachineDisk,
    /// Index of a configuration change that is waiting for raft's resulting `ConfState`.
    pending_conf_change: Option<u64>,
}

impl Machine {
    /// Opens the state that survived the last crash.
    pub(crate) fn open(disk: MachineDisk) -> Self {
        let state = disk.state.lock().clone();
        disk.durable.store(state.applied.0, Ordering::SeqCst);
        *disk.removed.lock() = state.removed.clone();
        Machine {
            state,
            disk,
            pending_conf_change: None,
        }
    }

    fn flush(&mut self) {
        *self.disk.state.lock() = self.state.clone();
        self.disk
            .durable
            .store(self.state.applied.0, Ordering::SeqCst);
    }

    fn accepts(&mut self, change: &ConfChange) -> bool {
        let id = change.node_id;
        let State {
            voters,
            learners,
            removed,
            ..
        } = &mut self.state;
        if id == 0 || removed.contains(&id) {
            return false;
        }
        let is_promotion = &change.context[..] == b"promote";
        match change.kind() {
            Some(ConfChangeType::AddNode) if is_promotion => {
                learners.remove(&id) && voters.insert(id)
            }
            Some(ConfChangeType::AddNode) => !learners.contains(&id) && voters.insert(id),
            Some(ConfChangeType::AddLearnerNode) => {
                !voters.contains(&id) && learners.is_empty() && learners.insert(id)
            }
            Some(ConfChangeType::RemoveNode) => {
                let is_last_voter = voters.len() == 1 && voters.contains(&id);
                let was_removed = !is_last_voter && (voters.remove(&id) || learners.remove(&id));
                was_removed && removed.insert(id)
            }
            Some(ConfChangeType::UpdateNode) => voters.contains(&id),
            None => false,
        }
    }

    fn record(&mut self, entry: &Entry, id: u64) {
        assert_eq!(entry.index, self.state.applied.0 + 1, "applied in order");
        assert_eq!(self.pending_conf_change, None, "raft has answered");
        self.state.applied = (entry.index, entry.term);
        self.state.log.insert(entry.index, id);
    }
}

impl StateMachine for Machine {
    type Response = u64;
    type Image = State;

    fn applied(&self) -> (u64, u64) {
        self.state.applied
    }

    fn stored_conf_state(&self) -> Option<ConfState> {
        self.state.conf_state.clone()
    }

    fn durable(&self) -> Arc<AtomicU64> {
        self.disk.durable.clone()
    }

    fn apply(&mut self, entry: Entry) -> Option<(u64, u64)> {
        let id = entry
            .data
            .first_chunk()
            .map_or(0, |id| u64::from_be_bytes(*id));
        self.record(&entry, id);
        (id != 0).then_some((id, entry.index))
    }

    fn conf_change(&mut self, entry: &Entry, change: &ConfChange) -> ConfChangeVerdict<u64> {
        self.record(entry, change.id);
        self.pending_conf_change = Some(entry.index);
        let accepted = self.accepts(change);
        *self.disk.removed.lock() = self.state.removed.clone();
        ConfChangeVerdict {
            accepted,
            response: entry.index,
        }
    }

    fn set_conf_state(&mut self, index: u64, term: u64, conf_state: ConfState) {
        assert_eq!(self.pending_conf_change.take(), Some(index));
        assert_eq!(self.state.applied, (index, term));
        let expected = ConfState {
            voters: self.state.voters.iter().copied().collect(),
            learners: self.state.learners.iter().copied().collect(),
            ..ConfState::default()
        };
        assert_eq!(conf_state, expected, "raft and membership agree at {index}");
        self.state.conf_state = Some(conf_state);
    }

    fn publish(&mut self) {
        assert_eq!(
            self.pending_conf_change, None,
            "a batch ends after the answer of raft"
        );
        if self.disk.should_flush.swap(false, Ordering::SeqCst) {
            self.flush();
        }
    }

    fn image(&mut self) -> Result<(Snapshot, State), SnapshotError> {
        Ok((snapshot(&self.state), self.state.clone()))
    }

    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        let durable = self.disk.state.lock();
        let is_usable = durable.applied.0 > 0 && durable.conf_state.is_some();
        Ok(is_usable.then(|| snapshot(&durable)))
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        let body = if self.disk.accepts_any_snapshot {
            synthesize_body(&metadata)
        } else {
            let body = self.disk.received.take(metadata.index);
            body.ok_or_else(|| SnapshotError::new("installing", "the snapshot's data was deleted"))?
        };
        assert!(body.applied.0 > self.state.applied.0, "never back");
        assert_eq!(body.applied, (metadata.index, metadata.term));
        assert_eq!(body.conf_state, metadata.conf_state);
        self.state = body;
        *self.disk.removed.lock() = self.state.removed.clone();
        self.flush();
        Ok(())
    }
}

fn synthesize_body(metadata: &SnapshotMetadata) -> State {
    let conf_state = metadata.conf_state.clone().unwrap_or_default();
    State {
        applied: (metadata.index, metadata.term),
        voters: conf_state.voters.iter().copied().collect(),
        learners: conf_state.learners.iter().copied().collect(),
        conf_state: Some(conf_state),
        ..State::default()
    }
}

fn snapshot(state: &State) -> Snapshot {
    Snapshot {
        data: bytes::Bytes::new(),
        metadata: Some(SnapshotMetadata {
            conf_state: state.conf_state.clone(),
            index: state.applied.0,
            term: state.applied.1,
        }),
    }
}

/// A transport that keeps messages until the simulated network takes them.
#[derive(Default)]
pub(crate) struct Outbox {
    pub sent: Mutex<Vec<Message>>,
    pub snapshots: Mutex<Vec<(Message, State)>>,
    /// Members removed so far.
    pub removed: Arc<Mutex<BTreeSet<u64>>>,
}

impl Transport<State> for Outbox {
    fn send(&self, messages: Vec<Message>) {
        self.sent.lock().extend(messages);
    }

    fn send_snapshot(&self, message: Message, image: State) {
        self.snapshots.lock().push((message, image));
    }

    fn is_removed(&self, id: MemberId) -> bool {
        self.removed.lock().contains(&id.0)
    }
}
