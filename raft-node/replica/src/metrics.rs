//! Metrics for all layers of a replica.

use std::{
    sync::atomic::{AtomicU32, Ordering::Relaxed},
    time::{Duration, Instant},
};

use metrics::{Gauge, Histogram};
#[cfg(feature = "prometheus")]
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;
use raft_node::{Metric, SharedRecorder};
use transport_core::metrics::Buckets;

transport_core::declare_metrics! {
    ALL;
    STATES_DIFFER = Gauge Flag "replica_states_differ" [],
        "1 if the last comparison found a member with a different state hash, 0 otherwise.",
        "1 means that the members' states have diverged; the log identifies the members.";
    SUBSCRIPTION_BYTES = Gauge Bytes "replica_subscription_bytes" [],
        "Size of the applied commands that subscribers have not yet consumed.",
        "A subscription is closed when its backlog reaches 16 MiB.";
    PROPOSAL_DURATION = Histogram Seconds "replica_proposal_duration_seconds" [] in Buckets::Exponential(0.000_125, 2.0, 18),
        "Latency of the successful proposals through this member, including retries. Sampled above 1000 per second.",
        "If it rises while fsync and apply latencies do not, the network or another member is slow.";
    APPLY_DURATION = Histogram Seconds "replica_apply_duration_seconds" [] in Buckets::Exponential(0.000_004, 4.0, 11),
        "Time taken to apply a command, including the wait for reads that hold the state. Sampled above 1000 per second.",
        "Commands are applied one at a time, so a slow one delays all later commands and reads.";
}

/// The latency histograms of commands.
pub(crate) struct Latencies {
    pub proposal: SampledHistogram,
    pub apply: SampledHistogram,
}

impl Latencies {
    pub(crate) fn register(recorder: &SharedRecorder) -> Latencies {
        Latencies {
            proposal: SampledHistogram::new(PROPOSAL_DURATION.histogram(recorder, &[])),
            apply: SampledHistogram::new(APPLY_DURATION.histogram(recorder, &[])),
        }
    }
}

/// A histogram that samples frequent events, because recording every command would add a tenth to its CPU time.
///
/// It records the first [`Self::EVENTS_PER_WINDOW`] events of each window, and one in [`Self::STRIDE`] of the others.
pub(crate) struct SampledHistogram {
    histogram: Histogram,
    events_in_window: AtomicU32,
    window_start: Mutex<Instant>,
}

impl SampledHistogram {
    const WINDOW: Duration = Duration::from_millis(100);
    const EVENTS_PER_WINDOW: u32 = 100;
    /// A prime, so that the samples of a periodic workload are not all of one kind.
    const STRIDE: u32 = 61;

    fn new(histogram: Histogram) -> SampledHistogram {
        SampledHistogram {
            histogram,
            events_in_window: AtomicU32::new(0),
            window_start: Mutex::new(Instant::now()),
        }
    }

    /// Counts an event, and returns the histogram if the event should be recorded.
    pub(crate) fn sample(&self) -> Option<&Histogram> {
        self.sample_with_clock(Instant::now)
    }

    /// Reads the clock only for events that are recorded.
    fn sample_with_clock(&self, now: impl FnOnce() -> Instant) -> Option<&Histogram> {
        let earlier_events = self.events_in_window.fetch_add(1, Relaxed);
        if earlier_events >= Self::EVENTS_PER_WINDOW && !earlier_events.is_multiple_of(Self::STRIDE)
        {
            return None;
        }
        let now = now();
        let mut window_start = self.window_start.lock();
        if now.saturating_duration_since(*window_start) >= Self::WINDOW {
            *window_start = now;
            self.events_in_window.store(0, Relaxed);
        }
        Some(&self.histogram)
    }
}

pub(crate) fn states_differ(recorder: &SharedRecorder) -> Gauge {
    STATES_DIFFER.gauge(recorder, &[])
}

pub(crate) fn subscription_bytes(recorder: &SharedRecorder) -> Gauge {
    SUBSCRIPTION_BYTES.gauge(recorder, &[])
}

/// Returns the metrics of the replica, raft, the WAL and the transport, with their buckets and help texts. Use this to
/// configure histogram buckets if you supply your own [`recorder`](crate::Builder::recorder).
///
/// ```
/// for metric in raft_node_replica::declared_metrics() {
///     if let Some(buckets) = metric.buckets {
///         println!("{}: {:?}", metric.name, buckets.bounds());
///     }
/// }
/// ```
pub fn declared_metrics() -> Vec<Metric> {
    [
        ALL.to_vec(),
        raft_node::declared_metrics(),
        transport_http::declared_metrics(),
    ]
    .concat()
}

/// The metrics recorder of one replica.
#[derive(Clone, Default)]
pub(crate) struct Metrics {
    pub recorder: SharedRecorder,
    /// Set if the replica created the recorder itself.
    #[cfg(feature = "prometheus")]
    pub exporter: Option<PrometheusHandle>,
}

#[cfg(feature = "prometheus")]
impl Metrics {
    pub(crate) fn new(custom_recorder: Option<SharedRecorder>) -> Metrics {
        if let Some(recorder) = custom_recorder {
            return Metrics {
                recorder,
                exporter: None,
            };
        }
        let mut builder = PrometheusBuilder::new();
        for metric in declared_metrics() {
            if let Some(buckets) = metric.buckets {
                let name = Matcher::Full(metric.name.into());
                let result = builder.set_buckets_for_metric(name, &buckets.bounds());
                builder = result.expect("a declared histogram has a bucket");
            }
        }
        let recorder = builder.build_recorder();
        Metrics {
            exporter: Some(recorder.handle()),
            recorder: SharedRecorder::new(recorder),
        }
    }

    /// Periodically drains histogram samples into their buckets. Otherwise, memory would grow without bound if nothing
    /// scrapes the metrics.
    pub(crate) async fn run_upkeep(&self) {
        while let Some(exporter) = self.exporter.clone() {
            tokio::time::sleep(std::time::Duration::from_secs(5)).await;
            // Fails only if the runtime is shutting down.
            let _ = tokio::task::spawn_blocking(move || exporter.run_upkeep()).await;
        }
    }
}

#[cfg(not(feature = "prometheus"))]
impl Metrics {
    pub(crate) fn new(custom_recorder: Option<SharedRecorder>) -> Metrics {
        Metrics {
            recorder: custom_recorder.unwrap_or_default(),
        }
    }

    pub(crate) async fn run_upkeep(&self) {}
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latencies_are_sampled_only_while_commands_are_frequent() {
        let histogram = SampledHistogram::new(Histogram::noop());
        let mut now = Instant::now();
        let mut count_samples = |events: usize, interval: Duration| {
            let sampled = (0..events).filter(|_| {
                now += interval;
                histogram.sample_with_clock(|| now).is_some()
            });
            sampled.count()
        };
        let slow = Duration::from_millis(1);
        assert_eq!(count_samples(5000, slow), 5000);

        // One second at 200 000 commands per second.
        let samples = count_samples(200_000, Duration::from_micros(5));
        assert!((4000..4500).contains(&samples), "{samples}");

        count_samples(200, slow);
        assert_eq!(count_samples(5000, slow), 5000, "after the burst");
    }
}
