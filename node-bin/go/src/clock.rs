//! The wall clock.

use std::time::{Duration, UNIX_EPOCH};

/// Returns the time since the Unix epoch, or zero if the clock is set to an earlier time.
pub fn unix_time() -> Duration {
    UNIX_EPOCH.elapsed().unwrap_or_default()
}
