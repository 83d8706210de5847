//! Watches. A watcher receives every change to its keys exactly once and in order, starting from any revision that has
//! not been compacted.
//!
//! A [`WatchHub`] tracks all watchers of a store. Each client has a [`WatchStream`] with any number of watchers, from
//! which it receives [`Notification`]s. A client that stops reading its stream only ties up a bounded queue. Its
//! watchers later read the events that they missed from the store (etcd: server/storage/mvcc/watchable_store.go).
//!
//! ```
//! # use std::sync::Arc;
//! # use kvstore::{Store, StoreConfig, backend::memory::MemoryBackend, watch::Content};
//! # use kvstore::pb::etcdserverpb::{InternalRaftRequest, PutRequest, RequestHeader, WatchCreateRequest};
//! # use prost::Message;
//! # let mut store = Store::open_on(StoreConfig::new("unused"), Arc::new(MemoryBackend::default()))?;
//! # let put = InternalRaftRequest {
//! #     header: Some(RequestHeader { id: 7, ..Default::default() }),
//! #     put: Some(PutRequest { key: "greeting".into(), value: "hello".into(), ..Default::default() }),
//! #     ..Default::default()
//! # };
//! let hub = store.watch_hub();
//! let stream = hub.open();
//! stream.create(WatchCreateRequest { key: "greeting".into(), ..Default::default() }, |_, _| Ok(()));
//! assert!(matches!(stream.try_next().unwrap().content, Content::Created));
//!
//! store.apply(1, 1, &put.encode_to_vec().into())?;
//! store.publish()?;
//! while hub.deliver()? {}
//! match stream.try_next().unwrap().content {
//!     Content::Events { batch, .. } => assert_eq!(batch.events()[0].key_value().value, "hello"),
//!     other => panic!("{other:?}"),
//! }
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Invariant: until it is canceled, each watcher receives complete revisions in ascending order, with no gaps or
//! duplicates.

mod access;
mod catch_up;
mod chunk;
mod delivery;
mod encoding;
mod follow;
mod interval_index;
mod large;
mod limits;
mod listing;
mod notification;
mod options;
mod progress;
mod queue;
mod ranges;
mod registry;
mod signal;
#[cfg(test)]
mod tests;

use std::{
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use parking_lot::{Mutex, MutexGuard};

use self::{
    catch_up::catch_up,
    chunk::RowSource,
    follow::follow,
    interval_index::Interval,
    options::Options,
    queue::{Dequeued, Queue},
    registry::{Registry, Stream},
    signal::Signal,
};
pub use self::{
    encoding::{MessageCursor, Messages, WatchMessage},
    large::{LargeMessage, LargeRevision},
    notification::{Content, EventBatch, NO_WATCHER, Notification},
};
use crate::{
    error::ApplyError, mvcc::keyspace::Keyspace, pb::etcdserverpb::WatchCreateRequest,
    reader::Shared,
};

/// etcd's error for a watcher of an empty range.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
/// etcd's error for a watch ID that is already in use.
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Tracks all watchers of a store. Cloning is cheap.
///
/// The hub has no thread or clock of its own. The store's owner drives it with two loops:
///
/// - Wait for [`published`](Self::published), then call [`deliver`](Self::deliver) to send new events to synced
///   watchers, one step at a time. A thread that must not block should call [`try_deliver`](Self::try_deliver) first.
/// - Await [`wait_unsynced`](Self::wait_unsynced), then call [`catch_up`](Self::catch_up) for unsynced watchers.
///   This may block on disk I/O.
///
/// Applying entries never waits for a watcher; it only signals the hub.
#[derive(Clone)]
pub struct WatchHub {
    inner: Arc<Hub>,
}

struct Hub {
    shared: Arc<Shared>,
    registry: Mutex<Registry>,
    /// Fires when new revisions are published. It is muted while there are no watchers.
    published: Signal,
    unsynced: Signal,
}

impl WatchHub {
    pub(crate) fn new(shared: Arc<Shared>) -> Self {
        let hub = Hub {
            shared,
            registry: Mutex::default(),
            published: Signal::default(),
            unsynced: Signal::default(),
        };
        hub.published.set_muted(true);
        WatchHub {
            inner: Arc::new(hub),
        }
    }

    /// Signals that there are new revisions. Never blocks.
    pub(crate) fn publish(&self) {
        self.inner.published.notify();
    }

    /// Sets the total number of bytes of events that all streams may buffer for slow clients. The default is 64 MiB.
    /// Once the limit is exceeded, each stream only buffers a few KiB or a single revision at a time.
    pub fn limit_queues(&self, bytes: usize) {
        self.inner.registry.lock().limits.total_bytes = bytes;
    }

    /// Makes streams yield a [`Content::LargeRevision`] for a revision whose watched events take more than `bytes`,
    /// instead of holding these events in memory. By default, no revision is large.
    pub fn stream_revisions_above(&self, bytes: usize) {
        self.inner.registry.lock().limits.set_revision_bytes(bytes);
    }

    /// Opens a stream without watchers.
    pub fn open(&self) -> WatchStream {
        let (queue, key) = self.inner.with_registry(|registry, _, _| {
            let queue = Arc::new(Queue::new(registry.limits.queue_bytes));
            (queue.clone(), registry.streams.insert(Stream::new(queue)))
        });
        WatchStream {
            hub: self.inner.clone(),
            queue,
            key: key as u32,
        }
    }

    /// Waits until there may be events to [`deliver`](Self::deliver). Only one task may wait.
    pub async fn published(&self) {
        self.inner.published.wait().await;
    }

    /// Sends published events to synced watchers, and returns whether more remain. This may block on disk I/O, and can
    /// take a long time for a revision with many keys. Streams remain usable in the meantime.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read. The hub remains usable: it identifies the streams that need the
    /// unreadable rows and marks only those as [broken](WatchStream::next_or_broken).
    pub fn deliver(&self) -> Result<bool, ApplyError> {
        Ok(self.follow(RowSource::Disk)?.unwrap_or(true))
    }

    /// A fast path for [`deliver`](Self::deliver). If delivery needs disk I/O or would not finish in well under a
    /// millisecond, this does nothing and returns `None`.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read. The hub remains usable: it identifies the streams that need the
    /// unreadable rows and marks only those as [broken](WatchStream::next_or_broken).
    pub fn try_deliver(&self) -> Result<Option<bool>, ApplyError> {
        self.follow(RowSource::Memory)
    }

    fn follow(&self, source: RowSource) -> Result<Option<bool>, ApplyError> {
        let step = self.inner.with_registry(|registry, keyspace, wakers| {
            follow(registry, &self.inner.shared, keyspace, wakers, source).inspect_err(|_| {
                // The affected watchers become unsynced, so that `catch_up` can determine which of them need the
                // unreadable rows.
                if let Some(old) = registry.head.take() {
                    registry.restart_head(&old, keyspace);
                    registry.respond_to_progress_requests(wakers);
                }
            })
        })?;
        Ok(step.map(|step| {
            self.inner.shared.metrics.watch_events_queued(step.queued);
            step.has_more
        }))
    }

    /// Waits until [`catch_up`](Self::catch_up) may have work. Only one task may wait.
    pub async fn wait_unsynced(&self) {
        self.inner.unsynced.wait().await;
    }

    /// Reads one chunk of history for unsynced watchers, and returns whether more remains. This may block on disk I/O.
    ///
    /// # Errors
    /// Returns an error if the store cannot be read. The hub remains usable: it identifies the streams that need the
    /// unreadable rows and marks only those as [broken](WatchStream::next_or_broken).
    pub fn catch_up(&self) -> Result<bool, ApplyError> {
        let round = self.inner.with_registry(|registry, keyspace, wakers| {
            catch_up(registry, &self.inner.shared, keyspace, wakers)
        })?;
        self.inner
            .shared
            .metrics
            .watch_events_queued(round.unwrap_or(0));
        Ok(round.is_some())
    }
}

impl Hub {
    /// Calls `change` with the locked watcher registry and the published keyspace. `change` can push the wakers of
    /// sender tasks onto its third argument, and they are woken after the lock is released. The hub's delivery and
    /// catch-up tasks are also woken if they may have new work.
    fn with_registry<T>(
        &self,
        change: impl FnOnce(&mut MutexGuard<'_, Registry>, &Arc<Keyspace>, &mut Vec<Waker>) -> T,
    ) -> T {
        let mut wakers = Vec::new();
        let mut registry = self.registry.lock();
        let was_idle = registry.watchers.is_empty();
        // Load the keyspace under the lock. This ensures that once a call has seen the keyspace of an installed
        // snapshot, no later call sees an older one.
        let keyspace = self.shared.load().state.keyspace.clone();
        let outcome = change(&mut registry, &keyspace, &mut wakers);
        let is_idle = registry.watchers.is_empty();
        if is_idle {
            registry.release_head();
        }
        if is_idle != was_idle {
            self.published.set_muted(is_idle);
        }
        let has_unsynced = !registry.ready.is_empty();
        self.shared.metrics.set_watch_counts(
            registry.streams.len(),
            registry.watchers.len(),
            registry.unsynced_count,
        );
        drop(registry);
        if has_unsynced {
            self.unsynced.notify();
        }
        wakers.into_iter().for_each(Waker::wake);
        outcome
    }
}

/// The watchers of one client and their queue of notifications. Dropping the stream cancels its watchers.
pub struct WatchStream {
    hub: Arc<Hub>,
    queue: Arc<Queue>,
    key: u32,
}

impl WatchStream {
    /// Creates a watcher. The stream then yields [`Content::Created`], or [`Content::Refused`] with a reason.
    /// `check_permission` checks whether the client may read the range from `key` to `range_end`. If it returns an
    /// error, the watcher is rejected with that error as the reason.
    pub fn create(
        &self,
        request: WatchCreateRequest,
        check_permission: impl FnOnce(&[u8], &[u8]) -> Result<(), String>,
    ) {
        self.try_create(request, check_permission);
    }

    /// Like [`create`](Self::create), but returns `false` if the watcher is rejected or its revision is compacted.
    #[doc(hidden)]
    pub fn try_create(
        &self,
        request: WatchCreateRequest,
        check_permission: impl FnOnce(&[u8], &[u8]) -> Result<(), String>,
    ) -> bool {
        let mut is_created = false;
        let outcome = validate_create_request(&request, check_permission);
        self.hub.with_registry(|registry, keyspace, wakers| {
            let delivered_revision = registry.head_for(keyspace).delivered;
            let revision = keyspace.current().max(delivered_revision);
            let accepted = outcome.and_then(|interval| {
                // An auth change since `check_permission` may already have been applied to the other watchers.
                let auth = &self.hub.shared.load().state.auth;
                if !registry.streams[self.key as usize].may_watch(auth, &interval) {
                    return Err(access::PERMISSION_DENIED.into());
                }
                let id = registry.choose_id(self.key, request.watch_id);
                id.map(|id| (id, interval))
                    .ok_or_else(|| DUPLICATE_ID.into())
            });
            let (watch_id, content) = match &accepted {
                Ok((id, _)) => (*id, Content::Created),
                Err(reason) => (NO_WATCHER, Content::Refused(reason.clone())),
            };
            self.push(watch_id, revision, content, wakers);
            if let Ok((id, interval)) = accepted {
                let start = request.start_revision;
                let compacted = keyspace.compacted();
                if (1..compacted).contains(&start) {
                    registry.streams[self.key as usize].cancel_compacted(id, compacted, wakers);
                } else {
                    registry.add(
                        self.key,
                        id,
                        interval,
                        start,
                        revision,
                        Options::new(&request),
                    );
                    is_created = true;
                }
            }
        });
        is_created
    }

    /// Cancels a watcher. An unknown ID is ignored and produces no response.
    pub fn cancel(&self, watch_id: i64) {
        self.hub.with_registry(|registry, keyspace, wakers| {
            let stream = &mut registry.streams[self.key as usize];
            if let Some(key) = stream.watchers.get(&watch_id).copied() {
                registry.remove(key);
            } else if !stream.take_canceled(watch_id) {
                return;
            }
            self.push(watch_id, keyspace.current(), Content::Canceled, wakers);
        });
    }

    /// Handles a client's progress request. The stream yields a single [`Content::Progress`] that covers all its
    /// watchers, or nothing if any of them is unsynced.
    pub fn request_progress(&self) {
        self.hub.with_registry(|registry, keyspace, wakers| {
            registry.request_progress(self.key, keyspace.current(), wakers)
        });
    }

    /// Queues a progress notification for each watcher that enabled `progress_notify` and has received no events since
    /// the last call. Call this every `--watch-progress-notify-interval`.
    pub fn report_progress(&self) {
        self.hub
            .with_registry(|registry, _, wakers| registry.report_progress(self.key, wakers));
    }

    /// Prepares the client for resuming its watches elsewhere. Queues a progress notification for each synced watcher
    /// that enabled `progress_notify` or would resume from a compacted revision, and removes all watchers. Drain the
    /// stream with [`try_next`](Self::try_next) afterwards.
    #[doc(hidden)]
    pub fn finish(&self) {
        self.hub.with_registry(|registry, keyspace, wakers| {
            registry.report_final_progress(self.key, keyspace.compacted(), wakers);
            registry.remove_watchers(self.key);
        });
    }

    /// Returns whether the queue is full. While it is, stop reading requests from the client.
    pub fn is_full(&self) -> bool {
        self.queue.is_full()
    }

    /// Returns whether the stream has no watchers and no notifications.
    pub fn is_idle(&self) -> bool {
        let registry = self.hub.registry.lock();
        let stream = &registry.streams[self.key as usize];
        stream.watchers.is_empty() && self.queue.is_empty()
    }

    /// Waits for the next notification.
    pub async fn next(&self) -> Notification {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like [`Self::next`], but returns `None` if the stream is broken and its queue is empty. A stream is broken if
    /// the events for one of its watchers cannot be read from the store.
    pub async fn next_or_broken(&self) -> Option<Notification> {
        poll_fn(|context| match self.poll_next(context) {
            Poll::Pending if self.queue.is_broken() => Poll::Ready(None),
            poll => poll.map(Some),
        })
        .await
    }

    /// Polls for the next notification, as [`Self::next`] does. Only one task may poll a stream.
    pub fn poll_next(&self, context: &mut Context<'_>) -> Poll<Notification> {
        (self.take(Some(context.waker()))).map_or(Poll::Pending, Poll::Ready)
    }

    /// Returns the next notification, if there is one.
    pub fn try_next(&self) -> Option<Notification> {
        self.take(None)
    }

    fn take(&self, waker: Option<&Waker>) -> Option<Notification> {
        let Dequeued {
            notification,
            should_refill,
        } = self.queue.take(waker);
        if should_refill {
            self.hub
                .with_registry(|registry, _, _| registry.unblock(self.key));
        }
        let metrics = &self.hub.shared.metrics;
        notification.inspect(|notification| metrics.watch_events_sent(notification.event_count()))
    }

    fn push(&self, watch_id: i64, revision: i64, content: Content, wakers: &mut Vec<Waker>) {
        let notification = Notification::new(watch_id, revision, content);
        self.queue.push(notification, wakers);
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let stream = self
            .hub
            .with_registry(|registry, _, _| registry.remove_stream(self.key));
        self.hub
            .shared
            .metrics
            .watch_events_dropped(stream.queue.clear());
    }
}

/// Validates a create request and returns its interval, or the reason for rejecting it. The checks run in etcd's order.
fn validate_create_request(
    request: &WatchCreateRequest,
    check_permission: impl FnOnce(&[u8], &[u8]) -> Result<(), String>,
) -> Result<Interval, String> {
    if request.start_revision < 0 {
        return Err(ApplyError::Compacted.to_string());
    }
    let key = if request.key.is_empty() {
        b"\0"
    } else {
        &request.key[..]
    };
    check_permission(key, &request.range_end)?;
    Interval::new(key, &request.range_end).ok_or_else(|| EMPTY_RANGE.into())
}
