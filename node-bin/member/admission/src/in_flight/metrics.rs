//! Admission control metrics, and rate limiting for its log messages.

use std::time::Duration;

use node_telemetry::metrics::declared::*;
use parking_lot::Mutex;
use tokio::time::Instant;
use transport_core::metrics::{Counter, Gauge, Histogram, SharedRecorder};

use super::Kind;

/// The metrics for one kind of resource.
pub(super) struct KindMetrics {
    /// The kind's name in metric labels and log messages.
    pub(super) name: &'static str,
    pub(super) used: Gauge,
    pub(super) limit: Gauge,
    pub(super) waiting: Gauge,
    pub(super) waits: Histogram,
    pub(super) rejected: Counter,
}

/// Registers the counter of stalls.
pub(super) fn register_stalls(recorder: &SharedRecorder) -> Counter {
    IN_FLIGHT_STALLS.counter(recorder, &[])
}

pub(super) fn register_kind(recorder: &SharedRecorder, kind: Kind) -> KindMetrics {
    let name = match kind {
        Kind::Arrived => "arrived",
        Kind::Request => "request",
        Kind::Retained => "whole",
        Kind::Proposal => "proposal",
        Kind::UrgentProposal => "urgent_proposal",
        Kind::Response => "answer",
        Kind::Read => "read",
        Kind::Scan => "scan",
    };
    let labels = [("kind", name)];
    KindMetrics {
        name,
        used: IN_FLIGHT_BYTES.gauge(recorder, &labels),
        limit: IN_FLIGHT_LIMIT.gauge(recorder, &labels),
        waiting: IN_FLIGHT_WAITING.gauge(recorder, &labels),
        waits: IN_FLIGHT_WAITS.histogram(recorder, &labels),
        rejected: IN_FLIGHT_REFUSED.counter(recorder, &labels),
    }
}

/// Limits how often a line is logged.
#[derive(Default)]
pub(super) struct LogRateLimiter(Mutex<Option<Instant>>);

impl LogRateLimiter {
    /// Whether the message should be logged now.
    pub(super) fn should_log(&self) -> bool {
        let now = Instant::now();
        let mut last = self.0.lock();
        let should_log = last.is_none_or(|last| now >= last + Duration::from_secs(60));
        if should_log {
            *last = Some(now);
        }
        should_log
    }
}
