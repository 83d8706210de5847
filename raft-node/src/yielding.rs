//! Yielding the CPU before an iteration, so that batches grow under load.
//!
//! With many clients, a thread that starts its iteration immediately finds only a few entries to process. Yet each
//! iteration costs packets, wake-ups and an fsync on every member. Yielding first lets clients and sockets on the same
//! core add more entries to the batch. Linearizable reads count as entries here, because each batch of reads also costs
//! packets.
//!
//! Invariant: a thread yields only while many entries are in flight, and suspends yielding once its yields take longer
//! than [`MAX_MEAN`] on average.

use std::{
    thread,
    time::{Duration, Instant},
};

/// Maximum average duration of a yield. Longer yields indicate that the CPU is going to unrelated CPU-bound threads,
/// which use their full time slices of 1.5 to 3 ms without adding any entries to the batch.
const MAX_MEAN: Duration = Duration::from_micros(1500);
/// Approximate number of samples in the moving average.
const MEAN_WINDOW: u32 = 64;
/// Initial time for which yielding is suspended. It doubles if yields are slow again soon afterwards.
const MIN_BACKOFF: Duration = Duration::from_millis(250);
const MAX_BACKOFF: Duration = Duration::from_secs(16);

/// Decides whether a thread should yield now.
pub(crate) struct YieldPolicy {
    entries_min: usize,
    mean: Duration,
    suspended_until: Option<Instant>,
    backoff: Duration,
}

impl YieldPolicy {
    /// Creates a policy that yields only when at least `entries_min` entries are in flight.
    pub(crate) fn new(entries_min: usize) -> Self {
        YieldPolicy {
            entries_min,
            mean: Duration::ZERO,
            suspended_until: None,
            backoff: MIN_BACKOFF,
        }
    }

    /// Yields if that is worthwhile with this many entries in flight. Returns whether it yielded.
    pub(crate) fn yield_if_useful(&mut self, entries: usize) -> bool {
        let started = Instant::now();
        if !self.allows(started, entries) {
            return false;
        }
        thread::yield_now();
        self.record_yield(started, Instant::now());
        true
    }

    fn allows(&self, now: Instant, entries: usize) -> bool {
        entries >= self.entries_min && self.suspended_until.is_none_or(|until| now >= until)
    }

    /// Records a yield from `started` to `finished`.
    fn record_yield(&mut self, started: Instant, finished: Instant) {
        let elapsed = finished.saturating_duration_since(started);
        self.mean = (self.mean * (MEAN_WINDOW - 1) + elapsed) / MEAN_WINDOW;
        if self.mean <= MAX_MEAN {
            return;
        }
        // If yields have stayed fast for longer than the next suspension would last, reset the backoff.
        if let Some(until) = self.suspended_until
            && started.saturating_duration_since(until) > self.backoff
        {
            self.backoff = MIN_BACKOFF;
        }
        self.mean = Duration::ZERO;
        self.suspended_until = Some(finished + self.backoff);
        self.backoff = (self.backoff * 2).min(MAX_BACKOFF);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIN_ENTRIES: usize = 32;

    /// Simulates up to `max_yields` yields that each take `duration`, until yielding is suspended. Returns the number of
    /// yields and the length of the suspension.
    fn simulate_yields(
        policy: &mut YieldPolicy,
        now: &mut Instant,
        duration: Duration,
        max_yields: u32,
    ) -> (u32, Duration) {
        for completed in 0..max_yields {
            if !policy.allows(*now, MIN_ENTRIES) {
                let until = policy.suspended_until.expect("it pauses");
                return (completed, until - *now);
            }
            policy.record_yield(*now, *now + duration);
            *now += duration;
        }
        (max_yields, Duration::ZERO)
    }

    #[test]
    fn yields_only_with_many_entries_in_progress() {
        let policy = YieldPolicy::new(MIN_ENTRIES);
        let now = Instant::now();
        assert!(!policy.allows(now, MIN_ENTRIES - 1));
        assert!(policy.allows(now, MIN_ENTRIES));
    }

    #[test]
    fn short_yields_cause_no_backoff() {
        let mut policy = YieldPolicy::new(MIN_ENTRIES);
        let mut now = Instant::now();
        let count = 10_000;
        assert_eq!(
            simulate_yields(&mut policy, &mut now, MAX_MEAN, count).0,
            count
        );
        // One yield in eight takes several time slices.
        let short = Duration::from_micros(300);
        let long = Duration::from_millis(7);
        for _ in 0..1000 {
            assert_eq!(simulate_yields(&mut policy, &mut now, short, 7).0, 7);
            assert_eq!(simulate_yields(&mut policy, &mut now, long, 1).0, 1);
        }
    }

    #[test]
    fn long_yields_cause_exponential_backoff() {
        let mut policy = YieldPolicy::new(MIN_ENTRIES);
        let mut now = Instant::now();
        let slice = Duration::from_millis(3);
        let mut backoffs = Vec::new();
        for _ in 0..8 {
            let (yield_count, backoff) = simulate_yields(&mut policy, &mut now, slice, 1000);
            assert!(
                yield_count < 80,
                "{yield_count} slices were lost before it paused"
            );
            backoffs.push(backoff.as_millis());
            now += backoff;
        }
        assert_eq!(backoffs, [250, 500, 1000, 2000, 4000, 8000, 16_000, 16_000]);
    }

    #[test]
    fn the_backoff_resets_after_a_long_period_of_short_yields() {
        let mut policy = YieldPolicy::new(MIN_ENTRIES);
        let mut now = Instant::now();
        let slice = Duration::from_millis(3);
        for _ in 0..3 {
            let (_, backoff) = simulate_yields(&mut policy, &mut now, slice, 1000);
            now += backoff;
        }
        let short = Duration::from_micros(100);
        assert_eq!(
            simulate_yields(&mut policy, &mut now, short, 100_000).0,
            100_000
        );
        let (_, backoff) = simulate_yields(&mut policy, &mut now, slice, 1000);
        assert_eq!(backoff, MIN_BACKOFF);
    }
}
