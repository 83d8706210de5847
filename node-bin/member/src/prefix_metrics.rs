//! Exports the size and the request count of each prefix in `--metrics-prefix`.
//!
//! Invariant: all series are registered at startup, so no client can add one.

use std::{sync::Arc, time::Duration};

use kvstore::usage;
use node_config::Config;
use node_telemetry::metrics::{SharedRecorder, declared::*};
use tokio::time::{Instant, sleep};
use transport_core::metrics::{Counter, Gauge};

use crate::backend::ServerBackend;

/// Minimum delay between two measurements.
const PAUSE: Duration = Duration::from_secs(5);
/// The delay is also at least this many times the duration of the last measurement, which caps its CPU usage.
const PAUSE_FACTOR: u32 = 50;

/// The metrics of the configured prefixes, in key order.
pub struct PrefixMetrics(Vec<Series>);

struct Series {
    prefix: Arc<[u8]>,
    /// The index of the longest other prefix that this one starts with.
    parent: Option<usize>,
    live_bytes: Gauge,
    history_bytes: Gauge,
    keys: Gauge,
    requests: Counter,
}

impl PrefixMetrics {
    /// Registers the metrics, or returns `None` if no prefix is configured.
    pub fn new(config: &Config, recorder: &SharedRecorder) -> Option<Arc<PrefixMetrics>> {
        let prefixes = &config.space.metrics_prefixes;
        let series = prefixes.iter().enumerate().map(|(at, prefix)| {
            let labels = [("prefix", prefix.as_str())];
            Series {
                prefix: prefix.as_bytes().into(),
                parent: prefixes[..at]
                    .iter()
                    .rposition(|other| prefix.starts_with(other)),
                live_bytes: PREFIX_LIVE_BYTES.gauge(recorder, &labels),
                history_bytes: PREFIX_HISTORY_BYTES.gauge(recorder, &labels),
                keys: PREFIX_KEYS.gauge(recorder, &labels),
                requests: PREFIX_REQUESTS.counter(recorder, &labels),
            }
        });
        (!prefixes.is_empty()).then(|| Arc::new(PrefixMetrics(series.collect())))
    }

    /// Counts a request for each prefix of `key`.
    pub fn requested(&self, key: &[u8]) {
        // Every prefix of the key is also a prefix of the last entry that does not sort after the key.
        let mut next = self
            .0
            .partition_point(|series| *series.prefix <= *key)
            .checked_sub(1);
        while let Some(series) = next.map(|at| &self.0[at]) {
            if key.starts_with(&series.prefix) {
                series.requests.increment(1);
            }
            next = series.parent;
        }
    }

    /// Measures the prefixes periodically until the future is dropped.
    pub async fn measure(self: Arc<Self>, backend: Arc<impl ServerBackend>) {
        loop {
            let mut spent = Duration::ZERO;
            for series in &self.0 {
                let prefix = Arc::clone(&series.prefix);
                // Time only the scan. Counting the wait for a thread would make the gauges stale under overload.
                let measured = backend.offload().read(backend.reader(), move |reader| {
                    let begun = Instant::now();
                    Ok((usage::of_store(reader, &prefix, 0)?.total, begun.elapsed()))
                });
                // On failure, keep the previous values.
                if let Ok((Some(sizes), took)) = measured.await {
                    series.live_bytes.set(sizes.live_bytes as f64);
                    series.history_bytes.set(sizes.history_bytes as f64);
                    series.keys.set(sizes.keys as f64);
                    spent += took;
                }
            }
            sleep(PAUSE.max(PAUSE_FACTOR * spent)).await;
        }
    }
}
