//! Limits on the watch hub's work per step and on its memory usage.

use super::chunk::ChunkLimits;
use crate::mvcc::Event;

/// The limits of a hub.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limits {
    /// Maximum size in bytes of the events in one stream's queue. Once it is reached, the stream's watchers fall behind
    /// and later catch up from the store.
    pub queue_bytes: usize,
    /// If the ordinary events in all queues together exceed this many bytes, the [tight](Limits::tight) limits apply.
    pub total_bytes: usize,
    /// A revision whose watched events take at most this many bytes is ordinary, and never waits for memory. Larger ones
    /// count against [`ChunkLimits::revision_bytes`] instead of `total_bytes` until they have been sent.
    pub ordinary_bytes: usize,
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

/// This fits the largest default request together with its previous value.
const ORDINARY_REVISION_BYTES: usize = 4 << 20;

impl Limits {
    /// Sets the limit that large revisions share.
    pub(super) fn limit_revisions(&mut self, bytes: usize) {
        self.step.revision_bytes = bytes;
        self.round.revision_bytes = bytes;
        self.ordinary_bytes = ORDINARY_REVISION_BYTES.min(bytes);
    }

    /// Returns whether any revision among these events is too large to be ordinary.
    pub(super) fn has_large_revision(&self, events: &[Event]) -> bool {
        let mut revisions = events.chunk_by(|a, b| a.revision().main == b.revision().main);
        revisions
            .any(|events| events.iter().map(Event::weight).sum::<usize>() > self.ordinary_bytes)
    }

    /// Deducts the large revisions that streams still hold from the limit for the next one.
    pub(super) fn minus_held(mut self, held_bytes: usize) -> Limits {
        for bytes in [
            &mut self.step.revision_bytes,
            &mut self.round.revision_bytes,
        ] {
            *bytes = bytes.saturating_sub(held_bytes).max(self.ordinary_bytes);
        }
        self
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
            ordinary_bytes: usize::MAX,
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
