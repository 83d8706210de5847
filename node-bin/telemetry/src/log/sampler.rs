//! Log sampling: thins out lines that every call of a storm would write, by the rule of etcd's logger.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

const PERIOD: Duration = Duration::from_secs(1);
/// This many lines of a period are written, and then one in this many.
const LINES: u64 = 100;

/// Chooses the lines of one kind that are written.
#[derive(Default)]
pub struct Sampler(Mutex<Option<(Instant, u64)>>);

impl Sampler {
    /// A sampler that has seen no line.
    pub const fn new() -> Sampler {
        Sampler(Mutex::new(None))
    }

    /// Whether the line of this moment is written. Ask before its text is made.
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
        let (sampler, now) = (Sampler::new(), Instant::now());
        let taken = |now, lines| (0..lines).filter(|_| sampler.takes(now)).count();
        assert_eq!(taken(now, 10_000), 199);
        assert_eq!(taken(now + PERIOD / 2, 99), 0);
        assert_eq!(taken(now + PERIOD, 99), 99);
    }
}
