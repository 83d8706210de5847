//! The metrics of the budget, and the pace of its log lines.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use transport_core::metrics::{self, Counter, Gauge, Histogram, SharedRecorder};

use super::Kind;

const USED: &str = "node_bin_in_flight_bytes";
const LIMIT: &str = "node_bin_in_flight_limit_bytes";
const WAITING: &str = "node_bin_in_flight_waiting";
const WAITS: &str = "node_bin_in_flight_wait_duration_seconds";
const REFUSED: &str = "node_bin_in_flight_refused_total";
const STALLS: &str = "node_bin_in_flight_stalls_total";

/// The metrics of one kind.
pub(super) struct KindMetrics {
    /// The kind, as labels and the log name it.
    pub(super) name: &'static str,
    pub(super) used: Gauge,
    pub(super) limit: Gauge,
    pub(super) waiting: Gauge,
    pub(super) waits: Histogram,
    pub(super) refused: Counter,
}

/// Describes all metrics. Returns the counter of stalls.
pub(super) fn register(recorder: &SharedRecorder) -> Counter {
    use metrics::Kind::{Counter, Gauge, Histogram};
    #[rustfmt::skip]
    let texts = [
        (Gauge, USED, "Bytes that clients have in flight, without the first few KiB of each connection."),
        (Gauge, LIMIT, "Bytes in flight at which calls begin to wait."),
        (Gauge, WAITING, "Calls that wait for memory or for their turn."),
        (Histogram, WAITS, "Time that calls have waited for memory or for their turn, if they had to."),
        (Counter, REFUSED, "Calls that were refused because too much was in flight."),
        (Counter, STALLS, "Calls and connections that were ended because their client stalled while others waited."),
    ];
    for (kind, name, text) in texts {
        recorder.describe(kind, name, text);
    }
    recorder.counter(STALLS, &[])
}

pub(super) fn of_kind(recorder: &SharedRecorder, kind: Kind) -> KindMetrics {
    let name = match kind {
        Kind::Arrived => "arrived",
        Kind::Request => "request",
        Kind::Whole => "whole",
        Kind::Proposal => "proposal",
        Kind::UrgentProposal => "urgent_proposal",
        Kind::HeadStart => "head_start",
        Kind::Answer => "answer",
        Kind::Read => "read",
        Kind::Scan => "scan",
    };
    let labels = [("kind", name)];
    KindMetrics {
        name,
        used: recorder.gauge(USED, &labels),
        limit: recorder.gauge(LIMIT, &labels),
        waiting: recorder.gauge(WAITING, &labels),
        waits: recorder.histogram(WAITS, &labels),
        refused: recorder.counter(REFUSED, &labels),
    }
}

/// Limits how often a line is logged.
#[derive(Default)]
pub(super) struct OnceAMinute(Mutex<Option<Instant>>);

impl OnceAMinute {
    /// Whether the line is logged now.
    pub(super) fn is_due(&self) -> bool {
        let (now, mut last) = (Instant::now(), self.0.lock());
        let is_due = last.is_none_or(|last| now >= last + Duration::from_secs(60));
        if is_due {
            *last = Some(now);
        }
        is_due
    }
}
