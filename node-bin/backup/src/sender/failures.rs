//! Counts and logs why the backup falls behind.

use std::{
    fmt::Display,
    time::{Duration, Instant},
};

use node_telemetry::metrics::declared::BACKUP_FAILURES;
use parking_lot::Mutex;
use transport_core::metrics::{Counter, SharedRecorder};

/// Minimum interval between log messages with the same reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The metric label for each [`Reason`], in declaration order.
const LABELS: [&str; 6] = ["bucket", "denied", "overflow", "quorum", "disk", "database"];

#[derive(Clone, Copy)]
pub(super) enum Reason {
    /// The bucket is unreachable, slow, full or gone.
    Bucket,
    /// The bucket rejects the credentials.
    Denied,
    /// The queue was full.
    Overflow,
    /// No read index could be obtained.
    Quorum,
    /// The local copy of the database does not fit on disk or cannot be written.
    Disk,
    /// The database is corrupt or fails to commit.
    Database,
}

pub(super) struct Failures {
    counters: [Counter; LABELS.len()],
    last_logged_at: Mutex<[Option<Instant>; LABELS.len()]>,
}

impl Failures {
    pub(super) fn new(recorder: &SharedRecorder) -> Failures {
        Failures {
            counters: LABELS.map(|label| BACKUP_FAILURES.counter(recorder, &[("reason", label)])),
            last_logged_at: Mutex::default(),
        }
    }

    pub(super) fn report(&self, reason: Reason, error: &dyn Display) {
        let index = reason as usize;
        self.counters[index].increment(1);
        let last_logged_at = &mut self.last_logged_at.lock()[index];
        if last_logged_at.is_none_or(|logged_at| logged_at.elapsed() >= LOG_INTERVAL) {
            *last_logged_at = Some(Instant::now());
            tracing::warn!(reason = LABELS[index], %error, "the backup falls behind");
        }
    }
}
