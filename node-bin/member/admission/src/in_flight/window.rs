//! A latency-based congestion window that limits the bytes of proposals in flight through Raft.
//!
//! Even without load, a proposal takes one fsync and one round trip. The window may grow until proposals take twice
//! that long, which keeps the disk and the network busy. If they take much longer, the extra time is spent in queues
//! and only delays lightly loaded clients, so the window shrinks.
//!
//! Invariant: the window stays within its bounds, and only grows while proposals are waiting for it.

use std::time::Duration;

/// Minimum window size. It holds 500 small proposals, which is enough to fill a batch, or two proposals of 1 MiB.
pub(super) const MIN_BYTES: usize = 2 << 20;
/// The queuing delay that is tolerated within Raft.
const TOLERATED_QUEUING_DELAY: Duration = Duration::from_millis(25);
/// Each latency sample changes the window by its proposal's size divided by this number, so a full window of proposals
/// changes the window size by `1 / STEPS`.
const STEPS: usize = 4;

/// A latency sample from an applied proposal.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) bytes: usize,
    pub(super) latency: Duration,
    /// Whether no other counted proposal from this member was in flight when it was admitted.
    pub(super) was_alone: bool,
    pub(super) has_waiters: bool,
}

pub(super) struct Window {
    bytes: usize,
    bytes_max: usize,
    /// The baseline latency of a proposal without queuing.
    baseline: Option<Duration>,
}

impl Window {
    pub(super) fn new(bytes_max: usize) -> Window {
        let bytes_max = bytes_max.max(MIN_BYTES);
        Window {
            bytes: bytes_max.min(2 * MIN_BYTES),
            bytes_max,
            baseline: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn record_sample(&mut self, sample: Sample) {
        let baseline = match self.baseline {
            // Only a proposal that was alone in flight can raise the baseline. The latency of other proposals includes
            // queuing delay caused by the window itself.
            Some(baseline) if sample.was_alone && sample.latency > baseline => {
                baseline + (sample.latency - baseline) / STEPS as u32
            }
            Some(baseline) => baseline.min(sample.latency),
            None => sample.latency,
        };
        self.baseline = Some(baseline);
        let step = sample.bytes / STEPS;
        if sample.latency > 2 * baseline + TOLERATED_QUEUING_DELAY {
            self.bytes = self.bytes.saturating_sub(step).max(MIN_BYTES);
        } else if sample.has_waiters {
            self.bytes = (self.bytes + step).min(self.bytes_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Keeps the window full on a cluster that commits `rate` bytes per second and takes `baseline` ms for a single
    /// proposal. Returns the latency of the last proposal in ms, and the fraction of the rate that is used.
    fn saturate(window: &mut Window, rate: usize, baseline: u64) -> (u128, f64) {
        let baseline = Duration::from_millis(baseline);
        let mut latency = baseline;
        for number in 0..20_000 {
            window.record_sample(Sample {
                bytes: 64 << 10,
                latency,
                was_alone: number == 0,
                has_waiters: true,
            });
            latency = baseline.max(Duration::from_secs_f64(window.bytes as f64 / rate as f64));
        }
        let throughput = window.bytes as f64 / latency.as_secs_f64();
        (latency.as_millis(), throughput / rate as f64)
    }

    #[test]
    fn a_saturated_window_keeps_latency_near_30_ms_at_full_throughput() {
        for rate in [100 * MIB, 400 * MIB] {
            let (latency, utilization) = saturate(&mut Window::new(16 * MIB), rate, 2);
            assert!(
                (25..=35).contains(&latency) && utilization > 0.99,
                "{latency} {utilization}"
            );
        }
    }

    #[test]
    fn a_long_round_trip_costs_no_throughput() {
        let (latency, utilization) = saturate(&mut Window::new(16 * MIB), 50 * MIB, 100);
        assert!(
            latency <= 230 && utilization > 0.99,
            "{latency} {utilization}"
        );
    }

    #[test]
    fn the_window_follows_a_disk_that_becomes_slow_and_fast_again() {
        let mut window = Window::new(16 * MIB);
        saturate(&mut window, 100 * MIB, 1);
        saturate(&mut window, 50 * MIB, 100);
        // Each overload starts with a proposal that is alone in flight.
        saturate(&mut window, 50 * MIB, 100);
        assert!(saturate(&mut window, 50 * MIB, 100).1 > 0.99);
        assert!(saturate(&mut window, 100 * MIB, 1).0 <= 30);
    }

    #[test]
    fn the_window_stays_within_bounds_and_does_not_grow_without_waiters() {
        let mut window = Window::new(16 * MIB);
        saturate(&mut window, MIB, 1);
        assert_eq!(window.bytes(), MIN_BYTES);
        window.record_sample(Sample {
            bytes: MIB,
            latency: Duration::from_millis(1),
            was_alone: true,
            has_waiters: false,
        });
        assert_eq!(window.bytes(), MIN_BYTES);
        saturate(&mut window, 10_000 * MIB, 1);
        assert_eq!(window.bytes(), 16 * MIB);
        assert_eq!(Window::new(0).bytes(), MIN_BYTES);
    }
}
