//! Leader transfer (Raft thesis, §3.10) by a leader that is [behind](crate::Health::Behind).
//!
//! The followers commit without it, but it applies nothing: its clients wait, and leases do not end. It is behind only if
//! the others are faster, so a cluster in which all disks hang keeps its leader. A leader whose log must not grow any more
//! hands over too, because nothing is committed while it leads. So does a damaged one, which cannot send a snapshot.
//!
//! Invariants: the successor has stored all that is committed. A member that would hand over does not take over.

use std::time::Duration;

use raft::StateRole;
use transport_core::MemberId;

use super::Driver;
use crate::{Health, Trouble};

/// Pause after the first transfer, in election timeouts. Each further transfer soon after doubles it.
const PAUSE_TIMEOUTS: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Election timeouts without a leader after which a damaged member campaigns. The others begin within two.
const DAMAGED_TIMEOUTS: usize = 3;

/// Spaces transfers that do not help. Each one stops all proposals for a moment.
#[derive(Default)]
pub(super) struct HandOvers {
    last: Option<Duration>,
    pause: Duration,
    /// The term and the target of the last transfer. If this member still leads in that term, it has failed.
    tried: (u64, u64),
    /// Ticks since a leader was heard.
    leaderless_ticks: usize,
}

impl HandOvers {
    /// Whether a transfer may begin now. If so, it counts as begun.
    fn begin(&mut self, now: Duration, election_timeout: Duration) -> bool {
        self.pause = match self.last.map(|last| now - last) {
            Some(since) if since < self.pause => return false,
            Some(since) if since < self.pause * 2 => (self.pause * 2).min(PAUSE_MAX),
            _ => election_timeout * PAUSE_TIMEOUTS,
        };
        self.last = Some(now);
        true
    }
}

impl Driver {
    /// Why this member is no good leader: it is behind or damaged, or takes no entries.
    pub(super) fn holds_up(&self) -> Option<Trouble> {
        let health = self.monitor.health();
        let is_unfit =
            |trouble: &Trouble| *trouble == Trouble::Damaged || self.snapshot_is_overdue();
        health.behind().or(health.trouble().filter(is_unfit))
    }

    /// Whether this member leaves the next election to the others for now. Call it once per tick.
    pub(super) fn stands_back(&mut self) -> bool {
        let (raft, timeout) = (&self.raw.raft, self.config.election_ticks);
        let leaderless = &mut self.hand_overs.leaderless_ticks;
        // raft's own count begins again with each vote request of a higher term.
        *leaderless = match raft.leader_id != raft::INVALID_ID && raft.election_elapsed < timeout {
            true => raft.election_elapsed,
            false => leaderless.saturating_add(1),
        };
        self.monitor.health() == Health::Unwell(Trouble::Damaged)
            && raft.state == StateRole::Follower
            && *leaderless < DAMAGED_TIMEOUTS * timeout
    }

    /// Transfers leadership if this member leads, and holds up the cluster.
    pub(super) fn hand_over(&mut self, now: Duration) {
        let Some(trouble) = self.holds_up() else {
            return;
        };
        if self.is_leader()
            && self.raw.raft.lead_transferee.is_none()
            && let Some(successor) = self.successor()
            && self.hand_overs.begin(now, self.config.election_timeout())
        {
            tracing::warn!(
                local_member_id = %self.id,
                transferee = %MemberId(successor),
                reason = %trouble,
                "this member holds up the cluster; transferring leadership"
            );
            self.hand_overs.tried = (self.raw.raft.term, successor);
            self.announce_commit();
            self.raw.transfer_leader(successor);
        }
    }

    /// Of the active voters with all committed entries, the one that stores entries fastest, if it can win an election.
    fn successor(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        let voters = &self.configuration.voters;
        let active = || {
            let others = raft.prs().iter().filter(|(id, _)| **id != raft.id);
            others.filter(|(id, progress)| progress.recent_active && voters.contains(id))
        };
        // A vote counts only when it is on the disk.
        let own_vote = usize::from(self.jobs.oldest_sync().is_none());
        let can_elect = active().count() + own_vote > voters.len() / 2;
        let complete = active().filter(|(_, progress)| progress.matched >= raft.raft_log.committed);
        let rank = |id: &u64| {
            let has_failed = self.hand_overs.tried == (raft.term, *id);
            (has_failed, self.flows.latency(*id), *id)
        };
        complete
            .map(|(id, _)| *id)
            .min_by_key(rank)
            .filter(|_| can_elect)
    }
}
