//! Rate-limits a log message to once per interval, and counts the suppressed occurrences.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(5);

/// A rate limiter for a log message that a fault could otherwise trigger for every Raft message.
#[derive(Default)]
pub struct LogGate(Mutex<(Option<Instant>, u64)>);

impl LogGate {
    /// Returns the number of occurrences suppressed since the last one logged, or `None` if this one must be suppressed
    /// too.
    pub fn open(&self) -> Option<u64> {
        let mut state = self.0.lock();
        let now = Instant::now();
        if state.0.is_some_and(|last| now < last + INTERVAL) {
            state.1 += 1;
            return None;
        }
        let suppressed = state.1;
        *state = (Some(now), 0);
        Some(suppressed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn logs_one_line_per_interval() {
        let limiter = LogGate::default();
        assert_eq!(limiter.open(), Some(0));
        assert_eq!((limiter.open(), limiter.open()), (None, None));
        tokio::time::advance(INTERVAL).await;
        assert_eq!(limiter.open(), Some(2));
    }
}
