//! Metric declarations. A crate declares each metric once and obtains its handles from that declaration.

use super::{Counter, Gauge, Histogram, Kind, SharedRecorder};

/// The label names and values of a series.
pub type Labels<'a> = [(&'static str, &'a str)];

/// The declaration of a metric, with everything needed to export and document it.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct Metric {
    /// The name under which the metric is exported.
    pub name: &'static str,
    /// The metric type.
    pub kind: Kind,
    /// The unit of measurement.
    pub unit: Unit,
    /// The label names that every series of this metric has.
    pub labels: &'static [&'static str],
    /// The buckets of a histogram. Configure them in the exporter, because the recorder interface cannot set them.
    pub buckets: Option<Buckets>,
    /// The help text.
    pub help: &'static str,
    /// One sentence explaining what an abnormal value indicates.
    pub bad_value: &'static str,
}

/// A metric's unit of measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Unit {
    /// A number of things or events, or a position such as an index.
    Count,
    /// A boolean: 1 for true, 0 for false.
    Flag,
    /// Bytes.
    Bytes,
    /// Seconds.
    Seconds,
    /// Milliseconds.
    Milliseconds,
}

/// The upper bounds of a histogram's buckets.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub enum Buckets {
    /// Exponential buckets, given as the first bound, the growth factor and the number of bounds.
    Exponential(f64, f64, usize),
    /// An explicit list of bounds, in ascending order.
    Listed(&'static [f64]),
}

impl Buckets {
    /// etcd's most common buckets, from 1 ms to 8 s.
    pub const DEFAULT: Buckets = Buckets::Exponential(0.001, 2.0, 14);

    /// Returns the bounds in ascending order. Exponential bounds are computed by repeated multiplication so that they
    /// match those of the Prometheus Go client exactly.
    pub fn bounds(self) -> Vec<f64> {
        match self {
            Buckets::Exponential(first, factor, count) => {
                let bounds = std::iter::successors(Some(first), |bound| Some(bound * factor));
                bounds.take(count).collect()
            }
            Buckets::Listed(bounds) => bounds.to_vec(),
        }
    }
}

impl Metric {
    /// Creates a metric declaration. Called by [`declare_metrics`](crate::declare_metrics).
    #[doc(hidden)]
    pub const fn new(
        name: &'static str,
        (kind, unit): (Kind, Unit),
        labels: &'static [&'static str],
        buckets: &[Buckets],
        [help, bad_value]: [&'static str; 2],
    ) -> Metric {
        assert!(
            buckets.is_empty() != matches!(kind, Kind::Histogram),
            "a histogram needs buckets, and nothing else has them"
        );
        Metric {
            name,
            kind,
            unit,
            labels,
            buckets: buckets.first().copied(),
            help,
            bad_value,
        }
    }

    /// Registers a series of this counter. The series is exported from then on, starting at 0.
    pub fn counter(&self, recorder: &SharedRecorder, labels: &Labels<'_>) -> Counter {
        self.describe(recorder, Kind::Counter, labels);
        recorder.counter(self.name, labels)
    }

    /// Registers a series of this gauge.
    pub fn gauge(&self, recorder: &SharedRecorder, labels: &Labels<'_>) -> Gauge {
        self.describe(recorder, Kind::Gauge, labels);
        recorder.gauge(self.name, labels)
    }

    /// Registers a series of this histogram.
    pub fn histogram(&self, recorder: &SharedRecorder, labels: &Labels<'_>) -> Histogram {
        self.describe(recorder, Kind::Histogram, labels);
        recorder.histogram(self.name, labels)
    }

    fn describe(&self, recorder: &SharedRecorder, kind: Kind, labels: &Labels<'_>) {
        debug_assert!(
            kind == self.kind
                && labels.len() == self.labels.len()
                && labels.iter().all(|(name, _)| self.labels.contains(name)),
            "{} is not declared as {kind:?} with {labels:?}",
            self.name
        );
        recorder.describe(kind, self.name, self.help);
    }
}

/// Declares a [`Metric`](crate::metrics::Metric) constant for each metric, plus a list of all of them.
///
/// ```
/// use transport_core::metrics::{Buckets, SharedRecorder};
///
/// transport_core::declare_metrics! {
///     pub(crate) ALL;
///     REQUESTS = Counter Count "shop_requests_total" [method],
///         "Requests, by method.", "If it stands still, no customer gets through.";
///     WAIT_TIME = Histogram Seconds "shop_wait_seconds" [] in Buckets::DEFAULT,
///         "Time in the queue.", "Long waits mean too few workers.";
/// }
///
/// REQUESTS.counter(&SharedRecorder::default(), &[("method", "buy")]).increment(1);
/// assert_eq!(ALL[1].buckets.map(|buckets| buckets.bounds().len()), Some(14));
/// ```
#[macro_export]
macro_rules! declare_metrics {
    (
        $visibility:vis $all:ident;
        $(
            $constant:ident = $kind:ident $unit:ident $name:literal [$($label:ident),*] $(in $buckets:expr)?,
            $help:literal, $bad_value:literal;
        )*
    ) => {
        $(
            #[doc = $help]
            $visibility const $constant: $crate::metrics::Metric = $crate::metrics::Metric::new(
                $name,
                ($crate::metrics::Kind::$kind, $crate::metrics::Unit::$unit),
                &[$(stringify!($label)),*],
                &[$($buckets)?],
                [$help, $bad_value],
            );
        )*
        /// All metrics declared in this block.
        $visibility const $all: &[$crate::metrics::Metric] = &[$($constant),*];
    };
}
