//! The replicated state machine: implemented by the user of this crate, driven by the apply thread.

use std::sync::{Arc, atomic::AtomicU64};

use transport_core::raftpb::{ConfChange, ConfState, Entry, Snapshot};

use crate::{Damage, SnapshotError};

/// What a [`Node`](crate::Node) replicates.
///
/// Only [`apply`](StateMachine::apply) and [`conf_change`](StateMachine::conf_change) are required. With the
/// defaults for the rest, the state lives in memory: each start applies the whole log again, the log is never
/// compacted, and snapshots are refused.
///
/// A state in memory gets snapshots with [`is_saved_by_snapshots`](StateMachine::is_saved_by_snapshots), `applied`,
/// `stored_conf_state`, `set_conf_state` and the three snapshot methods below.
///
/// A state machine that keeps its data on disk implements `applied`, `stored_conf_state`, `set_conf_state` and
/// `durable` together. To compact the log it also needs the snapshot methods: `image`, `durable_snapshot` and
/// `install`.
///
/// # Order of calls
///
/// Calls never overlap. Entries come in order of index, each one once; entries up to `applied()` are not
/// applied again after a restart. Each batch of entries ends with [`publish`](StateMachine::publish).
///
/// ```
/// use raft_node::{ConfChange, ConfChangeVerdict, Entry, StateMachine};
///
/// /// Keeps the last value. Each entry begins with its request id.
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
    /// A consistent view of the state, from which a snapshot is sent; `()` without snapshots.
    type Image: Send + 'static;

    /// Applies a normal entry. Returns the request id given to [`Node::propose`](crate::Node::propose) and the result
    /// for the proposer; `None` if the entry carries no request. A new leader appends an entry without data.
    fn apply(&mut self, entry: Entry) -> Option<(u64, Self::Response)>;

    /// Applies a configuration change to the membership and returns whether it is accepted. The removal of the last
    /// voter must be refused; raft keeps that voter in any case.
    ///
    /// The next call is [`set_conf_state`](StateMachine::set_conf_state) with raft's new configuration. The entry must
    /// not become durable before that call.
    ///
    /// Without a [stored configuration](StateMachine::stored_conf_state), a restart passes changes up to `applied()`
    /// once more. The answer must then be the same as before, the state must not change, and `set_conf_state` is not
    /// called.
    fn conf_change(
        &mut self,
        entry: &Entry,
        change: &ConfChange,
    ) -> ConfChangeVerdict<Self::Response>;

    /// Ends a batch: makes the applied entries visible to readers. Proposers get their results afterwards. By
    /// default, does nothing.
    fn publish(&mut self) {}

    /// Is never called: the apply thread applies all entries.
    #[deprecated(note = "raft's thread applies no entry; remove this method")]
    fn applies_quickly(&self, entry: &Entry) -> bool {
        let _ = entry;
        false
    }

    /// Leadership changed. `is_leader` is true once this member leads in `term` and has applied all entries of earlier
    /// terms. By default, does nothing.
    fn leadership(&mut self, is_leader: bool, term: u64) {
        let _ = (is_leader, term);
    }

    /// Index and term of the last entry in the state; by default (0, 0), for a state in memory.
    fn applied(&self) -> (u64, u64) {
        (0, 0)
    }

    /// The configuration stored with the last applied entry: the last one given to
    /// [`set_conf_state`](StateMachine::set_conf_state) or installed with a snapshot. By default `None`.
    fn stored_conf_state(&self) -> Option<ConfState> {
        None
    }

    /// Stores raft's configuration after the entry at `index`, together with that entry. Called for refused changes,
    /// too. By default, does nothing.
    fn set_conf_state(&mut self, index: u64, term: u64, conf_state: ConfState) {
        let _ = (index, term, conf_state);
    }

    /// The index up to which the state survives a crash; by default 0. Other threads read it, and it may rise between
    /// calls. The log is compacted only up to this index.
    fn durable(&self) -> Arc<AtomicU64> {
        Arc::default()
    }

    /// Whether [`durable_snapshot`](StateMachine::durable_snapshot) alone saves the state: the snapshot contains it, or the
    /// call has put it on a disk. [`durable`](StateMachine::durable) is then not used, and a start gives the newest
    /// snapshot to [`install`](StateMachine::install). By default false.
    fn is_saved_by_snapshots(&self) -> bool {
        false
    }

    /// A snapshot of all applied entries for another member: the message part, and the image that the transport sends
    /// with it. Both must be at the same index. By default, an error.
    fn image(&mut self) -> Result<(Snapshot, Self::Image), SnapshotError> {
        Err(SnapshotError::unsupported("taking an image"))
    }

    /// The snapshot for the `.snap` file, of the applied or of the durable state; `None` while nothing is durable, which
    /// is the default. The file is written once [`durable`](StateMachine::durable) has reached its index.
    fn durable_snapshot(&mut self) -> Result<Option<Snapshot>, SnapshotError> {
        Ok(None)
    }

    /// Replaces the whole state with a received snapshot. Its body arrived before this call. The new state must be
    /// durable on return, unless the snapshot contains it. By default, an error, which ends the node.
    fn install(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let _ = snapshot;
        Err(SnapshotError::unsupported("installing a snapshot"))
    }

    /// Is called after [`install`](StateMachine::install) has failed: the damage that was the cause. By default `None`.
    fn install_damage(&self) -> Option<Damage> {
        None
    }
}

/// The answer of a state machine to a configuration change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConfChangeVerdict<R> {
    /// Whether raft applies the change. Raft applies a refused one as a change of node 0, which has no effect.
    pub accepted: bool,
    /// The result for the proposer, in both cases.
    pub response: R,
}
