//! Counters, which many threads can increment without contending for shared memory, and which are cheap to render.
//!
//! Counters make up most of the series. The exporter would copy, sanitize and hash their labels for every scrape, so they
//! are kept here, with their labels already formatted. Gauges and histograms go to the exporter.
//!
//! Invariant: rendered metrics include every increment made before rendering.

use std::{
    collections::BTreeMap,
    fmt::Write,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use metrics::{
    Counter, CounterFn, Gauge, Histogram, Key, KeyName, Label, Metadata, Recorder, SharedString,
    Unit,
};
use metrics_exporter_prometheus::formatting::{
    sanitize_label_key, sanitize_label_value, sanitize_metric_name, write_help_line,
    write_type_line,
};
use parking_lot::RwLock;

use crate::per_thread::PerThread;

/// A recorder whose counters have a cell for each thread.
pub(super) struct ShardedRecorder<R> {
    pub exporter: R,
    pub counters: Arc<Counters>,
}

/// All counters, by name.
#[derive(Default)]
pub(super) struct Counters(RwLock<BTreeMap<String, Family>>);

#[derive(Default)]
struct Family {
    help: Option<SharedString>,
    /// The series, by their formatted labels.
    series: BTreeMap<Box<str>, Arc<ShardedCounter>>,
}

impl Counters {
    /// Appends the series for whose name and formatted labels `is_wanted` returns `true`.
    pub(super) fn render(&self, text: &mut String, is_wanted: impl Fn(&str, &str) -> bool) {
        for (name, family) in self.0.read().iter() {
            let series = family.series.iter();
            let mut series = series
                .filter(|(labels, _)| is_wanted(name, labels))
                .peekable();
            if series.peek().is_none() {
                continue;
            }
            if let Some(help) = &family.help {
                write_help_line(text, name, None, None, help);
            }
            write_type_line(text, name, None, None, "counter");
            for (labels, counter) in series {
                // Writing to a string cannot fail.
                let _ = writeln!(text, "{name}{labels} {}", counter.value());
            }
            text.push('\n');
        }
    }
}

#[derive(Default)]
struct ShardedCounter {
    /// The per-thread cells. They are allocated on the first increment, because most counters, such as those of rare
    /// errors, stay at zero.
    cells: OnceLock<PerThread<AtomicU64>>,
    /// The amount by which absolute values have raised the counter.
    offset: AtomicU64,
}

impl ShardedCounter {
    fn increments(&self) -> u64 {
        let cells = self.cells.get().into_iter().flat_map(PerThread::all);
        cells.fold(0, |sum, cell| sum.wrapping_add(cell.load(Relaxed)))
    }

    fn value(&self) -> u64 {
        self.increments().wrapping_add(self.offset.load(Relaxed))
    }
}

impl CounterFn for ShardedCounter {
    fn increment(&self, value: u64) {
        let cells = self.cells.get_or_init(PerThread::default);
        cells.own().fetch_add(value, Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.offset
            .fetch_max(value.saturating_sub(self.increments()), Relaxed);
    }
}

/// Formats the labels of a series, with their braces.
fn format_labels(key: &Key) -> Box<str> {
    let labels = key.labels().map(|label| {
        format!(
            "{}=\"{}\"",
            sanitize_label_key(label.key()),
            sanitize_label_value(label.value())
        )
    });
    match Vec::from_iter(labels).join(",") {
        labels if labels.is_empty() => labels.into(),
        labels => format!("{{{labels}}}").into(),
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
    fn describe_counter(&self, key: KeyName, _: Option<Unit>, description: SharedString) {
        let mut families = self.counters.0.write();
        let family = families
            .entry(sanitize_metric_name(key.as_str()))
            .or_default();
        family.help.get_or_insert(description);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.exporter.describe_gauge(key, unit, description);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, description: SharedString) {
        self.exporter.describe_histogram(key, unit, description);
    }

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let labels = format_labels(&normalize_key(key));
        let mut families = self.counters.0.write();
        let family = families
            .entry(sanitize_metric_name(key.name()))
            .or_default();
        Counter::from_arc(family.series.entry(labels).or_default().clone())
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
        for (value, expected) in [(5, 1041), (2000, 2000), (1500, 2000)] {
            retained.absolute(value);
            assert!(has_count(expected));
        }
    }

    #[test]
    fn brief_output_omits_completed_rpcs_other_than_snapshot() {
        let metrics = Metrics::new().unwrap();
        let series = [
            ("grpc_server_handled_total", "Put"),
            ("grpc_server_handled_total", "Snapshot"),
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
