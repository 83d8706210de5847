//! Chooses the target of a leadership transfer.
//!
//! Invariant: a leader steps down on its own only in favour of a voter that has all committed entries and can be elected.

use std::cmp::Reverse;

use transport_core::MemberId;

use super::{catch_up::CatchUp, context::Context, flow::Flows, persistence::Persistence};

/// The leader's view of its possible successors.
pub(super) struct Successors<'a> {
    pub cx: &'a Context,
    pub flows: &'a Flows,
    pub voters: &'a [u64],
    /// The target of a transfer that has failed in this term.
    pub failed_target: Option<u64>,
}

impl Successors<'_> {
    /// Returns the responsive voter with the most up-to-date log, preferring the fastest in a tie. `eligible` filters the
    /// voters by ID and match index.
    pub(super) fn best(&self, eligible: impl Fn(u64, u64) -> bool) -> Option<u64> {
        let rank = |&(id, matched): &(u64, u64)| {
            let missing = self.cx.log().committed.saturating_sub(matched);
            let is_suspect = self.flows.is_quiet(self.cx, id) || self.failed_target == Some(id);
            (
                missing,
                is_suspect,
                Reverse(matched),
                self.flows.latency(id),
                id,
            )
        };
        let candidates = self
            .responsive()
            .filter(|(id, matched)| eligible(*id, *matched));
        candidates.min_by_key(rank).map(|(id, _)| id)
    }

    /// Chooses the successor of a leader that has a fault of its own.
    pub(super) fn for_unhealthy_leader(&self, persistence: &Persistence) -> Option<u64> {
        // The leader can vote only if it can write the vote to disk.
        let votes = self.responsive().count() + usize::from(persistence.oldest_sync().is_none());
        if votes < self.quorum() {
            return None;
        }
        self.best(|_, matched| matched >= self.cx.log().committed)
    }

    /// Chooses the successor of a leader that cannot commit. That leader has the longest log, so it rejects the vote.
    pub(super) fn for_blocked_leader(&self, catch_up: &CatchUp) -> Option<u64> {
        // A follower that is catching up would have to start over. One that is waiting for its disk does receive entries,
        // so another leader would not help it, and it could not store its vote.
        let can_vote = |id| !catch_up.contains(MemberId(id)) && !self.flows.is_syncing(id);
        let voters = self.responsive().filter(|(id, _)| can_vote(*id));
        let mut match_indexes: Vec<u64> = voters.map(|(_, matched)| matched).collect();
        match_indexes.sort_unstable();
        // Voters reject a candidate whose log is shorter than theirs. Choose the shortest log that can still win: etcd
        // members do not report a slow disk, but if that is what holds this one back, it cannot campaign either.
        let required_index = self
            .cx
            .log()
            .committed
            .max(*match_indexes.get(self.quorum() - 1)?);
        self.best(|id, matched| can_vote(id) && matched == required_index)
    }

    fn quorum(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    /// Returns the ID and match index of each other voter that has responded within an election timeout.
    fn responsive(&self) -> impl Iterator<Item = (u64, u64)> {
        let members = self.cx.progress().into_iter();
        members
            .map(|(id, matched)| (id.0, matched))
            .filter(|(id, _)| {
                *id != self.cx.id().0
                    && self.voters.contains(id)
                    && self.flows.silent_ticks(*id) <= self.cx.config.election_ticks
            })
    }
}
