//! A metrics recorder whose values tests can read and wait for.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use metrics::{
    Counter, CounterFn, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use tokio::{sync::watch, time::timeout};

/// How long `wait_until` waits before it fails the test.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Records the value and the update count of each series, keyed by names such as `name{Label=value,…}`. The value of a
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

    /// Waits until the value satisfies the condition. Panics on timeout.
    pub async fn wait_until(&self, name: &str, condition: impl Fn(f64) -> bool) {
        let mut changes = self.0.subscribe();
        let wait = async {
            while !condition(self.value(name)) {
                changes.changed().await.unwrap();
            }
        };
        let is_satisfied = timeout(TIMEOUT, wait).await.is_ok();
        assert!(is_satisfied, "{name} stays at {}", self.value(name));
    }

    fn handle(&self, key: &Key) -> Arc<Handle> {
        let labels = key
            .labels()
            .map(|label| format!("{}={}", label.key(), label.value()));
        let name = match Vec::from_iter(labels).join(",") {
            labels if labels.is_empty() => key.name().to_owned(),
            labels => format!("{}{{{labels}}}", key.name()),
        };
        self.0
            .send_modify(|series| _ = series.entry(name.clone()).or_default());
        Arc::new(Handle(name, self.clone()))
    }
}

/// One series of a recorder.
struct Handle(String, TestRecorder);

impl Handle {
    fn update(&self, change: impl FnOnce(&mut f64)) {
        let Handle(name, TestRecorder(series)) = self;
        series.send_modify(|series| {
            let (value, updates) = series.get_mut(name).unwrap();
            change(value);
            *updates += 1;
        });
    }
}

impl CounterFn for Handle {
    fn increment(&self, delta: u64) {
        self.update(|value| *value += delta as f64);
    }

    fn absolute(&self, new_value: u64) {
        self.update(|value| *value = new_value as f64);
    }
}

impl GaugeFn for Handle {
    fn increment(&self, delta: f64) {
        self.update(|value| *value += delta);
    }

    fn decrement(&self, delta: f64) {
        self.update(|value| *value -= delta);
    }

    fn set(&self, new_value: f64) {
        self.update(|value| *value = new_value);
    }
}

impl HistogramFn for Handle {
    fn record(&self, _: f64) {
        self.update(|samples| *samples += 1.0);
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
