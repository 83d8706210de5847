//! A counter with one label whose value varies, such as a reason or a cause.

use std::sync::OnceLock;

use transport_core::metrics::{Counter, Labels, Metric, SharedRecorder};

/// One counter per value of a label. A value's series is registered when the value is first counted.
///
/// Only a few label values ever occur, so the counters are stored in an append-only list that is read without locking.
pub(crate) struct CounterVec {
    recorder: SharedRecorder,
    metric: &'static Metric,
    /// The labels that do not vary.
    labels: Vec<(&'static str, String)>,
    /// Name of the label that varies.
    label: &'static str,
    head: OnceLock<Box<CounterNode>>,
}

struct CounterNode {
    value: &'static str,
    counter: Counter,
    next: OnceLock<Box<CounterNode>>,
}

impl CounterVec {
    pub(crate) fn new(
        recorder: &SharedRecorder,
        metric: &'static Metric,
        labels: &Labels<'_>,
        label: &'static str,
    ) -> Self {
        let to_owned = |&(name, value): &(&'static str, &str)| (name, value.to_owned());
        CounterVec {
            recorder: recorder.clone(),
            metric,
            labels: labels.iter().map(to_owned).collect(),
            label,
            head: OnceLock::new(),
        }
    }

    /// Registers the series for these label values up front, starting at 0. Alerts need this, because a rate query
    /// would otherwise miss the first increment.
    pub(crate) fn starting_at_zero(self, values: impl IntoIterator<Item = &'static str>) -> Self {
        for value in values {
            self.register(value).counter.increment(0);
        }
        self
    }

    /// Adds `amount` to the counter of `value`.
    pub(crate) fn count(&self, value: &'static str, amount: usize) {
        if amount == 0 {
            return;
        }
        let mut slot = &self.head;
        loop {
            let node = slot.get_or_init(|| Box::new(self.register(value)));
            if node.value == value {
                return node.counter.increment(amount as u64);
            }
            slot = &node.next;
        }
    }

    #[cold]
    fn register(&self, value: &'static str) -> CounterNode {
        let fixed_labels = self
            .labels
            .iter()
            .map(|(name, value)| (*name, value.as_str()));
        let labels: Vec<_> = fixed_labels.chain([(self.label, value)]).collect();
        CounterNode {
            value,
            counter: self.metric.counter(&self.recorder, &labels),
            next: OnceLock::new(),
        }
    }
}
