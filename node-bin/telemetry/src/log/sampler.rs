//! Log sampling, which limits per-request messages under heavy load using the same rule as etcd's logger.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PERIOD: Duration = Duration::from_secs(1);
/// In each period, the first `LINES` lines are logged, and then one in every `LINES`.
const LINES: u64 = 100;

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
        period.take_if(|(begun, _)| now >= *begun + PERIOD);
        let (_, seen) = period.get_or_insert((now, 0));
        *seen += 1;
        *seen <= LINES || seen.is_multiple_of(LINES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_second_has_its_first_lines_and_a_few_of_the_rest() {
        let sampler = Sampler::new();
        let now = Instant::now();
        let taken = |now, lines| (0..lines).filter(|_| sampler.takes(now)).count();
        assert_eq!(taken(now, 10_000), 199);
        assert_eq!(taken(now + PERIOD / 2, 99), 0);
        assert_eq!(taken(now + PERIOD, 99), 99);
    }
}
