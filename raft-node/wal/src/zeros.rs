//! Preallocation: how many zeros are written ahead of the records at a time.
//!
//! An fdatasync into zero-filled space is cheap, because the file system allocates no blocks. But a sync of the log
//! waits for the zeros that the disk is writing, so a slow disk gets them in small steps.

use std::time::Duration;

const FIRST_BYTES: u64 = 64 << 10;
const BYTES_MIN: u64 = 16 << 10;

/// The step grows if its sync takes less.
const FAST: Duration = Duration::from_millis(4);
/// The step shrinks if its sync takes more.
const SLOW: Duration = Duration::from_millis(16);

/// The number of zeros for one sync. It follows the speed of the disk.
#[derive(Clone, Copy, Debug)]
pub(super) struct ZeroStep {
    bytes: u64,
    bytes_max: u64,
}

impl ZeroStep {
    pub(crate) fn up_to(bytes_max: u64) -> Self {
        ZeroStep {
            bytes: FIRST_BYTES,
            bytes_max,
        }
    }

    pub(crate) fn bytes(self) -> u64 {
        self.bytes
    }

    /// The sync of a step took this long.
    pub(crate) fn synced(&mut self, took: Duration) {
        if took < FAST {
            self.bytes = (self.bytes * 2).min(self.bytes_max);
        } else if took > SLOW {
            self.bytes = (self.bytes / 2).max(BYTES_MIN);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_step_follows_the_speed_of_the_disk() {
        let mut step = ZeroStep::up_to(1 << 20);
        for (bytes_per_second, expected) in [(1e9, 1 << 20), (5e6, 64 << 10), (1e5, BYTES_MIN)] {
            for _ in 0..10 {
                let seconds = step.bytes() as f64 / bytes_per_second;
                step.synced(Duration::from_secs_f64(seconds));
            }
            assert_eq!(step.bytes(), expected, "at {bytes_per_second} B/s");
        }
    }
}
