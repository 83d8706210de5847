//! Registers metrics with a recorder from the `metrics` crate.

use std::{fmt, sync::Arc};

pub use ::metrics::{Counter, Gauge, Histogram};
use ::metrics::{Key, KeyName, Label, Level, Metadata, Recorder, with_recorder};

use super::Kind;

static METADATA: Metadata<'static> =
    Metadata::new("transport_core", Level::INFO, Some("transport_core"));

/// A handle to the recorder that metrics are registered with. Clones share the same recorder.
///
/// The default is the `metrics` crate's global recorder; until one is installed, nothing is recorded. To run several
/// members in one process with separate metrics, give each its own recorder.
#[derive(Clone, Default)]
pub struct SharedRecorder(Option<Arc<dyn Recorder + Send + Sync>>);

impl SharedRecorder {
    /// Creates a handle that registers metrics with `recorder`.
    pub fn new(recorder: impl Recorder + Send + Sync + 'static) -> Self {
        SharedRecorder(Some(Arc::new(recorder)))
    }

    /// Sets the help text of a metric.
    pub fn describe(&self, kind: Kind, name: &'static str, help: &'static str) {
        let name = KeyName::from_const_str(name);
        let help = help.into();
        self.with(|recorder| match kind {
            Kind::Counter => recorder.describe_counter(name, None, help),
            Kind::Gauge => recorder.describe_gauge(name, None, help),
            Kind::Histogram => recorder.describe_histogram(name, None, help),
        });
    }

    /// Registers and returns the counter with the given name and labels.
    pub fn counter(&self, name: &'static str, labels: &[(&'static str, &str)]) -> Counter {
        self.with(|recorder| recorder.register_counter(&key(name, labels), &METADATA))
    }

    /// Registers and returns the gauge with the given name and labels.
    pub fn gauge(&self, name: &'static str, labels: &[(&'static str, &str)]) -> Gauge {
        self.with(|recorder| recorder.register_gauge(&key(name, labels), &METADATA))
    }

    /// Registers and returns the histogram with the given name and labels.
    pub fn histogram(&self, name: &'static str, labels: &[(&'static str, &str)]) -> Histogram {
        self.with(|recorder| recorder.register_histogram(&key(name, labels), &METADATA))
    }

    fn with<T>(&self, register: impl FnOnce(&dyn Recorder) -> T) -> T {
        match &self.0 {
            Some(recorder) => register(&**recorder),
            None => with_recorder(register),
        }
    }
}

impl fmt::Debug for SharedRecorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Some(_) => "SharedRecorder(own)",
            None => "SharedRecorder(global)",
        })
    }
}

fn key(name: &'static str, labels: &[(&'static str, &str)]) -> Key {
    let labels = labels
        .iter()
        .map(|&(label, value)| Label::new(label, value.to_owned()))
        .collect::<Vec<_>>();
    Key::from_parts(name, labels)
}
