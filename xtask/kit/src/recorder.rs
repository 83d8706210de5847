//! A metrics recorder whose values tests can read and wait for.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use tokio::{sync::watch, time::timeout};

/// A test that waits this long has failed.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The value of each series and the number of its updates, by names such as `name{Label=value,…}`. The value of a
/// histogram is its number of samples.
#[derive(Clone, Default)]
pub struct TestRecorder(watch::Sender<BTreeMap<String, (f64, u64)>>);

impl TestRecorder {
    /// The value of a series; 0 if there is none.
    pub fn value(&self, name: &str) -> f64 {
        self.0.borrow().get(name).map_or(0.0, |series| series.0)
    }

    /// How often a series was updated.
    pub fn updates(&self, name: &str) -> u64 {
        self.0.borrow().get(name).map_or(0, |series| series.1)
    }

    /// The names of all series.
    pub fn names(&self) -> Vec<String> {
        self.0.borrow().keys().cloned().collect()
    }

    /// Waits until the value fulfils the condition. Panics at the deadline.
    pub async fn until(&self, name: &str, wanted: impl Fn(f64) -> bool) {
        let mut changes = self.0.subscribe();
        let waiting = async {
            while !wanted(self.value(name)) {
                changes.changed().await.unwrap();
            }
        };
        let is_so = timeout(TIMEOUT, waiting).await.is_ok();
        assert!(is_so, "{name} stays at {}", self.value(name));
    }

    fn handle(&self, key: &Key) -> Arc<Handle> {
        let labels = key
            .labels()
            .map(|of| format!("{}={}", of.key(), of.value()));
        let name = match Vec::from_iter(labels).join(",") {
            labels if labels.is_empty() => key.name().to_owned(),
            labels => format!("{}{{{labels}}}", key.name()),
        };
        self.0
            .send_modify(|all| _ = all.entry(name.clone()).or_default());
        Arc::new(Handle(name, self.clone()))
    }
}

/// One series of a recorder.
struct Handle(String, TestRecorder);

impl Handle {
    fn change(&self, change: impl FnOnce(&mut f64)) {
        let Handle(name, TestRecorder(all)) = self;
        all.send_modify(|all| {
            let (value, updates) = all.get_mut(name).unwrap();
            change(value);
            *updates += 1;
        });
    }
}

impl CounterFn for Handle {
    fn increment(&self, by: u64) {
        self.change(|value| *value += by as f64);
    }

    fn absolute(&self, to: u64) {
        self.change(|value| *value = to as f64);
    }
}

impl GaugeFn for Handle {
    fn increment(&self, by: f64) {
        self.change(|value| *value += by);
    }

    fn decrement(&self, by: f64) {
        self.change(|value| *value -= by);
    }

    fn set(&self, to: f64) {
        self.change(|value| *value = to);
    }
}

impl HistogramFn for Handle {
    fn record(&self, _: f64) {
        self.change(|samples| *samples += 1.0);
    }
}

impl Recorder for TestRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.handle(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.handle(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.handle(key))
    }
}
