//! Declarations and handles of metrics, for the crates that build on this one; this one has no metrics.
//!
//! The handles are those of the `metrics` crate. Without a recorder they are empty, and using them costs a comparison.

mod declared;
mod recorded;

pub use declared::{Buckets, Labels, Metric, Unit};
pub use recorded::{Counter, Gauge, Histogram, SharedRecorder};

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A sum that only grows.
    Counter,
    /// A value that rises and falls.
    Gauge,
    /// The distribution of many values.
    Histogram,
}
