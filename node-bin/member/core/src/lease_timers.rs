//! Lease timers: kvstore's lessor with a clock, shared by the apply thread and the requests that renew leases.

mod sent_changes;

use std::time::{Duration, Instant};

use kvstore::{
    LeaseChange,
    lease::{LeaseTimes, Lessor, Renewal, SCAN_INTERVAL},
    pb::etcdserverpb::LeaseCheckpoint,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use self::sent_changes::SentChanges;

/// The timers of all leases.
///
/// The apply thread reports lease changes in log order. The lock is only held for a few lookups, except in
/// [`promote`](LeaseTimers::promote), which starts every timer.
pub struct LeaseTimers {
    state: Mutex<State>,
    /// The term in which this member is the leader. Receivers are also notified when the first lease timer is started.
    term: watch::Sender<Option<u64>>,
    pub(crate) sent_changes: SentChanges,
}

struct State {
    lessor: Lessor,
    /// When this member was last confirmed as the leader.
    confirmed_at: Option<Instant>,
    clock: QuorumClock,
    /// The last term that this member won in an early election.
    early_term: Option<u64>,
}

/// The clock for lease expiry. It pauses while the leader has no contact with a quorum or is itself suspended, because
/// clients cannot renew their leases then.
///
/// Invariant: it never runs backwards or faster than real time.
struct QuorumClock {
    /// How long the clock keeps running after contact with a quorum.
    grace: Duration,
    /// The real time at which the clock pauses unless there is further contact with a quorum.
    runs_until: Instant,
    /// The total time for which the clock was paused, up to the last contact with a quorum.
    paused_for: Duration,
}

impl QuorumClock {
    fn new(now: Instant, grace: Duration) -> Self {
        QuorumClock {
            grace,
            runs_until: now + grace,
            paused_for: Duration::ZERO,
        }
    }

    /// Converts the real time `now` to lease time.
    fn lease_time(&self, now: Instant) -> Instant {
        now.min(self.runs_until) - self.paused_for
    }

    /// Records contact with a quorum at the real time `now`.
    fn record_contact(&mut self, now: Instant) {
        self.paused_for += now.saturating_duration_since(self.runs_until);
        self.runs_until = now + self.grace;
    }
}

impl State {
    /// Returns the lessor and the current lease time.
    fn lessor_and_time(&mut self) -> (&mut Lessor, Instant) {
        (&mut self.lessor, self.clock.lease_time(Instant::now()))
    }
}

impl LeaseTimers {
    /// Creates the timers of a follower. A new leader extends each lease by `election_timeout`.
    pub fn new(election_timeout: Duration, checkpoints: bool) -> LeaseTimers {
        LeaseTimers {
            state: Mutex::new(State {
                lessor: Lessor::new(election_timeout, checkpoints),
                confirmed_at: None,
                early_term: None,
                clock: QuorumClock::new(Instant::now(), election_timeout / 2 + SCAN_INTERVAL),
            }),
            term: watch::Sender::new(None),
            sent_changes: SentChanges::default(),
        }
    }

    /// Applies a lease change from the log.
    pub fn applied(&self, change: &LeaseChange) {
        let mut state = self.state.lock();
        let had_timers = state.lessor.has_timers();
        if !had_timers {
            // The leader does not confirm its leadership while there are no leases, so the clock may be paused. A
            // quorum has just committed this entry, which counts as contact.
            state.clock.record_contact(Instant::now());
        }
        let (lessor, now) = state.lessor_and_time();
        match change {
            LeaseChange::Granted { id, ttl_s } => lessor.granted(now, *id, *ttl_s),
            LeaseChange::Revoked(id) => lessor.revoked(*id),
            LeaseChange::Checkpointed(checkpoints) => {
                for LeaseCheckpoint { id, remaining_ttl } in checkpoints {
                    lessor.checkpointed(now, *id, *remaining_ttl);
                }
            }
        }
        let is_first = !had_timers && lessor.has_timers();
        // Release the lock first, because `wait_until_running` takes the two locks in the opposite order.
        drop(state);
        if is_first {
            self.term.send_modify(|_| {});
        }
    }

    /// Makes the promotion in `term` allow for renewals by a previous leader that is still running.
    pub fn elected_early(&self, term: u64) {
        self.state.lock().early_term = Some(term);
    }

    /// Starts all timers. Call this once the member is the leader in `term` and has applied all earlier entries.
    pub fn promote(&self, term: u64, leases: impl IntoIterator<Item = (i64, LeaseTimes)>) {
        let mut state = self.state.lock();
        state.confirmed_at = None;
        state.clock.record_contact(Instant::now());
        let is_early = state.early_term == Some(term);
        let (lessor, now) = state.lessor_and_time();
        if is_early {
            lessor.promote_early(now, term, leases);
        } else {
            lessor.promote(now, term, leases);
        }
        drop(state);
        self.term.send_replace(Some(term));
    }

    /// Stops all timers after this member has lost leadership.
    pub fn demote(&self) {
        self.term.send_replace(None);
        self.state.lock().lessor.demote();
    }

    /// The term in which this member is the leader and knows about every lease, or `None` on a follower.
    pub fn term(&self) -> Option<u64> {
        *self.term.borrow()
    }

    /// Waits until [`term`](LeaseTimers::term) is set.
    pub async fn promoted(&self) {
        // Cannot fail: `self` holds the sender.
        let _ = self.term.subscribe().wait_for(Option::is_some).await;
    }

    /// Records that this member was the leader of `term` at `confirmed_at`.
    pub(super) fn confirm(&self, term: u64, confirmed_at: Instant) {
        let mut state = self.state.lock();
        if state.lessor.term() == Some(term) {
            state.confirmed_at = state.confirmed_at.max(Some(confirmed_at));
            state.clock.record_contact(Instant::now());
        }
    }

    /// Whether leadership in the current term was confirmed less than `max_age` ago.
    pub(super) fn is_confirmed(&self, max_age: Duration) -> bool {
        let confirmed_at = self.state.lock().confirmed_at;
        confirmed_at.is_some_and(|confirmed_at| confirmed_at.elapsed() < max_age)
    }

    /// Waits until this member is the leader and at least one lease exists.
    pub(super) async fn wait_until_running(&self) {
        let has_timers =
            |term: &Option<u64>| term.is_some() && self.state.lock().lessor.has_timers();
        // Cannot fail: `self` holds the sender.
        let _ = self.term.subscribe().wait_for(has_timers).await;
    }

    /// Runs `f` with the lessor and the current lease time.
    fn with_lessor<T>(&self, f: impl FnOnce(&mut Lessor, Instant) -> T) -> T {
        let mut state = self.state.lock();
        let (lessor, now) = state.lessor_and_time();
        f(lessor, now)
    }

    pub(super) fn renew(&self, id: i64) -> Renewal {
        self.with_lessor(|lessor, now| lessor.renew(now, id))
    }

    /// Returns a lease's remaining TTL, or `None` if this member is not the leader or the lease is unknown.
    pub(super) fn remaining(&self, id: i64) -> Option<Duration> {
        self.with_lessor(|lessor, now| lessor.remaining(now, id))
    }

    /// Returns the IDs of all leases in order of expiry, or `None` if this member is not the leader.
    pub fn by_expiry(&self) -> Option<Vec<i64>> {
        let state = self.state.lock();
        state.lessor.term()?;
        let mut expiries = state.lessor.expiries();
        drop(state);
        expiries.sort_unstable();
        Some(expiries.into_iter().map(|(_, id)| id).collect())
    }

    pub(super) fn is_due(&self) -> bool {
        self.with_lessor(|lessor, now| lessor.is_due(now))
    }

    pub(super) fn take_expired(&self) -> Vec<i64> {
        self.with_lessor(Lessor::take_expired)
    }

    pub(super) fn take_checkpoints(&self) -> Vec<LeaseCheckpoint> {
        self.with_lessor(Lessor::take_checkpoints)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_without_a_quorum_does_not_count_toward_lease_expiry() {
        let start = Instant::now();
        let real = |ms| start + Duration::from_millis(ms);
        let mut clock = QuorumClock::new(start, Duration::from_millis(600));
        clock.record_contact(real(500));
        assert_eq!(clock.lease_time(real(1000)), real(1000));
        assert_eq!(clock.lease_time(real(9000)), real(1100));
        clock.record_contact(real(9000));
        assert_eq!(clock.lease_time(real(9000)), real(1100));
        assert_eq!(clock.lease_time(real(9200)), real(1300));
    }
}
