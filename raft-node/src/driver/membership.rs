//! The cluster configuration, and how committed membership changes (`ConfChange`) take effect.
//!
//! Once a two-member cluster has shrunk to one, the remaining member has nobody to ask what was committed. If it still
//! counted the removed member, it could never elect a leader again.
//!
//! Invariants:
//!
//! * A change takes effect, its proposer gets a result, and a removed member learns of it, only after the commit index
//!   that covers it is durable on this member.
//! * A member leaves a two-member cluster only after the other member has confirmed that commit, unless the other member
//!   runs etcd.
//!
//! That wait has no deadline, because nothing can be committed without the other member. If that member has completed the
//! removal and its confirmation is lost, it rejects all connections from this one, and the transport reports that.

use std::collections::VecDeque;

use raft::eraftpb::{Entry, EntryType, Snapshot};
use transport_core::raftpb::{ConfChange, ConfChangeType, ConfState, Message, MessageType};

use super::context::Context;
use crate::{
    admit::parse_conf_change,
    conf_change,
    messages::{ApplyTask, FileTask},
};

/// The applied configuration, and the progress of the latest change.
#[derive(Default)]
pub(super) struct Membership {
    /// The configuration at the state machine's index. While a snapshot is being installed, raft's own is newer.
    pub configuration: ConfState,
    /// The index and configuration of each received snapshot that is not installed yet.
    installing_snapshots: VecDeque<(u64, ConfState)>,
    /// The index of the latest change.
    index: u64,
    /// The number of the Ready that persists the latest change's commit index.
    commit_ready_number: u64,
    /// The most recently removed member, and the number of the Ready that persists that removal's commit index.
    removal: (u64, u64),
    /// Set while the state machine waits for the result.
    pending_change: Option<ConfChange>,
    /// The highest commit index that another voter knows.
    peer_commit_index: u64,
    /// Whether the voter that acknowledged entries last runs etcd, which never reports its commit index.
    peer_never_confirms: bool,
}

impl Membership {
    pub(super) fn new(configuration: &ConfState) -> Self {
        Membership {
            configuration: normalized(configuration),
            ..Self::default()
        }
    }

    pub(super) fn voters(&self) -> &[u64] {
        &self.configuration.voters
    }

    /// Remembers the configuration in a Ready's snapshot, if there is one, until the snapshot is installed.
    pub(super) fn observe_snapshot(&mut self, snapshot: &Snapshot) {
        if !snapshot.is_empty() {
            let metadata = snapshot.get_metadata();
            let configuration = metadata.get_conf_state().clone().into();
            self.installing_snapshots
                .push_back((metadata.index, configuration));
        }
    }

    pub(super) fn is_installing_snapshot(&self) -> bool {
        !self.installing_snapshots.is_empty()
    }

    /// Adopts the configurations of the snapshots up to `index`, which the state machine has installed.
    pub(super) fn on_applied(&mut self, cx: &mut Context, index: u64) {
        while let Some((snapshot_index, state)) = self
            .installing_snapshots
            .pop_front_if(|(snapshot_index, _)| *snapshot_index <= index)
        {
            self.configuration = normalized(&state);
            cx.metrics.snapshot_applying.set(0.0);
            // The installation needed the snapshot's database file until now.
            cx.effects.files.push(FileTask::Release(snapshot_index));
        }
    }

    /// Records configuration changes among the committed entries of the Ready `number`. Returns whether there is one;
    /// the commit index must then be synced.
    pub(super) fn on_committed(&mut self, number: u64, entries: &[Entry]) -> bool {
        let is_conf_change = |entry: &&Entry| entry.get_entry_type() == EntryType::EntryConfChange;
        for entry in entries.iter().filter(is_conf_change) {
            self.index = entry.index;
            self.commit_ready_number = number;
            if let Some(change) = parse_conf_change(&entry.data)
                && change.kind() == Some(ConfChangeType::RemoveNode)
            {
                self.removal = (change.node_id, number);
            }
        }
        self.commit_ready_number == number
    }

    /// Returns the member whose removal is committed, but is not yet durable as of the Ready `durable_ready_number`. It must not be
    /// notified yet.
    pub(super) fn unsynced_removal(&self, durable_ready_number: u64) -> Option<u64> {
        let (member, ready_number) = self.removal;
        (ready_number > durable_ready_number).then_some(member)
    }

    /// Whether a change waits for the disk or for another member.
    pub(super) fn is_waiting(&self) -> bool {
        self.pending_change.is_some()
    }

    /// Records the commit index in a received message. etcd members send none with their responses.
    pub(super) fn on_message(&mut self, kind: MessageType, message: &Message) {
        use MessageType as T;
        let carries_commit = matches!(
            kind,
            T::Append | T::Heartbeat | T::AppendResponse | T::HeartbeatResponse
        );
        if carries_commit && self.voters().contains(&message.from) {
            self.peer_commit_index = self.peer_commit_index.max(message.commit);
            // Without an index, the response only reports a newer term.
            if kind == T::AppendResponse && !message.reject && message.index > 0 {
                self.peer_never_confirms = message.commit == 0;
            }
        }
    }

    /// Records that a peer has rejected this member as removed. That confirms the removal, unless the peer is a learner.
    pub(super) fn on_removal_reported(&mut self) {
        if self.configuration.learners.is_empty() {
            self.peer_commit_index = u64::MAX;
        }
    }

    /// Returns whether the other voter in a two-member cluster has confirmed the latest change, or never sends
    /// confirmations.
    fn is_confirmed(&self) -> bool {
        self.peer_commit_index >= self.index || self.peer_never_confirms
    }

    /// Queues a committed change that the state machine has validated. The state machine waits for the result.
    pub(super) fn queue_validated(&mut self, change: ConfChange) {
        self.pending_change = Some(change);
    }

    /// Applies the queued change if it may take effect now. `durable_ready_number` is the number of the last durable Ready.
    pub(super) fn resume(&mut self, cx: &mut Context, durable_ready_number: u64) {
        let is_durable = durable_ready_number >= self.commit_ready_number;
        let Some(change) = self.pending_change.take_if(|_| is_durable) else {
            return;
        };
        if !self.leaves_sole_voter(cx, &change) || self.is_confirmed() {
            return self.apply_change(cx, &change);
        }
        self.pending_change = Some(change);
        // This member may have to lead again to tell the other one, but raft-rs does not campaign before all changes are
        // applied. The old configuration is safe: its only majority contains the remaining member.
        let log = &cx.raw_node.raft.raft_log;
        let index = log.committed.min(log.persisted);
        if !cx.is_leader() && index > log.applied {
            cx.raw_node.advance_apply_to(index);
        }
    }

    /// Returns whether the change removes this member and leaves only one voter.
    fn leaves_sole_voter(&self, cx: &Context, change: &ConfChange) -> bool {
        let voters = &self.configuration.voters;
        let removes_self =
            change.kind() == Some(ConfChangeType::RemoveNode) && change.node_id == cx.id().0;
        removes_self && voters.len() == 2 && voters.contains(&cx.id().0)
    }

    /// Applies a change to raft, and sends the new configuration to the state machine.
    fn apply_change(&mut self, cx: &mut Context, change: &ConfChange) {
        let next = conf_change::next_conf_state(&self.configuration, change);
        let has_pending_snapshot = cx.raw_node.raft.raft_log.unstable_snapshot().is_some();
        // After a snapshot was stepped, raft has the configuration of a later index already.
        if self.installing_snapshots.is_empty() && !has_pending_snapshot {
            match conf_change::apply(&mut cx.raw_node, change) {
                Ok(state) if state == next => {}
                Ok(state) => {
                    cx.fatal(format!(
                        "the configuration change for member {:x} resulted in {}; expected {}",
                        change.node_id,
                        state.summary(),
                        next.summary()
                    ));
                    return;
                }
                Err(error) => {
                    cx.fatal(error);
                    return;
                }
            }
            cx.raw_node.mut_store().set_conf_state(next.clone().into());
        }
        self.configuration = next.clone();
        cx.effects.apply.push(ApplyTask::ConfState(next));
    }
}

/// Returns the configuration in the form that applying a change produces, so that the two can be compared.
fn normalized(state: &ConfState) -> ConfState {
    conf_change::next_conf_state(state, &ConfChange::default())
}
