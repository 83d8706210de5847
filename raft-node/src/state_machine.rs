//! The state machine trait, which the application implements and the apply thread drives.

use std::sync::{Arc, atomic::AtomicU64};

use transport_core::raftpb::{ConfChange, ConfState, Entry, Snapshot};

use crate::{Corruption, SnapshotError};

/// The application state that a [`Node`](crate::Node) replicates.
///
/// Only [`apply`](StateMachine::apply) and [`conf_change`](StateMachine::conf_change) are required. With the default
/// implementations of the other methods, the state lives in memory: every restart replays the entire log, the log is
/// never compacted, and snapshots are rejected.
///
/// To add snapshots to an in-memory state machine, implement
/// [`is_saved_by_snapshots`](StateMachine::is_saved_by_snapshots), `applied`, `stored_conf_state`, `set_conf_state` and
/// the three snapshot methods: `image`, `durable_snapshot` and `install`.
///
/// A state machine that keeps its data on disk must implement all of `applied`, `stored_conf_state`, `set_conf_state`
/// and `durable`. Log compaction additionally requires the three snapshot methods.
///
/// # Order of calls
///
/// Methods are never called concurrently. Each entry is applied once, in index order, and entries up to `applied()` are
/// not reapplied after a restart. Each batch of entries ends with a call to [`publish`](StateMachine::publish).
///
/// ```
/// use raft_node::{ConfChange, ConfChangeVerdict, Entry, StateMachine};
///
/// /// Stores the last value. Each entry starts with its request ID.
/// struct Register(Vec<u8>);
///
/// impl StateMachine for Register {
///     type Response = Vec<u8>;
///     type Image = ();
///
///     fn apply(&mut self, entry: Entry) -> Option<(u64, Vec<u8>)> {
///         let (id, value) = entry.data.split_first_chunk()?;
///         Some((u64::from_be_bytes(*id), std::mem::replace(&mut self.0, value.to_vec())))
///     }
///
///     fn conf_change(&mut self, _: &Entry, _: &ConfChange) -> ConfChangeVerdict<Vec<u8>> {
///         ConfChangeVerdict { accepted: true, response: Vec::new() }
///     }
/// }
/// ```
pub trait StateMachine: Send + 'static {
    /// The result of a proposal.
    type Response: Send + 'static;
    /// A consistent view of the state, from which a snapshot is sent. Use `()` if snapshots are not supported.
    type Image: Send + 'static;

    /// Applies a normal entry. Returns the request ID that was passed to [`Node::propose`](crate::Node::propose) and
    /// the result for the proposer, or `None` if the entry carries no request. Note that every new leader appends an
    /// empty entry.
    fn apply(&mut self, entry: Entry) -> Option<(u64, Self::Response)>;

    /// Applies a configuration change to the membership and returns whether it is accepted. The implementation must
    /// reject a change that removes the last voter. Raft keeps that voter even if the change is accepted.
    ///
    /// The next call is [`set_conf_state`](StateMachine::set_conf_state) with raft's new configuration. The entry must
    /// not become durable before that call.
    ///
    /// If there is no [stored configuration](StateMachine::stored_conf_state), the changes up to `applied()` are
    /// replayed after a restart. A replayed change must get the same verdict as before and must not modify the state,
    /// and `set_conf_state` is not called for it.
    fn conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
    ) -> ConfChangeVerdict<Self::Response>;

    /// Completes a batch by making the applied entries visible to readers. Proposers receive their results afterwards.
    /// The default implementation does nothing.
    fn publish(&mut self) {}

    /// Called when leadership changes. `is_leader` is true once this member is the leader in `term` and has applied all
    /// entries from earlier terms. The default implementation does nothing.
    fn leadership(&mut self, is_leader: bool, term: u64) {
        let _ = (is_leader, term);
    }

    /// Called before [`leadership`](Self::leadership) if this member may have won `term` without waiting for an election
    /// timeout, because of [`Node::report_connection_refused`](crate::Node::report_connection_refused). The previous leader may still be
    /// running, and takes up to two election timeouts to step down. This matters only if a leader makes promises based
    /// on time, such as leases. The default implementation does nothing.
    fn elected_early(&mut self, term: u64) {
        let _ = term;
    }

    /// Returns the index and term of the last applied entry. The default, (0, 0), suits an in-memory state machine.
    fn applied(&self) -> (u64, u64) {
        (0, 0)
    }

    /// Returns the configuration stored with the last applied entry, which is the last one passed to
    /// [`set_conf_state`](StateMachine::set_conf_state) or installed from a snapshot. Defaults to `None`.
    fn stored_conf_state(&self) -> Option<ConfState> {
        None
    }

    /// Stores the raft configuration that results from the entry at `index`, atomically with that entry. This is also
    /// called for rejected changes. The default implementation does nothing.
    fn set_conf_state(&mut self, index: u64, term: u64, conf_state: ConfState) {
        let _ = (index, term, conf_state);
    }

    /// Returns the index up to which the state survives a crash, which defaults to 0. Other threads read this value,
    /// and it may increase between calls. The log is never compacted past this index.
    fn durable(&self) -> Arc<AtomicU64> {
        Arc::default()
    }

    /// Returns whether the state is persisted only by [`durable_snapshot`](StateMachine::durable_snapshot), which
    /// either includes the state in the snapshot or writes it to disk. If so, [`durable`](StateMachine::durable) is not
    /// used, and the newest snapshot is passed to [`install`](StateMachine::install) at startup. Defaults to false.
    fn is_saved_by_snapshots(&self) -> bool {
        false
    }

    /// Returns whether [`durable_snapshot`](StateMachine::durable_snapshot) covers all applied entries and starts making
    /// them durable. If so, it is called as soon as a snapshot is due, without waiting for
    /// [`durable`](StateMachine::durable) to advance. Defaults to false.
    fn persists_on_snapshot(&self) -> bool {
        false
    }

    /// Takes a snapshot of all applied entries to send to another member. Returns the snapshot for the raft message and
    /// the image that the transport sends with it, which must be at the same index. The default implementation returns
    /// an error.
    fn image(&mut self) -> Result<(Snapshot, Self::Image), SnapshotError> {
        Err(SnapshotError::unsupported("creating a snapshot to send"))
    }

    /// Returns the approximate size of an [`image`](StateMachine::image) in bytes, if it is known. Defaults to `None`.
    fn image_bytes(&self) -> Option<u64> {
        None
    }

    /// Returns whether a follower that is catching up may apply another `bytes` of entries now. If not, it asks again
    /// shortly, so this must not stay false unless background work is making progress.
    fn admit_late_entries(&mut self, bytes: usize) -> bool {
        let _ = bytes;
        true
    }

    /// Takes a snapshot for the `.snap` file, of either the applied state or the durable state. Returns `None` if
    /// nothing is durable yet; the default implementation always does. The file is written once
    /// [`durable`](StateMachine::durable) has reached the snapshot's index.
    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        Ok(None)
    }

    /// Replaces the entire state with a received snapshot, whose body has already arrived. The new state must be
    /// durable on return, unless the snapshot message itself contains the state. An error is fatal to the node. The
    /// default implementation always returns an error.
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let _ = snapshot;
        Err(SnapshotError::unsupported("installing a snapshot"))
    }

    /// Returns the corruption that made [`install`](StateMachine::install) fail. Only called after a failure. Defaults
    /// to `None`.
    fn install_damage(&self) -> Option<Corruption> {
        None
    }
}

/// A state machine's decision on a configuration change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfChangeVerdict<R> {
    /// Whether raft should apply the change. A rejected change is applied with node ID 0, which has no effect.
    pub accepted: bool,
    /// The result for the proposer, whether or not the change is accepted.
    pub response: R,
}
