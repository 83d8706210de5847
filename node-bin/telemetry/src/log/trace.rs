//! Slow steps in the form of etcd's traces (etcd: pkg/traceutil), which guides for operators quote.

use std::time::Duration;

use jiff::Timestamp;
use node_go::duration;

/// Steps that take longer are logged; etcd's limit.
pub const TRACED_AFTER: Duration = Duration::from_millis(100);

/// Logs a step that has just ended.
pub fn trace(operation: &str, detail: &str, spent: Duration) {
    let end = Timestamp::now();
    let number = rand::random::<u32>() >> 1;
    tracing::info!(
        detail = format!("{{{detail}}}"),
        duration = duration::format(spent),
        start = %end.saturating_sub(spent).unwrap_or_default(),
        %end,
        steps = ?[""; 0],
        step_count = 0,
        "trace[{number}] {operation}"
    );
}
