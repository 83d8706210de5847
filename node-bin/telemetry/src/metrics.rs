//! A member's metrics: the recorder that all crates register with, and the rendering of `/metrics`.
//!
//! Names, types, labels and buckets match etcd's, because dashboards and alerts depend on them.
//!
//! Invariant: every histogram has buckets. Without them, the exporter would render it as a summary.

mod counters;
pub mod upkeep;
// For use by the server's crates only.
pub mod declared;
#[cfg(test)]
mod page;
mod process;
mod server;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use tokio_util::sync::CancellationToken;
use transport_core::metrics::Buckets;
pub use transport_core::metrics::{Metric, SharedRecorder};
use transport_http::StaleSeries;

use self::counters::{Counters, ShardedRecorder};
pub use self::server::{HealthCheck, RequestKind, ServerMetrics};

/// Interval at which the exporter's upkeep runs. The exporter buffers histogram samples until then, which takes about
/// 40 MB at 10^6 samples per second.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(2);

/// The metrics of all layers of a member, with their buckets and help texts.
pub fn declared_metrics() -> Vec<Metric> {
    [
        &transport_http::declared_metrics(),
        &raft_node::declared_metrics(),
        &kvstore::declared_metrics(),
        declared::OF_MEMBER,
        declared::OF_CALLS,
        declared::OF_BUDGET,
        declared::OF_PROCESS,
    ]
    .concat()
}

/// The metrics of one member; cheap to clone.
#[derive(Clone)]
pub struct Metrics {
    recorder: SharedRecorder,
    counters: Arc<Counters>,
    handle: PrometheusHandle,
    /// Series of removed peers. The exporter keeps them, so they are removed from the rendered text.
    removed_series: Arc<OnceLock<StaleSeries>>,
}

impl Metrics {
    /// Creates a separate recorder, so that several members in one process do not share metrics.
    pub fn new() -> Result<Metrics, BuildError> {
        // A program that embeds a member may register histograms of its own.
        let mut builder = PrometheusBuilder::new().set_buckets(&Buckets::DEFAULT.bounds())?;
        for metric in declared_metrics() {
            if let Some(buckets) = metric.buckets {
                let name = Matcher::Full(metric.name.into());
                builder = builder.set_buckets_for_metric(name, &buckets.bounds())?;
            }
        }
        let exporter = builder.build_recorder();
        let handle = exporter.handle();
        let counters = Arc::<Counters>::default();
        let recorder = ShardedRecorder {
            exporter,
            counters: counters.clone(),
        };
        Ok(Metrics {
            recorder: SharedRecorder::new(recorder),
            counters,
            handle,
            removed_series: Arc::default(),
        })
    }

    /// The recorder for registering metrics.
    pub fn recorder(&self) -> SharedRecorder {
        self.recorder.clone()
    }

    /// Omits the series of removed peers from now on. Only the first call has an effect.
    pub fn leave_out(&self, removed_series: StaleSeries) {
        // A member has only one peer transport, so this is normally called once.
        let _ = self.removed_series.set(removed_series);
    }

    /// Renders `/metrics`. This takes about a millisecond, so choose the calling thread accordingly.
    pub fn render(&self) -> String {
        self.render_with(|_, _| true)
    }

    /// Like [`render`](Self::render), but a third as long. Omits the gRPC message counters, and also the counters of
    /// completed RPCs other than `Snapshot`.
    pub fn render_brief(&self) -> String {
        self.render_with(|name, labels| match name {
            "grpc_server_handled_total" => labels.contains("\"Snapshot\""),
            name => !name.starts_with("grpc_server_msg_"),
        })
    }

    fn render_with(&self, is_wanted: impl Fn(&str, &str) -> bool) -> String {
        let mut text = self.handle.render();
        self.counters.render(&mut text, is_wanted);
        if let Some(removed_series) = self.removed_series.get() {
            text = removed_series.strip(text);
        }
        process::render(&mut text);
        text
    }

    /// Runs the exporter's upkeep until `stop` is canceled, so that histograms stay small.
    pub async fn upkeep(self, stop: CancellationToken) {
        let mut timer = tokio::time::interval(UPKEEP_INTERVAL);
        timer.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while stop.run_until_cancelled(timer.tick()).await.is_some() {
            self.handle.run_upkeep();
        }
    }
}

/// The content type of `/metrics`.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[cfg(test)]
mod tests {

    use testkit::scrape::{self, Scrape};

    use super::*;

    const FIXTURE: &str = include_str!("../../tests/fixtures/metrics-3.6.16.txt");

    #[test]
    fn histogram_buckets_match_etcd() {
        let metrics = Metrics::new().unwrap();
        let histograms: Vec<_> = scrape::parse_families(FIXTURE)
            .unwrap()
            .into_iter()
            .filter(|family| family.kind == "histogram")
            .map(|family| scrape::Family {
                labels: Default::default(),
                ..family
            })
            .collect();
        for family in &histograms {
            let name = family.name.clone().leak();
            metrics.recorder.histogram(name, &[]).record(1.0);
        }
        assert!(histograms.len() > 20);
        assert_eq!(
            Scrape::parse(&metrics.render())
                .unwrap()
                .differences(&histograms),
            [""; 0]
        );
    }

    #[test]
    fn transport_histograms_have_their_own_buckets() {
        let metrics = Metrics::new().unwrap();
        for (name, bounds) in transport_http::histogram_buckets() {
            metrics.recorder.histogram(name, &[]).record(1.0);
            let scrape = Scrape::parse(&metrics.render()).unwrap();
            assert_eq!(scrape.families[name].bounds, bounds, "{name}");
        }
    }

    #[tokio::test]
    async fn upkeep_stops_when_its_token_is_canceled() {
        let stop = CancellationToken::new();
        let task = tokio::spawn(Metrics::new().unwrap().upkeep(stop.clone()));
        stop.cancel();
        task.await.unwrap();
    }
}
