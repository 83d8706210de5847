//! Exports the size and the request count of each prefix in `--metrics-prefix`.
//!
//! Invariant: only the configuration determines the series, so no client can add one.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use kvstore::{pb::nodebinpb::Sizes, usage};
use node_config::Config;
use node_telemetry::metrics::{SharedRecorder, declared::*};
use tokio::time::{Instant, sleep};
use transport_core::metrics::{Counter, Gauge};

use crate::backend::ServerBackend;

/// Minimum delay between two measurements.
const MIN_DELAY: Duration = Duration::from_secs(5);
/// The delay is also at least this many times the duration of the last measurement, which caps its CPU usage.
const DELAY_FACTOR: u32 = 50;

/// The metrics of the configured prefixes, in key order.
pub struct PrefixMetrics(Vec<Series>);

struct Series {
    prefix: Arc<[u8]>,
    /// The index of the longest other prefix that this one starts with.
    parent: Option<usize>,
    recorder: SharedRecorder,
    /// Live bytes, history bytes and keys. They are registered after the first scan, so that a restart does not look
    /// like a drop to zero.
    gauges: OnceLock<[Gauge; 3]>,
    requests: Counter,
}

impl PrefixMetrics {
    /// Registers the metrics, or returns `None` if no prefix is configured.
    pub fn new(config: &Config, recorder: &SharedRecorder) -> Option<Arc<PrefixMetrics>> {
        let prefixes = &config.space.metrics_prefixes;
        let series = prefixes.iter().enumerate().map(|(index, prefix)| {
            let labels = [("prefix", prefix.as_str())];
            Series {
                prefix: prefix.as_bytes().into(),
                parent: prefixes[..index]
                    .iter()
                    .rposition(|other| prefix.starts_with(other)),
                recorder: recorder.clone(),
                gauges: OnceLock::new(),
                requests: PREFIX_REQUESTS.counter(recorder, &labels),
            }
        });
        (!prefixes.is_empty()).then(|| Arc::new(PrefixMetrics(series.collect())))
    }

    /// Counts a request for each prefix of `key`.
    pub fn count_request(&self, key: &[u8]) {
        // Every prefix of the key is also a prefix of the last entry that does not sort after the key.
        let mut next = self
            .0
            .partition_point(|series| *series.prefix <= *key)
            .checked_sub(1);
        while let Some(series) = next.map(|index| &self.0[index]) {
            if key.starts_with(&series.prefix) {
                series.requests.increment(1);
            }
            next = series.parent;
        }
    }

    /// Measures the prefixes periodically until the future is dropped.
    pub async fn measure(self: Arc<Self>, backend: Arc<impl ServerBackend>) {
        loop {
            let mut scan_time = Duration::ZERO;
            for series in &self.0 {
                let prefix = Arc::clone(&series.prefix);
                // Time only the scan. Counting the wait for a thread would make the gauges stale under overload.
                let measurement = backend.offload().read(backend.reader(), move |reader| {
                    let started = Instant::now();
                    Ok((
                        usage::report_store(reader, &prefix, 0)?.total,
                        started.elapsed(),
                    ))
                });
                // On failure, keep the previous values.
                if let Ok((Some(sizes), elapsed)) = measurement.await {
                    series.publish(sizes);
                    scan_time += elapsed;
                }
            }
            sleep(MIN_DELAY.max(DELAY_FACTOR * scan_time)).await;
        }
    }
}

impl Series {
    fn publish(&self, sizes: Sizes) {
        let [live_bytes, history_bytes, keys] = self.gauges.get_or_init(|| {
            let prefix = String::from_utf8_lossy(&self.prefix);
            let labels = [("prefix", &*prefix)];
            [
                PREFIX_LIVE_BYTES.gauge(&self.recorder, &labels),
                PREFIX_HISTORY_BYTES.gauge(&self.recorder, &labels),
                PREFIX_KEYS.gauge(&self.recorder, &labels),
            ]
        });
        live_bytes.set(sizes.live_bytes as f64);
        history_bytes.set(sizes.history_bytes as f64);
        keys.set(sizes.keys as f64);
    }
}
