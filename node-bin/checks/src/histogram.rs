//! Scraped Prometheus histograms and their tail latency.

use serde::{Deserialize, Serialize};

/// Maximum number of buckets in a histogram. Additional buckets are ignored.
const MAX_BUCKETS: usize = 32;
/// Minimum number of observations for evaluating the 99th percentile.
const MIN_COUNT_FOR_P99: f64 = 100.0;
/// Minimum number of observations needed to evaluate a histogram. It is also the minimum number of slow observations
/// needed to rule out chance.
const MIN_COUNT: f64 = 2.0;

/// A histogram of durations in seconds, summed over all series of a metric.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Histogram {
    /// Each finite upper bound with its cumulative count.
    pub(crate) buckets: Vec<(f64, f64)>,
    /// The number of observations.
    pub count: f64,
    /// The sum of all observed durations.
    pub sum: f64,
}

/// The tail latency of a histogram.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Tail {
    /// The number of observations that took longer than `latency`.
    pub slow_count: f64,
    pub count: f64,
    /// The latency that the slow observations exceeded. It is a bucket bound or 0, so it is exact, unlike an
    /// interpolated percentile.
    pub latency: f64,
}

impl Histogram {
    /// The mean duration, or `None` if the histogram is empty.
    pub fn mean(&self) -> Option<f64> {
        (self.count > 0.0).then(|| self.sum / self.count)
    }

    /// Returns the observations made since `earlier`, or `None` if the counters were reset.
    pub fn since(&self, earlier: &Histogram) -> Option<Histogram> {
        let subtract_earlier = |&(bound, count): &(f64, f64)| {
            let before = earlier
                .buckets
                .iter()
                .find(|(other_bound, _)| *other_bound == bound);
            (bound, count - before.map_or(0.0, |(_, count)| *count))
        };
        (self.count >= earlier.count).then(|| Histogram {
            buckets: self.buckets.iter().map(subtract_earlier).collect(),
            count: self.count - earlier.count,
            sum: self.sum - earlier.sum,
        })
    }

    /// Returns the highest bucket bound that more than 1% of the observations exceed. A slow disk completes few writes,
    /// so with fewer than 100 observations the median is used instead. Returns `None` if there are too few
    /// observations.
    pub(crate) fn tail(&self) -> Option<Tail> {
        let count = Some(self.count).filter(|count| *count >= MIN_COUNT)?;
        let fraction = if count >= MIN_COUNT_FOR_P99 {
            0.01
        } else {
            0.5
        };
        let tails = self.buckets.iter().map(|&(bound, cumulative_count)| Tail {
            slow_count: count - cumulative_count,
            count,
            latency: bound,
        });
        let tails =
            tails.filter(|tail| tail.slow_count >= MIN_COUNT && tail.slow_count > fraction * count);
        let highest = tails.max_by(|a, b| a.latency.total_cmp(&b.latency));
        Some(highest.unwrap_or(Tail {
            slow_count: count,
            count,
            latency: 0.0,
        }))
    }

    /// Adds one scraped sample. `suffix` is the suffix of the metric name.
    pub(crate) fn add(&mut self, suffix: &str, bound: Option<f64>, value: f64) {
        match (suffix, bound) {
            ("_count", _) => self.count += value,
            ("_sum", _) => self.sum += value,
            ("_bucket", Some(bound)) => {
                match self
                    .buckets
                    .iter()
                    .position(|(other_bound, _)| *other_bound == bound)
                {
                    Some(index) => self.buckets[index].1 += value,
                    None if self.buckets.len() < MAX_BUCKETS => self.buckets.push((bound, value)),
                    None => {}
                }
            }
            _ => {}
        }
    }

    pub(crate) fn truncate(&mut self) {
        self.buckets.truncate(MAX_BUCKETS);
        self.buckets.shrink_to_fit();
    }
}
