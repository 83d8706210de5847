//! The notifications of a watch stream. If several watchers of a stream get the same events, they share a notification.

use std::{
    ops::{Deref, Range},
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use super::{chunk::LARGE_REVISION_ROWS, signal::Signal};
use crate::mvcc::Event;

/// The watch ID used in responses that do not refer to a specific watcher.
pub const NO_WATCHER: i64 = -1;

/// The total size in bytes of a set of event batches. Each batch is counted once, no matter how many streams hold it.
#[derive(Clone, Debug, Default)]
pub(super) struct BatchedBytes(Arc<Total>);

#[derive(Debug, Default)]
struct Total {
    bytes: AtomicUsize,
    /// The size of all batches that were ever created.
    created_bytes: AtomicU64,
    /// Fires whenever a batch is dropped. Only the total for large revisions has a signal.
    released: Option<Arc<Signal>>,
}

impl BatchedBytes {
    /// Creates the total for large revisions, whose memory other watchers may be waiting for.
    pub(super) fn for_large_revisions(released: Arc<Signal>) -> BatchedBytes {
        BatchedBytes(Arc::new(Total {
            released: Some(released),
            ..Total::default()
        }))
    }

    pub(super) fn get(&self) -> usize {
        self.0.bytes.load(Relaxed)
    }

    /// Returns the size of all batches so far, including those that have been dropped.
    pub(super) fn created_bytes(&self) -> u64 {
        self.0.created_bytes.load(Relaxed)
    }
}

/// A list of events. A long list is reference-counted, so that batches do not have to copy it.
#[derive(Debug)]
pub(super) enum Events {
    Owned(Vec<Event>),
    Shared(Arc<Vec<Event>>, Range<usize>),
}

impl Events {
    pub(super) fn new(events: Vec<Event>) -> Events {
        match events.len() {
            ..=LARGE_REVISION_ROWS => Events::Owned(events),
            len => Events::Shared(Arc::new(events), 0..len),
        }
    }

    /// Returns the events in `range` without copying them. Returns `None` unless they make up most of a long list,
    /// because they keep all of it alive.
    pub(super) fn share(&self, range: Range<usize>) -> Option<Events> {
        let weight = |events: &[Event]| events.iter().map(Event::weight).sum::<usize>();
        match self {
            Events::Shared(all, current_range)
                if range.len() > all.len() / 2
                    && weight(&self[range.clone()]) > weight(all) / 2 =>
            {
                let range = current_range.start + range.start..current_range.start + range.end;
                Some(Events::Shared(all.clone(), range))
            }
            _ => None,
        }
    }
}

impl Deref for Events {
    type Target = [Event];

    fn deref(&self) -> &[Event] {
        match self {
            Events::Owned(events) => events,
            Events::Shared(all, range) => &all[range.clone()],
        }
    }
}

/// A batch of events that any number of watchers can share.
#[derive(Debug)]
pub struct EventBatch {
    events: Events,
    weight: usize,
    batched_bytes: BatchedBytes,
}

impl Drop for EventBatch {
    fn drop(&mut self) {
        let total = &self.batched_bytes.0;
        total.bytes.fetch_sub(self.weight, Relaxed);
        if let Some(released) = &total.released {
            released.notify();
        }
    }
}

impl EventBatch {
    /// Creates a batch of at least one event.
    pub(super) fn new(events: Events, batched_bytes: &BatchedBytes) -> Self {
        let weight = events.iter().map(Event::weight).sum();
        batched_bytes.0.bytes.fetch_add(weight, Relaxed);
        batched_bytes
            .0
            .created_bytes
            .fetch_add(weight as u64, Relaxed);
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

    /// Returns whether the notification counts against the limit for large revisions.
    pub(super) fn is_from_large_revision(&self) -> bool {
        matches!(&self.content, Content::Events { batch, .. } if batch.batched_bytes.0.released.is_some())
    }

    /// Returns the number of events sent, summed over all of the notification's watchers.
    pub fn event_count(&self) -> usize {
        match &self.content {
            Content::Events { batch, .. } => batch.events.len() * (1 + self.others.len()),
            _ => 0,
        }
    }
}
