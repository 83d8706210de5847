//! Keeps the per-status-code RPC counters and the gRPC message counters in a separate exporter.
//!
//! These counters make up most of the series, and nearly all of them are 0. Rendering copies every series, which takes
//! more than a megabyte of memory. With a separate exporter, consumers that do not need these counters can skip them.
//!
//! Invariant: in the full output, each metric comes from exactly one exporter.

use std::sync::Arc;

use metrics::{
    Counter, CounterFn, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

const HANDLED_TOTAL: &str = "grpc_server_handled_total";
const HIGH_CARDINALITY_COUNTERS: [&str; 3] = [
    HANDLED_TOTAL,
    "grpc_server_msg_received_total",
    "grpc_server_msg_sent_total",
];

/// A recorder that passes each metric to its exporter.
pub(super) struct Exporters {
    pub main: PrometheusRecorder,
    pub high_cardinality: PrometheusRecorder,
    /// A duplicate count of completed `Snapshot` RPCs, for the short output.
    pub snapshot_rpcs: PrometheusRecorder,
}

struct Fanout([Counter; 2]);

impl CounterFn for Fanout {
    fn increment(&self, value: u64) {
        self.0.iter().for_each(|counter| counter.increment(value));
    }

    fn absolute(&self, value: u64) {
        self.0.iter().for_each(|counter| counter.absolute(value));
    }
}

impl Exporters {
    pub(super) fn new(main: PrometheusRecorder) -> Exporters {
        let [high_cardinality, snapshot_rpcs] =
            [(); 2].map(|()| PrometheusBuilder::new().build_recorder());
        Exporters {
            main,
            high_cardinality,
            snapshot_rpcs,
        }
    }

    fn recorder_for_counter(&self, name: &str) -> &PrometheusRecorder {
        if HIGH_CARDINALITY_COUNTERS.contains(&name) {
            &self.high_cardinality
        } else {
            &self.main
        }
    }
}

impl Recorder for Exporters {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.recorder_for_counter(key.as_str())
            .describe_counter(key, unit, description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.main.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.main.describe_histogram(key, unit, description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let counter = self
            .recorder_for_counter(key.name())
            .register_counter(key, metadata);
        if key.name() == HANDLED_TOTAL && key.labels().any(|label| label.value() == "Snapshot") {
            let duplicate = self.snapshot_rpcs.register_counter(key, metadata);
            return Counter::from_arc(Arc::new(Fanout([counter, duplicate])));
        }
        counter
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.main.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.main.register_histogram(key, metadata)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metrics::Metrics;

    #[test]
    fn brief_output_omits_completed_rpcs_other_than_snapshot() {
        let metrics = Metrics::new().unwrap();
        let series = [
            (HANDLED_TOTAL, "Put"),
            (HANDLED_TOTAL, "Snapshot"),
            ("grpc_server_started_total", "Put"),
        ];
        for (name, method) in series {
            metrics
                .recorder()
                .counter(name, &[("grpc_method", method)])
                .increment(2);
        }
        let lines = series.map(|(name, method)| format!("{name}{{grpc_method=\"{method}\"}} 2\n"));
        let counts = |text: String| lines.each_ref().map(|line| text.matches(line).count());
        assert_eq!(counts(metrics.render()), [1, 1, 1]);
        assert_eq!(counts(metrics.render_brief()), [0, 1, 1]);
    }
}
