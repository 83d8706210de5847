//! Log sampling, which limits per-request messages under heavy load using the same rule as etcd's logger.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PERIOD: Duration = Duration::from_secs(1);
/// In each period, the first `SAMPLE_LINES` lines are logged, and then one in every `SAMPLE_LINES`.
const SAMPLE_LINES: u64 = 100;

/// Decides which occurrences of one log message are written.
#[derive(Default)]
pub struct Sampler(Mutex<Option<(Instant, u64)>>);

impl Sampler {
    /// Creates a sampler.
    pub const fn new() -> Sampler {
        Sampler(Mutex::new(None))
    }

    /// Whether an occurrence at `now` should be logged. Call this before formatting the message.
    pub fn takes(&self, now: Instant) -> bool {
        let mut period = self.0.lock();
        period.take_if(|(started, _)| now >= *started + PERIOD);
        let (_, count) = period.get_or_insert((now, 0));
        *count += 1;
        *count <= SAMPLE_LINES || count.is_multiple_of(SAMPLE_LINES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_period_logs_its_first_lines_and_samples_the_rest() {
        let sampler = Sampler::new();
        let now = Instant::now();
        let count_logged = |now, lines| (0..lines).filter(|_| sampler.takes(now)).count();
        assert_eq!(count_logged(now, 10_000), 199);
        assert_eq!(count_logged(now + PERIOD / 2, 99), 0);
        assert_eq!(count_logged(now + PERIOD, 99), 99);
    }
}
