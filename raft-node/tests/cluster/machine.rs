//! The state machine for these tests. Its disk survives a restart.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use raft_node::{ConfChangeVerdict, SnapshotError, StateMachine};
use testkit::raftpb;
use transport_core::raftpb::{ConfChange, ConfChangeType, ConfState, Entry, Snapshot};

use super::harness::lock;

/// The state becomes durable after this many entries.
const FLUSH_ENTRIES: u64 = 10;

/// The replicated state: requests in order, and the members.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct State {
    pub applied: (u64, u64),
    pub conf_state: Option<ConfState>,
    pub requests: Vec<u64>,
    pub voters: BTreeSet<u64>,
    pub learners: BTreeSet<u64>,
    pub removed: BTreeSet<u64>,
}

/// The part of a state machine that survives its process.
#[derive(Clone, Default)]
pub(crate) struct MachineDisk {
    pub state: Arc<Mutex<State>>,
    pub durable: Arc<AtomicU64>,
    pub bodies: Arc<Mutex<BTreeMap<u64, State>>>,
    pub install_count: Arc<AtomicU64>,
    /// Makes the state machine panic when it applies the next entry.
    pub should_panic: Arc<AtomicBool>,
    pub is_leader: Arc<AtomicBool>,
    /// The thread that dropped the last state machine.
    pub dropped_on: Arc<Mutex<Option<String>>>,
}

/// Records requests; the response is the index of the entry.
pub(crate) struct Machine {
    state: State,
    disk: MachineDisk,
    /// The state that readers see, as of the last published batch.
    published: Arc<Mutex<State>>,
}

impl Drop for Machine {
    fn drop(&mut self) {
        *lock(&self.disk.dropped_on) = std::thread::current().name().map(String::from);
    }
}

impl Machine {
    pub(crate) fn open(disk: MachineDisk, published: Arc<Mutex<State>>) -> Self {
        let state = lock(&disk.state).clone();
        *lock(&published) = state.clone();
        Machine {
            state,
            disk,
            published,
        }
    }

    fn snapshot(state: &State) -> Snapshot {
        let (index, term) = state.applied;
        raftpb::snapshot(index, term, state.conf_state.clone(), "data")
    }

    fn flush(&mut self) {
        *lock(&self.disk.state) = self.state.clone();
        self.disk
            .durable
            .store(self.state.applied.0, Ordering::SeqCst);
    }

    fn accepts(&mut self, change: &ConfChange) -> bool {
        let id = change.node_id;
        let state = &mut self.state;
        if state.removed.contains(&id) {
            return false;
        }
        match change.kind() {
            Some(ConfChangeType::AddNode) if &change.context[..] == b"promote" => {
                state.learners.remove(&id) && state.voters.insert(id)
            }
            Some(ConfChangeType::AddNode) => state.voters.insert(id),
            Some(ConfChangeType::AddLearnerNode) => state.learners.insert(id),
            Some(ConfChangeType::RemoveNode) if state.voters.iter().eq([&id]) => false,
            Some(ConfChangeType::RemoveNode) => {
                (state.voters.remove(&id) | state.learners.remove(&id)) && state.removed.insert(id)
            }
            _ => true,
        }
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
        assert_eq!(entry.index, self.state.applied.0 + 1, "in order, once");
        assert!(
            !self.disk.should_panic.load(Ordering::SeqCst),
            "asked to panic"
        );
        self.state.applied = (entry.index, entry.term);
        let id = entry.data.get(..8)?;
        let id = u64::from_be_bytes(id.try_into().expect("eight bytes"));
        self.state.requests.push(id);
        Some((id, entry.index))
    }

    fn conf_change(&mut self, entry: &Entry, change: &ConfChange) -> ConfChangeVerdict<u64> {
        assert_eq!(entry.index, self.state.applied.0 + 1, "in order, once");
        self.state.applied = (entry.index, entry.term);
        let accepted = self.accepts(change);
        ConfChangeVerdict {
            accepted,
            response: if accepted { entry.index } else { 0 },
        }
    }

    fn set_conf_state(&mut self, index: u64, _term: u64, conf_state: ConfState) {
        assert_eq!(index, self.state.applied.0);
        let voters: Vec<u64> = self.state.voters.iter().copied().collect();
        assert_eq!(conf_state.voters, voters);
        self.state.conf_state = Some(conf_state);
    }

    fn publish(&mut self) {
        let mut published = lock(&self.published);
        let published_len = published.requests.len();
        let new_requests = self.state.requests[published_len..].to_vec();
        published.requests.extend(new_requests);
        published.applied = self.state.applied;
        published.conf_state.clone_from(&self.state.conf_state);
        published.voters.clone_from(&self.state.voters);
        published.learners.clone_from(&self.state.learners);
        published.removed.clone_from(&self.state.removed);
        drop(published);
        if self.state.applied.0 >= self.disk.durable.load(Ordering::SeqCst) + FLUSH_ENTRIES {
            self.flush();
        }
    }

    fn image(&mut self) -> Result<(Snapshot, State), SnapshotError> {
        Ok((Machine::snapshot(&self.state), self.state.clone()))
    }

    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        Ok(Some(Machine::snapshot(&lock(&self.disk.state))))
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let metadata = snapshot.metadata.clone().unwrap_or_default();
        let body = lock(&self.disk.bodies).get(&metadata.index).cloned();
        let body = body.ok_or_else(|| SnapshotError::new("installing a snapshot", "no body"))?;
        assert_eq!(body.applied, (metadata.index, metadata.term));
        self.state = body;
        lock(&self.published).requests.clear();
        self.flush();
        self.publish();
        self.disk.install_count.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    fn leadership(&mut self, is_leader: bool, _term: u64) {
        self.disk.is_leader.store(is_leader, Ordering::SeqCst);
    }
}
