//! How much the hub does per step, and how much it keeps in memory.

use super::piece::PieceLimits;

/// The limits of a hub.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Bytes of events that one stream's queue holds. Its watchers read further events from the store later.
    pub queue_bytes: usize,
    /// Bytes of events in all queues beyond which the limits are [tight](Limits::tight).
    pub total_bytes: usize,
    /// What one delivery of published events reads. It runs on a thread that also serves sockets.
    pub step: PieceLimits,
    /// Notifications per delivery. A revision with more watchers takes several deliveries.
    pub step_notifications: usize,
    /// What one catch-up round reads.
    pub round: PieceLimits,
    /// Watchers per catch-up round.
    pub round_watchers: usize,
    /// Watchers share a round if the revisions they need differ by less than this.
    pub round_revisions: i64,
    /// Most revisions of history that are read while the registry is locked.
    pub locked_revisions: i64,
    /// Bytes of events per message during catch-up. A revision is never split. Many clients refuse messages above 4
    /// MiB.
    pub batch_bytes: usize,
}

/// Bytes of events for each stream while all queues together are full.
const TIGHT_BYTES: usize = 16 << 10;

impl Limits {
    /// The limits while all queues together are full. A client that reads goes on in small steps, and one that does not
    /// holds little.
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
