//! Sharded counters, which many threads can increment without contending for shared memory.
//!
//! Each thread increments its own cell. The cells are summed into the exporter's counter before metrics are rendered.
//!
//! Invariant: rendered metrics include every increment made before rendering.

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicU64, Ordering::Relaxed},
};

use metrics::{
    Counter, CounterFn, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString,
    Unit,
};
use parking_lot::Mutex;

use crate::per_thread::PerThread;

/// A recorder whose counters have a cell for each thread.
pub(super) struct ShardedRecorder<R> {
    pub exporter: R,
    pub counters: Arc<Counters>,
}

/// The counters in use.
#[derive(Default)]
pub(super) struct Counters(Mutex<Vec<Weak<ShardedCounter>>>);

impl Counters {
    /// Flushes the per-thread counts to the exporter.
    pub(crate) fn collect(&self) {
        self.0.lock().retain(|counter| {
            let counter = counter.upgrade();
            counter.inspect(|counter| counter.collect()).is_some()
        });
    }
}

struct ShardedCounter {
    /// The per-thread cells. They are allocated on the first increment, because most counters, such as those of rare
    /// errors, stay at zero.
    cells: OnceLock<PerThread<AtomicU64>>,
    exported: Counter,
}

impl ShardedCounter {
    fn collect(&self) {
        for count in self.cells.get().into_iter().flat_map(PerThread::all) {
            match count.swap(0, Relaxed) {
                0 => {}
                count => self.exported.increment(count),
            }
        }
    }
}

impl CounterFn for ShardedCounter {
    fn increment(&self, value: u64) {
        let cells = self.cells.get_or_init(PerThread::default);
        cells.own().fetch_add(value, Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.collect();
        self.exported.absolute(value);
    }
}

impl Drop for ShardedCounter {
    fn drop(&mut self) {
        self.collect();
    }
}

/// Normalises a key for the exporter.
fn normalize_key(key: &Key) -> Key {
    let (name, mut labels) = key.clone().into_parts();
    // Sort labels as etcd does, because some scripts match whole lines of `/metrics`.
    labels.sort_by(|a, b| a.key().cmp(b.key()));
    // The exporter treats a backslash as an escape, so it would render `a\` and `a\\` identically and duplicate a
    // series.
    for label in labels
        .iter_mut()
        .filter(|label| label.value().contains('\\'))
    {
        *label = Label::new(label.key().to_owned(), label.value().replace('\\', r"\\"));
    }
    Key::from_parts(name, labels)
}

impl<R: Recorder> Recorder for ShardedRecorder<R> {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.exporter.describe_counter(key, unit, description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.exporter.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.exporter.describe_histogram(key, unit, description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let counter = Arc::new(ShardedCounter {
            cells: OnceLock::new(),
            exported: self
                .exporter
                .register_counter(&normalize_key(key), metadata),
        });
        self.counters.0.lock().push(Arc::downgrade(&counter));
        Counter::from_arc(counter)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.exporter.register_gauge(&normalize_key(key), metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        self.exporter
            .register_histogram(&normalize_key(key), metadata)
    }
}

#[cfg(test)]
mod tests {
    use std::thread::scope;

    use crate::metrics::Metrics;
    use testkit::scrape::Scrape;

    #[test]
    fn each_label_value_gets_its_own_series_and_round_trips() {
        let fragments = ["", "\\", "\"", "\n", "n", "é}"];
        let mut texts = vec![String::new()];
        for _ in 0..4 {
            let extend = |text: &String| fragments.map(|fragment| format!("{text}{fragment}"));
            texts = texts.iter().flat_map(extend).collect();
        }
        texts.sort();
        texts.dedup();
        let metrics = Metrics::new().unwrap();
        for text in &texts {
            let labels = [("text", text.as_str())];
            metrics.recorder().counter("texts", &labels).increment(1);
        }
        let scrape = Scrape::parse(&metrics.render()).unwrap();
        let parsed = scrape
            .values("texts")
            .flat_map(|sample| sample.label("text"));
        let mut parsed: Vec<_> = parsed.collect();
        parsed.sort_unstable();
        assert_eq!(parsed, texts);
    }

    #[test]
    fn labels_are_sorted_by_name() {
        let metrics = Metrics::new().unwrap();
        let labels = [("type", "unary"), ("code", "OK")];
        let _counter = metrics.recorder().counter("handled_total", &labels);
        let text = metrics.render();
        assert!(
            text.contains("handled_total{code=\"OK\",type=\"unary\"} 0"),
            "{text}"
        );
    }

    #[test]
    fn rendering_includes_counts_from_all_threads_and_dropped_handles() {
        let metrics = Metrics::new().unwrap();
        let counter = || metrics.recorder().counter("counted_total", &[]);
        let retained = counter();
        scope(|threads| {
            for _ in 0..20 {
                threads.spawn(|| (0..50).for_each(|_| retained.increment(1)));
                threads.spawn(|| counter().increment(2));
            }
        });
        let has_count = |count: u64| {
            metrics
                .render()
                .contains(&format!("counted_total {count}\n"))
        };
        assert!(has_count(1040));
        retained.increment(1);
        assert!(has_count(1041));
    }
}
