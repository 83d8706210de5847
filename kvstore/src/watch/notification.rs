//! The notifications of a watch stream. If several watchers of a stream get the same events, they share a notification.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use super::large::LargeRevision;
use crate::mvcc::Event;

/// The watch ID used in responses that do not refer to a specific watcher.
pub const NO_WATCHER: i64 = -1;

/// The total size in bytes of a set of event batches. Each batch is counted once, no matter how many streams hold it.
#[derive(Clone, Debug, Default)]
pub(super) struct BatchedBytes(Arc<AtomicUsize>);

impl BatchedBytes {
    pub(super) fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

/// A batch of events that any number of watchers can share.
#[derive(Debug)]
pub struct EventBatch {
    events: Vec<Event>,
    weight: usize,
    batched_bytes: BatchedBytes,
}

impl Drop for EventBatch {
    fn drop(&mut self) {
        self.batched_bytes.0.fetch_sub(self.weight, Relaxed);
    }
}

impl EventBatch {
    /// Creates a batch of at least one event.
    pub(super) fn new(events: Vec<Event>, batched_bytes: &BatchedBytes) -> Self {
        let weight = events.iter().map(Event::weight).sum();
        batched_bytes.0.fetch_add(weight, Relaxed);
        let batched_bytes = batched_bytes.clone();
        EventBatch {
            events,
            weight,
            batched_bytes,
        }
    }

    /// Returns the events in revision order.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns the memory in bytes that the batch keeps alive.
    pub fn weight(&self) -> usize {
        self.weight
    }

    /// Returns the main revision of the first event.
    pub(super) fn first_revision(&self) -> i64 {
        self.events.first().map_or(0, |event| event.revision().main)
    }

    /// Returns the main revision of the last event.
    pub(super) fn last_revision(&self) -> i64 {
        self.events.last().map_or(0, |event| event.revision().main)
    }
}

/// One notification for the client of a watch stream.
#[derive(Clone, Debug)]
pub struct Notification {
    /// The ID of the watcher that the notification is for, or [`NO_WATCHER`].
    pub watch_id: i64,
    /// The IDs of other watchers on the stream that receive the same events.
    pub others: Vec<i64>,
    /// The revision for the response header. For events, this is the revision of the last event.
    pub revision: i64,
    /// The notification's payload.
    pub content: Content,
}

/// The payload of a notification.
#[derive(Clone, Debug)]
pub enum Content {
    /// The watcher was created.
    Created,
    /// The watcher was not created, for this reason. If the notification has a watch ID, that watcher was canceled because
    /// its [user](super::WatchStream::set_user) has lost access.
    Refused(String),
    /// The watcher was canceled by the client.
    Canceled,
    /// The watcher was canceled because its next revision has been compacted. Holds the compaction revision.
    Compacted(i64),
    /// All events up to the header's revision have been sent.
    Progress,
    /// Watched keys have changed.
    Events {
        /// The changes.
        batch: Arc<EventBatch>,
        /// Whether the client wants the previous record of each key.
        prev_kv: bool,
        /// Whether the client allows the batch to be fragmented into several messages.
        fragment: bool,
    },
    /// Watched keys have changed in a revision that is [too large](super::WatchHub::stream_revisions_above) to hold in
    /// memory.
    LargeRevision(Box<LargeRevision>),
}

impl Notification {
    /// Creates a notification for one watcher.
    pub(super) fn new(watch_id: i64, revision: i64, content: Content) -> Notification {
        Notification {
            watch_id,
            others: Vec::new(),
            revision,
            content,
        }
    }

    /// Returns the number of events sent, summed over all of the notification's watchers.
    pub fn event_count(&self) -> usize {
        match &self.content {
            Content::Events { batch, .. } => batch.events.len() * (1 + self.others.len()),
            Content::LargeRevision(events) => events.event_count(),
            _ => 0,
        }
    }
}
