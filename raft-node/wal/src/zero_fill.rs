//! Adaptive zero-filling: decides whether and how many zeros to write ahead of the records in each step.
//!
//! An fdatasync into zero-filled space is cheap, because the file system does not have to allocate blocks. However, every
//! block is then written twice, which pays off only for small syncs. A WAL sync also has to wait for any zeros that are
//! being written, so slow disks get smaller steps.

use std::{mem, time::Duration};

const INITIAL_STEP_BYTES: u64 = 64 << 10;
const MIN_STEP_BYTES: u64 = 16 << 10;

/// The step size doubles if a sync is faster than this.
const FAST_SYNC: Duration = Duration::from_millis(4);
/// The step size halves if a sync is slower than this.
const SLOW_SYNC: Duration = Duration::from_millis(16);

/// Zero-filling stops when the mean sync is this large. Its zeros would then exceed the few blocks of file system
/// metadata that they save.
const SMALL_SYNC_BYTES: u64 = 8 << 10;
/// The moving average gives the latest sync a weight of `1 / AVERAGED_SYNCS`.
const AVERAGED_SYNCS: u64 = 16;

/// An exponential moving average of the bytes written per sync.
///
/// Single writes would mislead: a log of large entries still has small writes that only update the commit index.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct SyncSizes {
    mean_bytes: u64,
    unsynced_bytes: u64,
}

impl SyncSizes {
    pub(crate) fn record_write(&mut self, bytes: u64) {
        self.unsynced_bytes += bytes;
    }

    pub(crate) fn record_sync(&mut self) {
        let latest = mem::take(&mut self.unsynced_bytes);
        self.mean_bytes = (self.mean_bytes * (AVERAGED_SYNCS - 1) + latest) / AVERAGED_SYNCS;
    }

    /// Returns whether zero-filling pays off.
    pub(crate) fn are_small(self) -> bool {
        self.mean_bytes < SMALL_SYNC_BYTES
    }
}

/// The number of zero bytes to write per sync, which adapts to the speed of the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct ZeroStep {
    bytes: u64,
    bytes_max: u64,
}

impl ZeroStep {
    pub(crate) fn with_max(bytes_max: u64) -> Self {
        ZeroStep {
            bytes: INITIAL_STEP_BYTES,
            bytes_max,
        }
    }

    pub(crate) fn bytes(self) -> u64 {
        self.bytes
    }

    /// Adjusts the step size based on how long the last step's sync took.
    pub(crate) fn record_sync(&mut self, elapsed: Duration) {
        if elapsed < FAST_SYNC {
            self.bytes = (self.bytes * 2).min(self.bytes_max);
        } else if elapsed > SLOW_SYNC {
            self.bytes = (self.bytes / 2).max(MIN_STEP_BYTES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_zero_fill_step_size_adapts_to_the_disk_speed() {
        let mut step = ZeroStep::with_max(1 << 20);
        for (bytes_per_second, expected) in [(1e9, 1 << 20), (5e6, 64 << 10), (1e5, MIN_STEP_BYTES)]
        {
            for _ in 0..10 {
                let seconds = step.bytes() as f64 / bytes_per_second;
                step.record_sync(Duration::from_secs_f64(seconds));
            }
            assert_eq!(step.bytes(), expected, "at {bytes_per_second} B/s");
        }
    }
}
