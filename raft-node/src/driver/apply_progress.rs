//! Passes committed entries and leadership changes to the state machine, and tracks how far it has got.
//!
//! Invariant: the state machine learns that this member leads only after it has received every entry of earlier terms.

use std::mem;

use raft::{StateRole, eraftpb};
use transport_core::MemberId;

use super::{context::Context, leader_commit::LeaderCommit, logger};
use crate::{Leadership, log::entry_bytes, messages::ApplyTask};

/// The driver's view of the apply loop.
#[derive(Default)]
pub(super) struct ApplyProgress {
    index: u64,
    pending_bytes: usize,
    leadership: Leadership,
    /// Whether the state machine has yet to be told that this member leads.
    is_announcement_pending: bool,
}

impl ApplyProgress {
    pub(super) fn new(index: u64) -> Self {
        ApplyProgress {
            index,
            ..Self::default()
        }
    }

    /// Returns the last index that the state machine has published. While a snapshot is being installed, raft's applied
    /// index is higher.
    pub(super) fn index(&self) -> u64 {
        self.index
    }

    /// Returns the size of the committed entries that are not applied yet.
    pub(super) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Passes committed entries to the apply loop.
    pub(super) fn submit(
        &mut self,
        cx: &mut Context,
        committed: Vec<eraftpb::Entry>,
        leader_commit: &LeaderCommit,
    ) {
        let Some(last) = committed.last() else {
            return;
        };
        let is_current_term = last.term == self.leadership.term;
        let is_catching_up = leader_commit.is_catch_up_entry(last.index);
        let bytes = committed.iter().map(entry_bytes).sum();
        self.pending_bytes += bytes;
        let entries = cx.convert(committed);
        cx.effects.apply.push(ApplyTask::Entries {
            entries,
            bytes,
            is_catching_up,
        });
        if is_current_term && mem::take(&mut self.is_announcement_pending) {
            self.announce(cx, true);
        }
    }

    /// Records that the entries up to `index` are applied. Returns whether the index has advanced.
    pub(super) fn advance(&mut self, cx: &mut Context, index: u64, bytes: usize) -> bool {
        self.pending_bytes = self.pending_bytes.saturating_sub(bytes);
        let log = cx.log();
        if index > log.committed.min(log.persisted) {
            cx.fatal(format!(
                "the state machine reports index {index} as applied, but only {} is committed and {} durable",
                log.committed, log.persisted
            ));
            return false;
        }
        if index > log.applied {
            cx.raw_node.advance_apply_to(index);
        }
        let has_advanced = index > self.index;
        self.index = self.index.max(index);
        has_advanced
    }

    /// Publishes a change of leader, term or role. Returns whether there was one.
    pub(super) fn observe_leadership(
        &mut self,
        cx: &mut Context,
        leader: Option<MemberId>,
    ) -> bool {
        let raft = &cx.raw_node.raft;
        let is_self = raft.state == StateRole::Leader;
        let current = Leadership {
            leader,
            term: raft.term,
            is_self,
        };
        let before = mem::replace(&mut self.leadership, current);
        if before == current {
            return false;
        }
        if current.leader.is_some() && current.leader != before.leader {
            cx.metrics.leader_changes.increment(1);
        }
        let to_gauge = |is_set| if is_set { 1.0 } else { 0.0 };
        cx.metrics
            .has_leader
            .set(to_gauge(current.leader.is_some()));
        cx.metrics.is_leader.set(to_gauge(is_self));
        logger::log_leadership(cx.id(), raft.state, before, current);
        cx.effects.leadership = Some(current);
        let was_announced = before.is_self && !self.is_announcement_pending;
        self.is_announcement_pending = is_self;
        if was_announced {
            self.announce(cx, false);
        }
        true
    }

    fn announce(&self, cx: &mut Context, is_leader: bool) {
        let term = self.leadership.term;
        cx.effects
            .apply
            .push(ApplyTask::Leadership { is_leader, term });
    }
}
