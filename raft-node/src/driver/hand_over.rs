//! A leader that is [behind](crate::Health::Behind) transfers leadership.
//!
//! The followers commit without it, but it applies nothing: its clients wait, and leases do not end. It is behind only if
//! the others are faster, so a cluster in which all disks hang keeps its leader. A leader whose log must not grow any more
//! hands over too, because nothing is committed while it leads.

use std::time::Duration;

use transport_core::MemberId;

use super::Driver;

/// Pause after the first transfer, in election timeouts. Each further transfer soon after doubles it.
const PAUSE_TIMEOUTS: u32 = 2;
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// Spaces transfers that do not help. Each one stops all proposals for a moment.
#[derive(Default)]
pub(super) struct HandOvers {
    last: Option<Duration>,
    pause: Duration,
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
    /// Transfers leadership if this member leads, and is behind or takes no entries.
    pub(super) fn hand_over(&mut self, now: Duration) {
        let health = self.monitor.health();
        let refuses = health.trouble().filter(|_| self.snapshot_is_overdue());
        let Some(trouble) = health.behind().or(refuses) else {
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
            self.announce_commit_now();
            self.raw.transfer_leader(successor);
        }
    }

    /// The active voter with the longest log, if it can win an election.
    fn successor(&self) -> Option<u64> {
        let raft = &self.raw.raft;
        let voters = &self.configuration.voters;
        let active = raft.prs().iter().filter(|(id, progress)| {
            **id != raft.id && progress.recent_active && voters.contains(id)
        });
        let active: Vec<_> = active
            .map(|(id, progress)| (progress.matched, *id))
            .collect();
        // A vote counts only when it is on the disk.
        let own_vote = usize::from(self.jobs.oldest_sync().is_none());
        let can_elect = active.len() + own_vote > voters.len() / 2;
        let (_, successor) = active.into_iter().max().filter(|_| can_elect)?;
        Some(successor)
    }
}
