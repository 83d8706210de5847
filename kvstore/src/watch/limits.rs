//! Limits on the watch hub's work per step and on its memory usage.

use super::chunk::ChunkLimits;

/// The limits of a hub.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Maximum size in bytes of the events in one stream's queue. Once it is reached, the stream's watchers fall behind
    /// and later catch up from the store.
    pub queue_bytes: usize,
    /// If the events in all queues together exceed this many bytes, the [tight](Limits::tight) limits apply.
    pub total_bytes: usize,
    /// Maximum amount of history to read per delivery of published events. It is small, because delivery runs on a
    /// thread that also serves sockets.
    pub step: ChunkLimits,
    /// Maximum number of notifications per delivery. A revision with more watchers takes several deliveries.
    pub step_notifications: usize,
    /// Maximum amount of history to read per catch-up round.
    pub round: ChunkLimits,
    /// Maximum number of watchers per catch-up round.
    pub round_watchers: usize,
    /// Unsynced watchers are served in the same catch-up round if their next revisions differ by less than this.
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
    /// Sets the size above which a revision is large.
    pub(super) fn set_revision_bytes(&mut self, bytes: usize) {
        self.step.revision_bytes = bytes;
        self.round.revision_bytes = bytes;
    }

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
            step: ChunkLimits {
                rows: 256,
                bytes: 1 << 20,
                revision_bytes: usize::MAX,
            },
            step_notifications: 4096,
            round: ChunkLimits {
                rows: 16 << 10,
                bytes: 1 << 20,
                revision_bytes: usize::MAX,
            },
            round_watchers: 4096,
            round_revisions: 4096,
            locked_revisions: 256,
            batch_bytes: 512 << 10,
        }
    }
}
