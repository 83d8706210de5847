//! Metric declarations and handles for the crates built on this one. This crate records no metrics itself.
//!
//! The handles come from the `metrics` crate. Without a recorder they are no-ops that cost a single comparison.

mod declaration;
mod recorder;

pub use declaration::{Buckets, Labels, Metric, Unit};
pub use recorder::{Counter, Gauge, Histogram, SharedRecorder};

/// The type of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A cumulative value that only increases.
    Counter,
    /// A value that can go up and down.
    Gauge,
    /// A distribution of observed values.
    Histogram,
}
