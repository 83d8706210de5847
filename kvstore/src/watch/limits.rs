//! Limits on the watch hub's work per step and on its memory usage.

use super::piece::PieceLimits;

/// The limits of a hub.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Maximum bytes of events in one stream's queue. Its watchers read any further events from the store later.
    pub queue_bytes: usize,
    /// Total bytes of events across all queues above which the [tight](Limits::tight) limits apply.
    pub total_bytes: usize,
    /// How much one delivery of published events may read. Delivery runs on a thread that also serves sockets.
    pub step: PieceLimits,
    /// Maximum number of notifications per delivery. A revision with more watchers takes several deliveries.
    pub step_notifications: usize,
    /// How much one catch-up round may read.
    pub round: PieceLimits,
    /// Maximum number of watchers per catch-up round.
    pub round_watchers: usize,
    /// Watchers share a round if the revisions they need differ by less than this.
    pub round_revisions: i64,
    /// Maximum number of revisions of history that are read with the registry locked.
    pub locked_revisions: i64,
    /// Target size in bytes of the events in one message during catch-up. A revision is never split. Many clients
    /// reject messages larger than 4 MiB.
    pub batch_bytes: usize,
}

/// Per-stream limit in bytes while the queues exceed their total limit.
const TIGHT_BYTES: usize = 16 << 10;

impl Limits {
    /// Returns the limits that apply while the queues exceed their total limit. An active client still makes progress
    /// in small steps, and a stalled client holds little memory.
    pub(super) fn tight(mut self) -> Limits {
        for bytes in [
            &mut self.queue_bytes,
            &mut self.batch_bytes,
            &mut self.round.bytes,
        ] {
            *bytes = TIGHT_BYTES.min(*bytes);
        }
        self
    }
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            queue_bytes: 1 << 20,
            total_bytes: 64 << 20,
            step: PieceLimits {
                rows: 256,
                bytes: 1 << 20,
            },
            step_notifications: 4096,
            round: PieceLimits {
                rows: 16 << 10,
                bytes: 1 << 20,
            },
            round_watchers: 4096,
            round_revisions: 4096,
            locked_revisions: 256,
            batch_bytes: 512 << 10,
        }
    }
}
