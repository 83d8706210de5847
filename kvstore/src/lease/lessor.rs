//! Lease expiry. The lessor keeps a timer for each lease on the leader and decides when leases expire (etcd:
//! server/lease/lessor.go).
//!
//! The caller reports applied entries and the current time to the [`Lessor`], which returns the leases to revoke and
//! the lease checkpoints to propose. The lessor has no clock or thread of its own, and only keeps timers while this
//! member is the leader.
//!
//! Invariant: while this member is the leader, every lease has exactly one timer.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use super::LeaseTimes;
use crate::pb::etcdserverpb::LeaseCheckpoint;

/// Interval between checks for expired leases. etcd checks every 500 ms; a shorter interval makes each burst of
/// revocations smaller.
pub const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of revocations per second (etcd: `defaultLeaseRevokeRate`).
const MAX_REVOKES_PER_SECOND: usize = 1000;

/// Maximum number of leases that [`Lessor::take_expired`] returns per call. Call it once per [`SCAN_INTERVAL`].
pub const EXPIRED_MAX: usize = MAX_REVOKES_PER_SECOND / 10;

/// Maximum number of leases scheduled to expire per second after a leader change. The rest of the revocation rate is
/// reserved for leases that expire normally.
const SPREAD_PER_SECOND: u32 = 750;

/// Delay before an unconfirmed revocation is retried (etcd: `defaultExpiredleaseRetryInterval`).
const REVOKE_RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Maximum number of checkpoints per entry (etcd: `maxLeaseCheckpointBatchSize`).
const MAX_CHECKPOINTS: usize = 1000;

/// Interval between checkpoints of a lease (etcd: `defaultLeaseCheckpointInterval`).
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// A duration that stands for "never expires". It is still short enough to be added to any `Instant`.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// Tracks lease expiry on the leader.
#[derive(Debug)]
pub struct Lessor {
    /// Extra time that every lease is given when this member becomes leader, because no lease could be renewed during
    /// the election.
    extension: Duration,
    /// Whether checkpoints are proposed.
    checkpoints_enabled: bool,
    /// The term in which this member is the leader, or `None` if it is not.
    term: Option<u64>,
    /// Until when the previous leader may acknowledge renewals, if this term began with [`Lessor::promote_early`].
    overlap_end: Option<Instant>,
    timers: HashMap<i64, Timer>,
    /// When each lease is due to be revoked, or its revocation retried.
    revocations: BTreeSet<(Instant, i64)>,
    /// When to checkpoint each lease.
    due_checkpoints: BTreeSet<(Instant, i64)>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    granted_s: i64,
    /// Whether a remaining TTL for this lease has been checkpointed in the raft log.
    is_checkpointed: bool,
    expiry: Instant,
    /// The lease's entry in `revocations`.
    revoke_at: Instant,
    /// The lease's entry in `due_checkpoints`.
    checkpoint_at: Option<Instant>,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for `ttl_s` from now.
    Renewed {
        /// The granted TTL in seconds.
        ttl_s: i64,
    },
    /// The lease was not renewed because it has a checkpoint, which would make the next leader expire it too early.
    /// Apply a checkpoint of 0 to clear it, and then retry the renewal.
    Checkpointed,
    /// The lease has expired and will be revoked. It cannot be renewed any more.
    Ended,
    /// The lease does not exist in the applied state.
    Unknown,
    /// This member is not the leader, or has not applied all earlier entries yet.
    NotPrimary,
}

impl Lessor {
    /// Creates a lessor with no timers. Every lease is extended by `election_timeout` when this member becomes leader.
    pub fn new(election_timeout: Duration, checkpoints_enabled: bool) -> Lessor {
        Lessor {
            extension: election_timeout,
            checkpoints_enabled,
            term: None,
            overlap_end: None,
            timers: HashMap::new(),
            revocations: BTreeSet::new(),
            due_checkpoints: BTreeSet::new(),
        }
    }

    /// Returns the term in which this member is the leader and tracks all leases, or `None` if it does not track them.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// Starts a timer for every lease, using its remaining TTL. Call this once this member is the leader in `term` and
    /// has applied all entries from earlier terms.
    pub fn promote(
        &mut self,
        now: Instant,
        term: u64,
        leases: impl IntoIterator<Item = (i64, LeaseTimes)>,
    ) {
        self.demote();
        self.term = Some(term);
        let mut expiries: Vec<_> = leases
            .into_iter()
            .map(|(id, times)| {
                (
                    deadline_after(now + self.extension, times.remaining_s()),
                    id,
                    times,
                )
            })
            .collect();
        if expiries.len() >= MAX_REVOKES_PER_SECOND {
            expiries.sort_unstable_by_key(|(expiry, id, _)| (*expiry, *id));
            spread_expiries(expiries.iter_mut().map(|(expiry, ..)| expiry));
        }
        for (expiry, id, times) in expiries {
            self.start(now, id, times, expiry);
        }
    }

    /// Like [`promote`](Self::promote), after an election that did not wait for the election timeout. The previous
    /// leader may keep acknowledging renewals for two election timeouts, so every lease is extended by that much, and a
    /// renewal does not take the extension away.
    pub fn promote_early(
        &mut self,
        now: Instant,
        term: u64,
        leases: impl IntoIterator<Item = (i64, LeaseTimes)>,
    ) {
        self.promote(now + self.extension, term, leases);
        self.overlap_end = Some(now + 2 * self.extension);
    }

    /// Discards all timers. Call this when the member is no longer the leader.
    pub fn demote(&mut self) {
        *self = Lessor::new(self.extension, self.checkpoints_enabled);
    }

    /// Starts the timer for a newly granted lease, if this member is the leader.
    pub fn granted(&mut self, now: Instant, id: i64, ttl_s: i64) {
        if self.term.is_none() {
            return;
        }
        let times = LeaseTimes {
            granted_s: ttl_s,
            checkpointed_s: 0,
        };
        self.start(now, id, times, deadline_after(now, ttl_s));
    }

    /// Removes the timer of a revoked lease.
    pub fn revoked(&mut self, id: i64) {
        if let Some(timer) = self.timers.remove(&id) {
            self.unschedule(id, &timer);
        }
    }

    /// Records that a lease checkpoint was applied. The lease's expiry time does not change.
    pub fn checkpointed(&mut self, now: Instant, id: i64, remaining_s: i64) {
        if let Some(timer) = self.timers.get(&id).copied() {
            let timer = Timer {
                is_checkpointed: remaining_s > 0,
                ..timer
            };
            self.unschedule(id, &timer);
            self.schedule(now, id, timer);
        }
    }

    /// Renews a lease for its granted TTL. As in etcd, this discards the delay that a new leader adds to spread out
    /// expiries.
    pub fn renew(&mut self, now: Instant, id: i64) -> Renewal {
        if self.term.is_none() {
            return Renewal::NotPrimary;
        }
        let Some(timer) = self.timers.get(&id).copied() else {
            return Renewal::Unknown;
        };
        if timer.expiry <= now {
            return Renewal::Ended;
        }
        if timer.is_checkpointed {
            return Renewal::Checkpointed;
        }
        self.unschedule(id, &timer);
        let mut expiry = deadline_after(now, timer.granted_s);
        if let Some(overlap_end) = self.overlap_end {
            // Keep the time that the previous leader may still promise, but not the delay that `spread_expiries` added.
            let promised_expiry = timer
                .expiry
                .min(deadline_after(overlap_end, timer.granted_s));
            expiry = expiry.max(promised_expiry);
        }
        let renewed = Timer {
            expiry,
            revoke_at: expiry,
            ..timer
        };
        self.schedule(now, id, renewed);
        Renewal::Renewed {
            ttl_s: timer.granted_s,
        }
    }

    /// Returns the time until a lease expires, or zero if it already has. Returns `None` if this member is not the
    /// leader or the lease is unknown.
    pub fn remaining(&self, now: Instant, id: i64) -> Option<Duration> {
        let timer = self.timers.get(&id)?;
        Some(timer.expiry.saturating_duration_since(now))
    }

    /// Returns the expiry time of every lease, in arbitrary order.
    pub fn expiries(&self) -> Vec<(Instant, i64)> {
        self.timers
            .iter()
            .map(|(id, timer)| (timer.expiry, *id))
            .collect()
    }

    /// Returns whether any lease has a timer.
    pub fn has_timers(&self) -> bool {
        !self.timers.is_empty()
    }

    /// Returns whether there are leases to revoke or checkpoints to propose.
    pub fn is_due(&self, now: Instant) -> bool {
        let next_entries = [self.revocations.first(), self.due_checkpoints.first()];
        next_entries
            .into_iter()
            .flatten()
            .any(|(due_at, _)| *due_at <= now)
    }

    /// Returns up to [`EXPIRED_MAX`] leases to revoke now, earliest expiry first. A lease that has not been revoked
    /// after the retry interval is returned again.
    pub fn take_expired(&mut self, now: Instant) -> Vec<i64> {
        let expired = due_entries(&self.revocations, now, EXPIRED_MAX);
        for (due_at, id) in &expired {
            self.revocations.remove(&(*due_at, *id));
            let retry_at = now + REVOKE_RETRY_INTERVAL;
            self.revocations.insert((retry_at, *id));
            if let Some(timer) = self.timers.get_mut(id) {
                timer.revoke_at = retry_at;
            }
        }
        expired.into_iter().map(|(_, id)| id).collect()
    }

    /// Returns the checkpoints that are due, to be proposed in a single raft entry. Each of these leases is due again
    /// after the checkpoint interval.
    pub fn take_checkpoints(&mut self, now: Instant) -> Vec<LeaseCheckpoint> {
        let mut checkpoints = Vec::new();
        for (due_at, id) in due_entries(&self.due_checkpoints, now, MAX_CHECKPOINTS) {
            self.due_checkpoints.remove(&(due_at, id));
            let Some(timer) = self.timers.get_mut(&id) else {
                continue;
            };
            timer.checkpoint_at = None;
            let remaining = timer.expiry.saturating_duration_since(now);
            if remaining.is_zero() {
                continue;
            }
            let next_checkpoint_at = now + CHECKPOINT_INTERVAL;
            timer.checkpoint_at = Some(next_checkpoint_at);
            timer.is_checkpointed = true;
            self.due_checkpoints.insert((next_checkpoint_at, id));
            checkpoints.push(LeaseCheckpoint {
                id,
                remaining_ttl: remaining.as_secs_f64().ceil() as i64,
            });
        }
        checkpoints
    }

    fn start(&mut self, now: Instant, id: i64, times: LeaseTimes, expiry: Instant) {
        let timer = Timer {
            granted_s: times.granted_s,
            is_checkpointed: times.checkpointed_s > 0,
            expiry,
            revoke_at: expiry,
            checkpoint_at: None,
        };
        self.schedule(now, id, timer);
    }

    /// Schedules a lease's revocation and, if it needs one, its next checkpoint. The checkpointed TTL lags the actual
    /// remaining time by at most one checkpoint interval.
    fn schedule(&mut self, now: Instant, id: i64, mut timer: Timer) {
        let is_long = timer.expiry.saturating_duration_since(now) > CHECKPOINT_INTERVAL;
        timer.checkpoint_at =
            (self.checkpoints_enabled && is_long).then(|| now + CHECKPOINT_INTERVAL);
        if let Some(due_at) = timer.checkpoint_at {
            self.due_checkpoints.insert((due_at, id));
        }
        self.revocations.insert((timer.revoke_at, id));
        self.timers.insert(id, timer);
    }

    fn unschedule(&mut self, id: i64, timer: &Timer) {
        self.revocations.remove(&(timer.revoke_at, id));
        if let Some(due_at) = timer.checkpoint_at {
            self.due_checkpoints.remove(&(due_at, id));
        }
    }
}

/// Returns up to `max` due entries from the front of a queue.
fn due_entries(queue: &BTreeSet<(Instant, i64)>, now: Instant, max: usize) -> Vec<(Instant, i64)> {
    let due = queue.iter().take_while(|(due_at, _)| *due_at <= now);
    due.take(max).copied().collect()
}

fn deadline_after(now: Instant, seconds: i64) -> Instant {
    let duration = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    now.checked_add(duration).unwrap_or_else(|| now + FOREVER)
}

/// Postpones expiry times, given in ascending order, so that at most [`SPREAD_PER_SECOND`] fall within any one second.
fn spread_expiries<'a>(expiries: impl Iterator<Item = &'a mut Instant>) {
    let spacing = Duration::from_secs(1) / SPREAD_PER_SECOND;
    let mut earliest = None;
    for expiry in expiries {
        let postponed = earliest.map_or(*expiry, |earliest| (*expiry).max(earliest));
        *expiry = postponed;
        earliest = Some(postponed + spacing);
    }
}

#[cfg(test)]
mod tests;
