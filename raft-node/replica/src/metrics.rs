//! Metrics for all layers of a replica.

use metrics::{Gauge, Histogram};
#[cfg(feature = "prometheus")]
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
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
        "Latency of the successful proposals through this member, including retries.",
        "If it rises while fsync and apply latencies do not, the network or another member is slow.";
    APPLY_DURATION = Histogram Seconds "replica_apply_duration_seconds" [] in Buckets::Exponential(0.000_004, 4.0, 11),
        "Time taken to apply a command, including the wait for reads that hold the state.",
        "Commands are applied one at a time, so a slow one delays all later commands and reads.";
}

/// The latency histograms of commands.
pub(crate) struct Latencies {
    pub proposal: Histogram,
    pub apply: Histogram,
}

impl Latencies {
    pub(crate) fn register(recorder: &SharedRecorder) -> Latencies {
        Latencies {
            proposal: PROPOSAL_DURATION.histogram(recorder, &[]),
            apply: APPLY_DURATION.histogram(recorder, &[]),
        }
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
