//! The lessor decides when leases expire, by the timers that the leader keeps (etcd: server/lease/lessor.go).
//!
//! The caller reports applied entries and the time to the [`Lessor`]. In return it says which leases to revoke and
//! which lease checkpoints to propose. It has no clock and no thread. It has timers only while this member leads.
//!
//! Invariant: while this member leads, every lease has exactly one timer.

use std::{
    collections::{BTreeSet, HashMap},
    time::{Duration, Instant},
};

use super::LeaseTimes;
use crate::pb::etcdserverpb::LeaseCheckpoint;

/// Time between two checks for expired leases. etcd checks every 500 ms; a shorter interval proposes fewer revocations
/// at once.
pub const SCAN_INTERVAL: Duration = Duration::from_millis(100);

/// Most revocations per second (etcd: `defaultLeaseRevokeRate`).
const REVOKED_PER_SECOND: usize = 1000;

/// Most leases that one call of [`Lessor::take_expired`] returns. Call it once per [`SCAN_INTERVAL`].
pub const EXPIRED_MAX: usize = REVOKED_PER_SECOND / 10;

/// Most leases that may expire per second after a change of leader. The rest of the revocation rate is for leases that
/// expire in the normal course.
const SPREAD_PER_SECOND: u32 = 750;

/// Delay before an unconfirmed revocation is repeated (etcd: `defaultExpiredleaseRetryInterval`).
const REVOKE_RETRY: Duration = Duration::from_secs(3);

/// Most checkpoints per entry (etcd: `maxLeaseCheckpointBatchSize`).
const CHECKPOINTS_MAX: usize = 1000;

/// Interval between two checkpoints of a lease (etcd: `defaultLeaseCheckpointInterval`).
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(300);

/// Longer than any lease, but short enough to be added to any `Instant`.
const FOREVER: Duration = Duration::from_secs(100 * 365 * 86_400);

/// The timers of the leases, on the leader.
#[derive(Debug)]
pub struct Lessor {
    /// Added to every lease when this member becomes leader, because no lease could be renewed during the election.
    extension: Duration,
    /// Whether checkpoints are proposed.
    checkpoints: bool,
    /// The term in which this member leads; `None` if it does not lead.
    term: Option<u64>,
    timers: HashMap<i64, Timer>,
    /// When to revoke each lease, or to repeat the revocation.
    revocations: BTreeSet<(Instant, i64)>,
    /// When to checkpoint each lease.
    due_checkpoints: BTreeSet<(Instant, i64)>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    granted_s: i64,
    /// Whether the log holds a remaining TTL for this lease.
    is_checkpointed: bool,
    expiry: Instant,
    /// The lease's entry in `revocations`.
    revocation: Instant,
    /// The lease's entry in `due_checkpoints`.
    checkpoint: Option<Instant>,
}

/// The result of a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for `ttl_s` from now.
    Renewed {
        /// The granted TTL in seconds.
        ttl_s: i64,
    },
    /// Apply a checkpoint of 0 first, then repeat the renewal. Otherwise the next leader would expire the lease too
    /// early.
    Checkpointed,
    /// The lease has expired and will be revoked. It cannot be renewed any more.
    Ended,
    /// The lease is not in the applied state.
    Unknown,
    /// This member is not the leader, or has not applied all earlier entries yet.
    NotPrimary,
}

impl Lessor {
    /// A lessor without timers. `election_timeout` is added to every lease when this member becomes leader.
    pub fn new(election_timeout: Duration, checkpoints: bool) -> Lessor {
        Lessor {
            extension: election_timeout,
            checkpoints,
            term: None,
            timers: HashMap::new(),
            revocations: BTreeSet::new(),
            due_checkpoints: BTreeSet::new(),
        }
    }

    /// The term in which this member leads and has timers for all leases.
    pub fn term(&self) -> Option<u64> {
        self.term
    }

    /// This member leads in `term` and has applied all entries of earlier terms. Starts every lease with its remaining
    /// TTL.
    pub fn promote(
        &mut self,
        now: Instant,
        term: u64,
        leases: impl IntoIterator<Item = (i64, LeaseTimes)>,
    ) {
        self.demote();
        self.term = Some(term);
        let mut ending: Vec<_> = leases
            .into_iter()
            .map(|(id, times)| (after(now + self.extension, times.remaining_s()), id, times))
            .collect();
        if ending.len() >= REVOKED_PER_SECOND {
            ending.sort_unstable_by_key(|(expiry, id, _)| (*expiry, *id));
            spread(ending.iter_mut().map(|(expiry, ..)| expiry));
        }
        for (expiry, id, times) in ending {
            self.start(now, id, times, expiry);
        }
    }

    /// This member is no longer the leader.
    pub fn demote(&mut self) {
        *self = Lessor::new(self.extension, self.checkpoints);
    }

    /// A lease was granted.
    pub fn granted(&mut self, now: Instant, id: i64, ttl_s: i64) {
        if self.term.is_none() {
            return;
        }
        let times = LeaseTimes {
            granted_s: ttl_s,
            checkpointed_s: 0,
        };
        self.start(now, id, times, after(now, ttl_s));
    }

    /// A lease was revoked.
    pub fn revoked(&mut self, id: i64) {
        if let Some(timer) = self.timers.remove(&id) {
            self.unschedule(id, &timer);
        }
    }

    /// A checkpoint of a lease was applied. Its timer does not change.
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

    /// Renews a lease for its granted TTL.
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
        let expiry = after(now, timer.granted_s);
        let renewed = Timer {
            expiry,
            revocation: expiry,
            ..timer
        };
        self.schedule(now, id, renewed);
        Renewal::Renewed {
            ttl_s: timer.granted_s,
        }
    }

    /// The remaining time of a lease; zero if it has expired. `None` if this member does not lead or the lease is
    /// unknown.
    pub fn remaining(&self, now: Instant, id: i64) -> Option<Duration> {
        let timer = self.timers.get(&id)?;
        Some(timer.expiry.saturating_duration_since(now))
    }

    /// The expiry of every lease, in any order.
    pub fn expiries(&self) -> Vec<(Instant, i64)> {
        self.timers
            .iter()
            .map(|(id, timer)| (timer.expiry, *id))
            .collect()
    }

    /// Whether any lease has a timer.
    pub fn has_timers(&self) -> bool {
        !self.timers.is_empty()
    }

    /// Whether there are leases to revoke or checkpoints to propose.
    pub fn is_due(&self, now: Instant) -> bool {
        let first = [self.revocations.first(), self.due_checkpoints.first()];
        first.into_iter().flatten().any(|(at, _)| *at <= now)
    }

    /// The leases to revoke now, at most [`EXPIRED_MAX`], the longest expired first. Each is returned again after a
    /// while if it was not revoked.
    pub fn take_expired(&mut self, now: Instant) -> Vec<i64> {
        let expired = due(&self.revocations, now, EXPIRED_MAX);
        for (at, id) in &expired {
            self.revocations.remove(&(*at, *id));
            let again = now + REVOKE_RETRY;
            self.revocations.insert((again, *id));
            if let Some(timer) = self.timers.get_mut(id) {
                timer.revocation = again;
            }
        }
        expired.into_iter().map(|(_, id)| id).collect()
    }

    /// The checkpoints to propose now, in one entry. Each is returned again after a while.
    pub fn take_checkpoints(&mut self, now: Instant) -> Vec<LeaseCheckpoint> {
        let mut checkpoints = Vec::new();
        for (at, id) in due(&self.due_checkpoints, now, CHECKPOINTS_MAX) {
            self.due_checkpoints.remove(&(at, id));
            let Some(timer) = self.timers.get_mut(&id) else {
                continue;
            };
            timer.checkpoint = None;
            let remaining = timer.expiry.saturating_duration_since(now);
            if remaining.is_zero() {
                continue;
            }
            let again = now + CHECKPOINT_INTERVAL;
            timer.checkpoint = Some(again);
            timer.is_checkpointed = true;
            self.due_checkpoints.insert((again, id));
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
            revocation: expiry,
            checkpoint: None,
        };
        self.schedule(now, id, timer);
    }

    /// Adds a timer to both queues. The log is at most one interval behind the real remaining time.
    fn schedule(&mut self, now: Instant, id: i64, mut timer: Timer) {
        let is_long = timer.expiry.saturating_duration_since(now) > CHECKPOINT_INTERVAL;
        timer.checkpoint = (self.checkpoints && is_long).then(|| now + CHECKPOINT_INTERVAL);
        if let Some(at) = timer.checkpoint {
            self.due_checkpoints.insert((at, id));
        }
        self.revocations.insert((timer.revocation, id));
        self.timers.insert(id, timer);
    }

    fn unschedule(&mut self, id: i64, timer: &Timer) {
        self.revocations.remove(&(timer.revocation, id));
        if let Some(at) = timer.checkpoint {
            self.due_checkpoints.remove(&(at, id));
        }
    }
}

/// The first entries of a queue that are due, at most `max`.
fn due(queue: &BTreeSet<(Instant, i64)>, now: Instant, max: usize) -> Vec<(Instant, i64)> {
    let due = queue.iter().take_while(|(at, _)| *at <= now);
    due.take(max).copied().collect()
}

fn after(now: Instant, seconds: i64) -> Instant {
    let time = Duration::from_secs(u64::try_from(seconds).unwrap_or(0));
    now.checked_add(time).unwrap_or_else(|| now + FOREVER)
}

/// Delays ascending expiries so that at most [`SPREAD_PER_SECOND`] fall into one second.
fn spread<'a>(ends: impl Iterator<Item = &'a mut Instant>) {
    let distance = Duration::from_secs(1) / SPREAD_PER_SECOND;
    let mut earliest = None;
    for end in ends {
        let moved = earliest.map_or(*end, |earliest| (*end).max(earliest));
        *end = moved;
        earliest = Some(moved + distance);
    }
}

#[cfg(test)]
mod tests;
