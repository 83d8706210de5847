//! Transport observability: metrics and peer activity.
//!
//! Nothing in this module affects message delivery.

pub(crate) mod activity;
pub(crate) mod counter_vec;
pub(crate) mod link;
pub(crate) mod log_fields;
pub(crate) mod metrics;
pub(crate) mod progress;
pub(crate) mod registry;
pub(crate) mod stale_series;
