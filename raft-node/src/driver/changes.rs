//! Membership changes (`ConfChange`), between their commit and raft's answer to the state machine.
//!
//! Once a cluster of two has shrunk to one, the remaining member can ask no other what was committed. If it still counted
//! the removed one, it would never elect a leader again.
//!
//! Invariants: a change takes effect, its proposer gets a result, and a removed member hears of it, only after its commit
//! is durable here. A member leaves a cluster of two only after the other one has confirmed that commit, unless that
//! is one of Go's.
//!
//! That wait has no deadline, because nothing can be committed without the other member. If that member has completed the
//! removal and its confirmation is lost, it refuses all connections of this one, and the transport reports that.

use raft::eraftpb::{Entry, EntryType};
use transport_core::raftpb::{ConfChange, ConfChangeType, Message, MessageType};

use super::Driver;
use crate::{admit::parse_conf_change, conf_change, exchange::ApplyTask};

/// The newest configuration change.
#[derive(Default)]
pub(super) struct Changes {
    /// Its index.
    index: u64,
    /// The Ready that writes its commit.
    committed_in: u64,
    /// The member of the newest removal, and the Ready that writes its commit.
    removal: (u64, u64),
    /// Set while the state machine waits for the answer.
    waiting: Option<ConfChange>,
    /// The highest commit index that another voter knows.
    known: u64,
    /// Whether the voter that acknowledged entries last is one of Go's, which never tell their commit index.
    never_confirms: bool,
}

impl Changes {
    /// Notices configuration changes among the committed entries of the Ready `number`. Returns whether there is one;
    /// the commit index must then be synced.
    pub(super) fn committed(&mut self, number: u64, entries: &[Entry]) -> bool {
        let is_change = |entry: &&Entry| entry.get_entry_type() == EntryType::EntryConfChange;
        for entry in entries.iter().filter(is_change) {
            (self.index, self.committed_in) = (entry.index, number);
            if let Some(change) = parse_conf_change(&entry.data)
                && change.kind() == Some(ConfChangeType::RemoveNode)
            {
                self.removal = (change.node_id, number);
            }
        }
        self.committed_in == number
    }

    /// The member whose removal is committed, but not durable with the Ready `durable`. It must not hear of that yet.
    pub(super) fn unsynced_removal(&self, durable: u64) -> Option<u64> {
        let (member, committed_in) = self.removal;
        (committed_in > durable).then_some(member)
    }

    /// Whether a change waits for the disk or for another member.
    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Notices the commit index in a received message. Go's members send none with their responses.
    pub(super) fn received(&mut self, kind: MessageType, message: &Message, voters: &[u64]) {
        use MessageType as T;
        let tells = matches!(
            kind,
            T::Append | T::Heartbeat | T::AppendResponse | T::HeartbeatResponse
        );
        if tells && voters.contains(&message.from) {
            self.known = self.known.max(message.commit);
            // Without an index, the response only tells of a newer term.
            if kind == T::AppendResponse && !message.reject && message.index > 0 {
                self.never_confirms = message.commit == 0;
            }
        }
    }

    /// Whether the other voter of two has nothing more to confirm.
    fn is_confirmed(&self) -> bool {
        self.known >= self.index || self.never_confirms
    }
}

impl Driver {
    /// The state machine has validated a committed change, and waits for raft's configuration.
    pub(super) fn conf_change(&mut self, change: ConfChange) {
        self.changes.waiting = Some(change);
    }

    /// Applies the change that waits, if it may take effect now.
    pub(super) fn continue_change(&mut self) {
        let durable = self.durable() >= self.changes.committed_in;
        let Some(change) = self.changes.waiting.take_if(|_| durable) else {
            return;
        };
        if !self.leaves_one_behind(&change) || self.changes.is_confirmed() {
            return self.configure(&change);
        }
        self.changes.waiting = Some(change);
        // This member may have to lead again to tell the other one, but raft-rs does not campaign before all changes are
        // applied. The old configuration is safe: its only majority contains the remaining member.
        let log = &self.raw.raft.raft_log;
        let index = log.committed.min(log.persisted);
        if !self.is_leader() && index > log.applied {
            self.raw.advance_apply_to(index);
        }
    }

    /// Whether this member leaves, and only one voter remains.
    fn leaves_one_behind(&self, change: &ConfChange) -> bool {
        let voters = &self.configuration.voters;
        let leaves =
            change.kind() == Some(ConfChangeType::RemoveNode) && change.node_id == self.id.0;
        leaves && voters.len() == 2 && voters.contains(&self.id.0)
    }

    /// Applies a change to raft, and answers the state machine.
    pub(super) fn configure(&mut self, change: &ConfChange) {
        let next = conf_change::next_conf_state(&self.configuration, change);
        let pending = self.raw.raft.raft_log.unstable_snapshot().is_some();
        // After a snapshot was stepped, raft has the configuration of a later index already.
        if self.installing.is_empty() && !pending {
            match conf_change::apply(&mut self.raw, change) {
                Ok(state) if state == next => {}
                Ok(state) => {
                    self.fatal(format!(
                        "{change:?} changed raft's configuration to {state:?}, expected {next:?}"
                    ));
                    return;
                }
                Err(error) => {
                    self.fatal(error);
                    return;
                }
            }
            self.raw.mut_store().set_conf_state(next.clone().into());
        }
        self.configuration = next.clone();
        self.effects.apply.push(ApplyTask::ConfState(next));
    }
}
