//! Reports snapshot transfer progress in metrics and logs.

use std::time::Duration;

use tokio::time::Instant;
use transport_core::{MemberId, metrics::Gauge};

/// Interval between progress log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The progress of one snapshot. Its gauges return to 0 when it is dropped.
pub(crate) struct Progress {
    peer: MemberId,
    /// `send` or `receive`.
    direction: &'static str,
    /// Total size in bytes. Unknown if the sender is an etcd member.
    total: Option<u64>,
    transferred: u64,
    /// Gauges for the total and the transferred bytes. They are incremented and decremented rather than set, because a
    /// new transfer may start before the previous transfer's `Progress` is dropped.
    gauges: [Gauge; 2],
    logged_at: Instant,
}

impl Progress {
    pub(crate) fn new(
        peer: MemberId,
        direction: &'static str,
        total: Option<u64>,
        gauges: [Gauge; 2],
    ) -> Progress {
        gauges[0].increment(total.unwrap_or(0) as f64);
        Progress {
            peer,
            direction,
            total,
            transferred: 0,
            gauges,
            logged_at: Instant::now(),
        }
    }

    pub(crate) fn transferred(&self) -> u64 {
        self.transferred
    }

    /// Sets the number of database bytes transferred so far.
    pub(crate) fn set(&mut self, transferred: u64) {
        self.gauges[1].increment(transferred as f64 - self.transferred as f64);
        self.transferred = transferred;
        if self.logged_at.elapsed() >= LOG_INTERVAL {
            self.logged_at = Instant::now();
            tracing::info!(
                "remote-peer-id" = %self.peer,
                direction = self.direction,
                "transferred-bytes" = transferred,
                bytes = self.total,
                "database snapshot transfer is in progress"
            );
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.gauges[0].decrement(self.total.unwrap_or(0) as f64);
        self.gauges[1].decrement(self.transferred as f64);
    }
}
