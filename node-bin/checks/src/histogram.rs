//! A histogram of a scrape, and what can be said about its slow events.

use serde::{Deserialize, Serialize};

/// Most buckets of a histogram. Beyond it, further ones are ignored.
const BUCKETS_MAX: usize = 32;
/// With this many events, one of 100 can be judged.
const MANY: f64 = 100.0;
/// With fewer events, nothing can be judged; and fewer slow ones are chance.
const FEW: f64 = 2.0;

/// Durations in seconds, summed over the series of a metric.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Histogram {
    /// Each finite bound with the number of events up to it.
    pub(crate) buckets: Vec<(f64, f64)>,
    /// The number of events.
    pub count: f64,
    /// The sum of their durations.
    pub sum: f64,
}

/// How slow the slow events of a histogram are.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Tail {
    /// This many events took more than `above`.
    pub slow: f64,
    pub count: f64,
    /// A bucket's bound, or 0. It is exact, where a percentile would be an estimate.
    pub above: f64,
}

impl Histogram {
    /// The mean duration, if there is an event.
    pub fn mean(&self) -> Option<f64> {
        (self.count > 0.0).then(|| self.sum / self.count)
    }

    /// The events since an earlier state; `None` if the counts have begun again.
    pub fn since(&self, earlier: &Histogram) -> Option<Histogram> {
        let less = |&(bound, count): &(f64, f64)| {
            let before = earlier.buckets.iter().find(|(known, _)| *known == bound);
            (bound, count - before.map_or(0.0, |(_, count)| *count))
        };
        (self.count >= earlier.count).then(|| Histogram {
            buckets: self.buckets.iter().map(less).collect(),
            count: self.count - earlier.count,
            sum: self.sum - earlier.sum,
        })
    }

    /// The highest bound that more than 1 of 100 events exceed. A slow disk completes few writes, so with fewer than 100
    /// events it is the bound that more than half of them exceed. `None` if there are too few to judge.
    pub(crate) fn tail(&self) -> Option<Tail> {
        let count = Some(self.count).filter(|count| *count >= FEW)?;
        let share = if count >= MANY { 0.01 } else { 0.5 };
        let tails = self.buckets.iter().map(|&(above, within)| Tail {
            slow: count - within,
            count,
            above,
        });
        let tails = tails.filter(|tail| tail.slow >= FEW && tail.slow > share * count);
        let highest = tails.max_by(|a, b| a.above.total_cmp(&b.above));
        Some(highest.unwrap_or(Tail {
            slow: count,
            count,
            above: 0.0,
        }))
    }

    /// Adds a line of a scrape. `part` is the end of its name.
    pub(crate) fn add(&mut self, part: &str, bound: Option<f64>, value: f64) {
        match (part, bound) {
            ("_count", _) => self.count += value,
            ("_sum", _) => self.sum += value,
            ("_bucket", Some(bound)) => {
                match self.buckets.iter().position(|(known, _)| *known == bound) {
                    Some(at) => self.buckets[at].1 += value,
                    None if self.buckets.len() < BUCKETS_MAX => self.buckets.push((bound, value)),
                    None => {}
                }
            }
            _ => {}
        }
    }

    pub(crate) fn bound(&mut self) {
        self.buckets.truncate(BUCKETS_MAX);
        self.buckets.shrink_to_fit();
    }
}
