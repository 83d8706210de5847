//! Metrics for all layers of a replica.

use metrics::Gauge;
#[cfg(feature = "prometheus")]
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use raft_node::{Metric, SharedRecorder};

transport_core::declare_metrics! {
    ALL;
    STATES_DIFFER = Gauge Flag "replica_states_differ" [],
        "1 if the last comparison found a member with a different state hash, 0 otherwise.",
        "1 means that the members' states have diverged; the log identifies the members.";
    SUBSCRIPTION_BYTES = Gauge Bytes "replica_subscription_bytes" [],
        "Size of the applied commands that subscribers have not yet consumed.",
        "A subscription is closed when its backlog reaches 16 MiB.";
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
    pub(crate) fn new(given: Option<SharedRecorder>) -> Metrics {
        if let Some(recorder) = given {
            return Metrics {
                recorder,
                exporter: None,
            };
        }
        let mut builder = PrometheusBuilder::new();
        for metric in declared_metrics() {
            if let Some(buckets) = metric.buckets {
                let name = Matcher::Full(metric.name.into());
                let set = builder.set_buckets_for_metric(name, &buckets.bounds());
                builder = set.expect("a declared histogram has a bucket");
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
    pub(crate) async fn keep_up(&self) {
        while let Some(exporter) = self.exporter.clone() {
            tokio::time::sleep(std::time::Duration::from_secs(5)).await;
            // Fails only if the runtime is shutting down.
            let _ = tokio::task::spawn_blocking(move || exporter.run_upkeep()).await;
        }
    }
}

#[cfg(not(feature = "prometheus"))]
impl Metrics {
    pub(crate) fn new(given: Option<SharedRecorder>) -> Metrics {
        Metrics {
            recorder: given.unwrap_or_default(),
        }
    }

    pub(crate) async fn keep_up(&self) {}
}
