//! A latency-based congestion window that limits the bytes of proposals in flight through Raft.
//!
//! Even without load, a proposal takes one fsync and one round trip. The window may grow until proposals take twice
//! that long, which keeps the disk and the network busy. If they take much longer, the extra time is spent in queues
//! and only delays lightly loaded clients, so the window shrinks.
//!
//! Invariant: the window stays within its bounds, and only grows while proposals are waiting for it.

use std::time::Duration;

/// Minimum window size. It holds 500 small proposals, which is enough to fill a batch, or two proposals of 1 MiB.
pub(super) const BYTES_MIN: usize = 2 << 20;
/// The queuing delay that is tolerated within Raft.
const QUEUING: Duration = Duration::from_millis(25);
/// Each latency sample changes the window by its proposal's size divided by this number, so a full window of proposals
/// changes the window size by `1 / STEPS`.
const STEPS: usize = 4;

/// A latency sample from an applied proposal.
#[derive(Clone, Copy)]
pub(super) struct Sample {
    pub(super) bytes: usize,
    pub(super) took: Duration,
    /// Whether no other counted proposal from this member was in flight when it was admitted.
    pub(super) was_alone: bool,
    pub(super) others_wait: bool,
}

pub(super) struct Window {
    bytes: usize,
    bytes_max: usize,
    /// The baseline latency of a proposal without queuing.
    alone: Option<Duration>,
}

impl Window {
    pub(super) fn new(bytes_max: usize) -> Window {
        let bytes_max = bytes_max.max(BYTES_MIN);
        Window {
            bytes: bytes_max.min(2 * BYTES_MIN),
            bytes_max,
            alone: None,
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn applied(&mut self, sample: Sample) {
        let alone = match self.alone {
            // Only a proposal that was alone in flight can raise the baseline. The latency of other proposals includes
            // queuing delay caused by the window itself.
            Some(alone) if sample.was_alone && sample.took > alone => {
                alone + (sample.took - alone) / STEPS as u32
            }
            Some(alone) => alone.min(sample.took),
            None => sample.took,
        };
        self.alone = Some(alone);
        let step = sample.bytes / STEPS;
        if sample.took > 2 * alone + QUEUING {
            self.bytes = self.bytes.saturating_sub(step).max(BYTES_MIN);
        } else if sample.others_wait {
            self.bytes = (self.bytes + step).min(self.bytes_max);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// Keeps the window full at a cluster that commits `rate` bytes a second and needs `alone` ms for a lone proposal.
    /// Returns the time of the last proposal in ms, and the share of the rate that is used.
    fn saturate(window: &mut Window, rate: usize, alone: u64) -> (u128, f64) {
        let alone = Duration::from_millis(alone);
        let mut took = alone;
        for number in 0..20_000 {
            window.applied(Sample {
                bytes: 64 << 10,
                took,
                was_alone: number == 0,
                others_wait: true,
            });
            took = alone.max(Duration::from_secs_f64(window.bytes as f64 / rate as f64));
        }
        let reached = window.bytes as f64 / took.as_secs_f64();
        (took.as_millis(), reached / rate as f64)
    }

    #[test]
    fn proposals_queue_for_some_tens_of_milliseconds() {
        for rate in [100 * MIB, 400 * MIB] {
            let (took, used) = saturate(&mut Window::new(16 * MIB), rate, 2);
            assert!((25..=35).contains(&took) && used > 0.99, "{took} {used}");
        }
    }

    #[test]
    fn a_long_round_trip_costs_no_throughput() {
        let (took, used) = saturate(&mut Window::new(16 * MIB), 50 * MIB, 100);
        assert!(took <= 230 && used > 0.99, "{took} {used}");
    }

    #[test]
    fn the_window_follows_a_disk_that_becomes_slow_and_fast_again() {
        let mut window = Window::new(16 * MIB);
        saturate(&mut window, 100 * MIB, 1);
        saturate(&mut window, 50 * MIB, 100);
        // Each storm begins with a proposal that is alone.
        saturate(&mut window, 50 * MIB, 100);
        assert!(saturate(&mut window, 50 * MIB, 100).1 > 0.99);
        assert!(saturate(&mut window, 100 * MIB, 1).0 <= 30);
    }

    #[test]
    fn the_window_keeps_its_bounds_and_does_not_grow_unused() {
        let mut window = Window::new(16 * MIB);
        saturate(&mut window, MIB, 1);
        assert_eq!(window.bytes(), BYTES_MIN);
        window.applied(Sample {
            bytes: MIB,
            took: Duration::from_millis(1),
            was_alone: true,
            others_wait: false,
        });
        assert_eq!(window.bytes(), BYTES_MIN);
        saturate(&mut window, 10_000 * MIB, 1);
        assert_eq!(window.bytes(), 16 * MIB);
        assert_eq!(Window::new(0).bytes(), BYTES_MIN);
    }
}
