//! The notifications of a watch stream. If several watchers of a stream get the same events, they share a notification.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::Relaxed},
};

use crate::mvcc::Event;

/// The id in responses that concern no single watcher.
pub const NO_WATCHER: i64 = -1;

/// The bytes in all batches of a hub. A batch counts once, however many streams hold it.
#[derive(Clone, Debug, Default)]
pub(super) struct BatchedBytes(Arc<AtomicUsize>);

impl BatchedBytes {
    pub(super) fn get(&self) -> usize {
        self.0.load(Relaxed)
    }
}

/// Events that any number of watchers share.
#[derive(Debug)]
pub struct EventBatch {
    events: Vec<Event>,
    weight: usize,
    batched: BatchedBytes,
}

impl Drop for EventBatch {
    fn drop(&mut self) {
        self.batched.0.fetch_sub(self.weight, Relaxed);
    }
}

impl EventBatch {
    /// A batch of at least one event.
    pub(super) fn new(events: Vec<Event>, batched: &BatchedBytes) -> Self {
        let weight = events.iter().map(Event::weight).sum();
        batched.0.fetch_add(weight, Relaxed);
        let batched = batched.clone();
        EventBatch {
            events,
            weight,
            batched,
        }
    }

    /// The events by revision.
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Bytes of memory that the batch keeps alive.
    pub fn weight(&self) -> usize {
        self.weight
    }

    /// Main revision of the first event.
    pub(super) fn first_revision(&self) -> i64 {
        self.events.first().map_or(0, |event| event.revision().main)
    }

    /// Main revision of the last event.
    pub(super) fn last_revision(&self) -> i64 {
        self.events.last().map_or(0, |event| event.revision().main)
    }
}

/// One notification for the client of a watch stream.
#[derive(Clone, Debug)]
pub struct Notification {
    /// The watcher that it concerns, or [`NO_WATCHER`].
    pub watch_id: i64,
    /// Further watchers of the stream that get the same events.
    pub others: Vec<i64>,
    /// The revision in the header. For events it is that of the last one.
    pub revision: i64,
    /// What is reported.
    pub content: Content,
}

/// What a notification reports.
#[derive(Clone, Debug)]
pub enum Content {
    /// The watcher was created.
    Created,
    /// The watcher was not created, for this reason.
    Refused(String),
    /// The watcher was canceled by the client.
    Canceled,
    /// The watcher was canceled: its next revision is compacted. Holds the revision of the compaction.
    Compacted(i64),
    /// All events up to the header's revision were sent.
    Progress,
    /// Watched keys have changed.
    Events {
        /// The changes.
        batch: Arc<EventBatch>,
        /// Whether the client wants the previous record of each key.
        prev_kv: bool,
        /// Whether the client accepts the batch in several messages.
        fragment: bool,
    },
}

impl Notification {
    /// A notification for one watcher.
    pub(super) fn new(watch_id: i64, revision: i64, content: Content) -> Notification {
        Notification {
            watch_id,
            others: Vec::new(),
            revision,
            content,
        }
    }

    /// Number of events sent, over all watchers of the notification.
    pub fn event_count(&self) -> usize {
        match &self.content {
            Content::Events { batch, .. } => batch.events.len() * (1 + self.others.len()),
            _ => 0,
        }
    }
}
