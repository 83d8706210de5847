//! Limits a log line to one per interval, and counts the lines that were held back.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(5);

/// Guards a log line that a fault could repeat with every message.
#[derive(Default)]
pub struct LogGate(Mutex<(Option<Instant>, u64)>);

impl LogGate {
    /// `Some` if the line may be logged now, with the number of lines held back since the last one.
    pub fn open(&self) -> Option<u64> {
        let mut state = self.0.lock();
        let now = Instant::now();
        if state.0.is_some_and(|last| now < last + INTERVAL) {
            state.1 += 1;
            return None;
        }
        let held_back = state.1;
        *state = (Some(now), 0);
        Some(held_back)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_line_per_interval() {
        let gate = LogGate::default();
        assert_eq!(gate.open(), Some(0));
        assert_eq!((gate.open(), gate.open()), (None, None));
        tokio::time::advance(INTERVAL).await;
        assert_eq!(gate.open(), Some(2));
    }
}
