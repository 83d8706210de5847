//! Large revisions, whose events stay in the store until a client is ready for them.
//!
//! The hub scans a large revision once, to find out which watchers have events in it. It queues a [`LargeRevision`] for
//! each of them, which the stream's owner sends in chunks, like a large range response.
//!
//! Invariants:
//!
//! 1. The memory for a watcher does not depend on the size of the revision, and no watcher waits for another stream.
//! 2. The messages are the same as if the events were in memory.
//! 3. A large revision neither unsyncs nor cancels a watcher whose queue has room. From the scan until it has been
//!    sent, it delays compaction as a [`Deferred`](crate::Deferred) does.

use std::{
    collections::BTreeMap,
    fmt,
    ops::ControlFlow,
    panic::{RefUnwindSafe, UnwindSafe},
    sync::Arc,
    task::Waker,
};

use super::{
    interval_index::IntervalIndex,
    notification::{Content, Notification},
    registry::{Registry, SyncState},
};
use crate::{
    Reader, StreamedResponse,
    error::ApplyError,
    mvcc::{
        EventKind, Revision,
        deferred::{ReadPin, SharedKeyspace},
        index::Pin,
        keyspace::Keyspace,
        row::RowHead,
        streaming::EventCursor,
    },
    pb::etcdserverpb::{ResponseHeader, WatchResponse},
    reader::Shared,
};

/// One watcher's events of a revision that is too large to hold in memory. Compaction waits for this value as it does
/// for a [`Deferred`](crate::Deferred).
#[derive(Clone)]
pub struct LargeRevision {
    watch_id: i64,
    allows_fragments: bool,
    cursor: EventCursor,
    pin: Arc<ReadPin>,
}

// The public `Content` enum must stay unwind safe. These impls are sound because the value only reads from the store.
impl UnwindSafe for LargeRevision {}
impl RefUnwindSafe for LargeRevision {}

/// A `WatchResponse` with events of a [`LargeRevision`].
#[non_exhaustive]
pub struct LargeMessage {
    /// The encoded message.
    pub response: StreamedResponse,
    /// The key of its first event.
    pub first_key: Vec<u8>,
    /// The events that must follow, if the message is a fragment.
    pub rest: Option<LargeRevision>,
}

impl LargeRevision {
    /// Prepares the first message. `header` and `fragment_bytes` are as for [`Notification::messages`]. This may block
    /// on disk I/O.
    ///
    /// # Errors
    /// Returns `Compacted` if the client has taken too long, `Interrupted` if `reader` is canceled, or `Backend` if the
    /// store is corrupt. The stream cannot continue after an error, because its watcher would miss events.
    pub fn message(
        &self,
        reader: &Reader,
        header: &ResponseHeader,
        fragment_bytes: usize,
    ) -> Result<LargeMessage, ApplyError> {
        let head = WatchResponse {
            header: Some(ResponseHeader {
                revision: self.cursor.next.main,
                ..*header
            }),
            watch_id: self.watch_id,
            ..Default::default()
        };
        let max_bytes = if self.allows_fragments {
            fragment_bytes
        } else {
            usize::MAX
        };
        let mut rest = self.clone();
        let (response, first_key) =
            (rest.cursor).next_message(&self.pin, head, max_bytes, &reader.cancellation)?;
        Ok(LargeMessage {
            response,
            first_key,
            rest: (rest.cursor.count > 0).then_some(rest),
        })
    }

    pub(super) fn event_count(&self) -> usize {
        self.cursor.count
    }
}

impl fmt::Debug for LargeRevision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LargeRevision")
            .field("revision", &self.cursor.next.main)
            .field("events", &self.cursor.count)
            .finish_non_exhaustive()
    }
}

/// The watched intervals that have events in a large revision.
pub(super) struct Scan {
    pub revision: i64,
    /// By the interval's ID in the index.
    matches: BTreeMap<u32, Matches>,
    keyspace: Arc<SharedKeyspace>,
    /// The revision that streams must pin: the previous one, unless it has been compacted already.
    oldest_revision: i64,
    /// Holds back compaction until the streams have pins of their own.
    _pin: Pin,
}

/// The events of one interval.
struct Matches {
    first: Revision,
    puts: usize,
    deletes: usize,
}

impl Scan {
    /// Scans a revision for the intervals in `index`. This may block on disk I/O. Returns `None` if the revision has been
    /// compacted, or a snapshot has replaced the keyspace.
    pub(super) fn read(
        shared: &Shared,
        keyspace: &Arc<Keyspace>,
        index: &IntervalIndex,
        revision: i64,
    ) -> Result<Option<Scan>, ApplyError> {
        let state = shared.load().state.clone();
        let pin = keyspace.index.pin(|| revision - 1);
        let floor = keyspace.index.floor();
        if floor > revision || !Arc::ptr_eq(&state.keyspace, keyspace) {
            return Ok(None);
        }
        let mut matches = BTreeMap::new();
        let view = keyspace.unpinned_view();
        let rows = view.read_state();
        rows.for_each_row(Revision::new(revision, 0), revision, &mut |row_key, row| {
            let first = row_key.revision;
            let head =
                RowHead::parse(row.as_slice()).ok_or_else(|| rows.corrupt_row_error(first))?;
            index.for_each_containing(head.key, |interval| {
                let matches = matches.entry(interval).or_insert(Matches {
                    first,
                    puts: 0,
                    deletes: 0,
                });
                matches.puts += usize::from(!row_key.tombstone);
                matches.deletes += usize::from(row_key.tombstone);
            });
            Ok(ControlFlow::Continue(()))
        })?;
        Ok(Some(Scan {
            revision,
            matches,
            keyspace: state.response_keyspace,
            oldest_revision: floor.max(revision - 1),
            _pin: pin,
        }))
    }
}

impl Registry {
    /// Queues a large revision for those `watchers` that have events in it and still need it. Each is given by its key
    /// and its interval's ID in the scan. Returns the number of events.
    pub(super) fn send_large(
        &mut self,
        scan: &Scan,
        watchers: impl Iterator<Item = (u32, u32)>,
        wakers: &mut Vec<Waker>,
    ) -> usize {
        let bytes_max = self.current_limits().queue_bytes;
        // A stream's watchers share a pin, so that it does not expire for those that wait for their turn.
        let mut pins = BTreeMap::new();
        let mut queued = 0;
        for (key, interval) in watchers {
            let watcher = &mut self.watchers[key as usize];
            let Some(matches) = scan.matches.get(&interval) else {
                continue;
            };
            let options = watcher.options;
            let count = usize::from(!options.no_put) * matches.puts
                + usize::from(!options.no_delete) * matches.deletes;
            if count == 0 || watcher.next_revision > scan.revision {
                continue;
            }
            let (key, range_end) = self.groups[watcher.group as usize].interval.to_range();
            let pin = pins.entry(watcher.stream);
            let events = LargeRevision {
                watch_id: watcher.id,
                allows_fragments: options.fragment,
                cursor: EventCursor {
                    next: matches.first,
                    offset: 0,
                    count,
                    key,
                    range_end,
                    excluded: [EventKind::Put, EventKind::Delete]
                        .into_iter()
                        .find(|kind| !options.wants(*kind)),
                    prev_kv: options.prev_kv && scan.oldest_revision < scan.revision,
                    is_fragmented: false,
                },
                pin: pin
                    .or_insert_with(|| ReadPin::new(&scan.keyspace, scan.oldest_revision))
                    .clone(),
            };
            let content = Content::LargeRevision(Box::new(events));
            let notification = Notification::new(watcher.id, scan.revision, content);
            let queue = &self.streams[watcher.stream as usize].queue;
            if queue.lock().push_large(notification, bytes_max, wakers) {
                watcher.record_queued(scan.revision);
                queued += count;
            } else {
                self.unsynced_count += usize::from(watcher.sync_state == SyncState::Synced);
                watcher.next_revision = scan.revision;
                watcher.sync_state = SyncState::Blocked;
            }
        }
        queued
    }
}
