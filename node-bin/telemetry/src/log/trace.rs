//! Logs slow operations in etcd's trace format (etcd: pkg/traceutil), which troubleshooting guides quote.

use std::time::Duration;

use jiff::Timestamp;
use node_go::duration;

/// Operations that take longer than this are logged. The threshold is the same as etcd's.
pub const TRACED_AFTER: Duration = Duration::from_millis(100);

/// Logs an operation that has just finished.
pub fn trace(operation: &str, detail: &str, elapsed: Duration) {
    let end = Timestamp::now();
    let trace_id = rand::random::<u32>() >> 1;
    tracing::info!(
        detail = format!("{{{detail}}}"),
        duration = duration::format(elapsed),
        start = %end.saturating_sub(elapsed).unwrap_or_default(),
        %end,
        steps = ?[""; 0],
        step_count = 0,
        "trace[{trace_id}] {operation}"
    );
}
