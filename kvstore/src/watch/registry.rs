//! The registry of watch streams, their watchers, and the intervals that watchers share.
//!
//! Invariant: a synced watcher has been sent every event up to [`Head::delivered`], and an unsynced watcher has been
//! sent every event before its `next_revision`.

use std::{
    collections::{HashMap, VecDeque},
    net::IpAddr,
    sync::Arc,
    task::Waker,
};

use bytes::Bytes;
use slab::Slab;

use super::{
    interval_index::{Interval, IntervalIndex},
    limits::Limits,
    notification::{BatchedBytes, Content, Notification},
    options::Options,
    queue::Queue,
};
use crate::mvcc::{
    index::Pin,
    keyspace::{FIRST_REVISION, Keyspace},
};

/// Maximum number of IDs that a stream remembers for watchers that the server canceled. The client may still
/// send cancel requests for them.
const MAX_CANCELED_IDS: usize = 1024;

/// Whether a watcher is up to date.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncState {
    /// The watcher receives events as they are published.
    Synced,
    /// The watcher is waiting for `catch_up` to read history for it.
    Unsynced,
    /// The watcher is unsynced, and its stream's queue is full.
    Blocked,
}

/// One watcher.
pub(super) struct Watcher {
    /// Distinguishes the watcher from a later one with the same key in the slab.
    pub serial: u64,
    pub id: i64,
    pub stream: u32,
    pub group: u32,
    /// The watcher's index in its group's `members`.
    slot: u32,
    /// The requested start revision; 0 means "from now on".
    start_revision: i64,
    /// The next revision to send.
    pub next_revision: i64,
    /// The revision from which the client would resume, judging by the events and progress notifications that have been
    /// queued for it.
    pub resumes_from: i64,
    pub sync_state: SyncState,
    pub options: Options,
    /// Whether nothing was sent since the last progress interval.
    pub is_quiet: bool,
    /// Whether a shared read has failed for this watcher. It then catches up alone, to determine which watcher needs
    /// the unreadable rows.
    pub reads_alone: bool,
}

/// The watchers of one interval.
pub(super) struct Group {
    pub interval: Interval,
    pub members: Vec<u32>,
    /// Number of watchers in this group that want the previous record of each key.
    pub prev_kv_count: u32,
}

/// The watchers and the queue of one client.
pub(super) struct Stream {
    pub queue: Arc<Queue>,
    pub watchers: HashMap<i64, u32>,
    next_id: i64,
    canceled_ids: VecDeque<i64>,
    /// Whether a progress request is waiting for its response.
    pub progress_requested: bool,
    /// The client's address and user name, if the stream's owner has provided them.
    pub client: Option<(IpAddr, Box<[u8]>)>,
    /// The user whose permissions limit the watchers, if any do.
    pub user: Option<Bytes>,
}

/// The revision up to which events have been delivered to the synced watchers. That revision is pinned, so compaction
/// cannot pass it.
pub(super) struct Head {
    pub keyspace: Arc<Keyspace>,
    /// Every synced watcher has been sent all events up to this revision.
    pub delivered: i64,
    /// Set if a delivery was cut short, so that only some synced watchers have been sent the events up to this
    /// revision. The others receive those events before anything newer is delivered.
    pub partly_delivered: Option<i64>,
    _pin: Pin,
}

impl Head {
    /// Creates a delivery position at the currently published revision.
    fn at_current_revision(keyspace: &Arc<Keyspace>) -> Head {
        let mut delivered = FIRST_REVISION;
        let pin = keyspace.index.pin(|| {
            delivered = keyspace.current();
            delivered
        });
        Head {
            keyspace: keyspace.clone(),
            delivered,
            partly_delivered: None,
            _pin: pin,
        }
    }

    /// Advances the delivery position to revision `delivered`.
    pub(super) fn advance(&mut self, delivered: i64) {
        if delivered > self.delivered {
            self.delivered = delivered;
            self._pin = self.keyspace.index.pin(|| delivered);
        }
    }
}

/// A reference to a watcher, which may have been removed since the reference was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct WatcherRef {
    pub key: u32,
    pub serial: u64,
}

/// All streams and watchers of a hub.
#[derive(Default)]
pub(super) struct Registry {
    pub limits: Limits,
    /// The size of the batches that streams hold.
    pub batched_bytes: BatchedBytes,
    /// The delivery position of the synced watchers, or `None` while there are no watchers.
    pub head: Option<Head>,
    pub index: IntervalIndex,
    pub groups: Slab<Group>,
    pub watchers: Slab<Watcher>,
    pub streams: Slab<Stream>,
    /// Unsynced watchers in the order in which they are served.
    pub ready: VecDeque<WatcherRef>,
    /// Pending progress requests, as (revision that must be delivered first, stream).
    pub progress_requests: Vec<(i64, u32)>,
    /// Number of watchers that are not synced.
    pub unsynced_count: usize,
    /// The serial number of the newest watcher.
    pub last_serial: u64,
    /// The auth revision that all watchers have been checked against, or `None` while auth is disabled.
    pub checked_auth_revision: Option<u64>,
}

impl Registry {
    /// Returns the limits that currently apply. They are tighter while the queues exceed their total memory limit.
    pub(super) fn current_limits(&self) -> Limits {
        if self.batched_bytes.get() < self.limits.total_bytes {
            self.limits
        } else {
            self.limits.tight()
        }
    }

    /// Returns the delivery position for the currently published keyspace. If a snapshot has been installed since the
    /// last call, the watchers become unsynced, because this member never published the revisions that the snapshot
    /// skipped over.
    pub(super) fn head_for(&mut self, keyspace: &Arc<Keyspace>) -> &mut Head {
        let old = self.head.take();
        match old {
            Some(head) if Arc::ptr_eq(&head.keyspace, keyspace) => self.head.insert(head),
            Some(old) => self.restart_head(&old, keyspace),
            None => self.head.insert(Head::at_current_revision(keyspace)),
        }
    }

    /// Moves the delivery position to the published revision. Synced watchers that would miss events become unsynced.
    pub(super) fn restart_head(&mut self, old: &Head, keyspace: &Arc<Keyspace>) -> &mut Head {
        let head = Head::at_current_revision(keyspace);
        for (key, watcher) in &mut self.watchers {
            if watcher.sync_state != SyncState::Synced {
                continue;
            }
            watcher.next_revision = watcher.next_revision.max(old.delivered + 1);
            if watcher.next_revision <= head.delivered {
                watcher.sync_state = SyncState::Unsynced;
                self.unsynced_count += 1;
                self.ready.push_back(watcher.reference(key));
            }
        }
        self.head.insert(head)
    }

    /// Chooses the ID for a new watcher on `stream`. Returns `None` if the requested ID is already in use.
    pub(super) fn choose_id(&mut self, stream: u32, requested_id: i64) -> Option<i64> {
        let stream = &mut self.streams[stream as usize];
        if requested_id != 0 {
            return (!stream.watchers.contains_key(&requested_id)).then_some(requested_id);
        }
        while stream.watchers.contains_key(&stream.next_id) {
            stream.next_id += 1;
        }
        stream.next_id += 1;
        Some(stream.next_id - 1)
    }

    /// Adds a watcher that starts at revision `start`, or just after `current` if `start` is 0. Call [`Self::head_for`]
    /// first.
    pub(super) fn add(
        &mut self,
        stream: u32,
        id: i64,
        interval: Interval,
        start: i64,
        current: i64,
        options: Options,
    ) {
        let next = if start == 0 { current + 1 } else { start };
        let groups = &mut self.groups;
        let group = self.index.get_or_insert(&interval, || {
            groups.insert(Group {
                interval: interval.clone(),
                members: Vec::new(),
                prev_kv_count: 0,
            }) as u32
        });
        let group_entry = &mut self.groups[group as usize];
        self.last_serial += 1;
        let watcher = Watcher {
            serial: self.last_serial,
            id,
            stream,
            group,
            slot: group_entry.members.len() as u32,
            start_revision: start,
            next_revision: next,
            // clientv3 resumes from the revision in the creation response, not from the one after it.
            resumes_from: if start == 0 { current } else { start },
            sync_state: SyncState::Unsynced,
            options,
            is_quiet: true,
            reads_alone: false,
        };
        let key = self.watchers.insert(watcher) as u32;
        group_entry.members.push(key);
        group_entry.prev_kv_count += u32::from(options.prev_kv);
        let stream = &mut self.streams[stream as usize];
        stream.canceled_ids.retain(|canceled_id| *canceled_id != id);
        stream.watchers.insert(id, key);
        self.unsynced_count += 1;
        self.resume(key, next);
    }

    pub(super) fn remove(&mut self, key: u32) {
        let watcher = self.watchers.remove(key as usize);
        self.unsynced_count -= usize::from(watcher.sync_state != SyncState::Synced);
        let stream = &mut self.streams[watcher.stream as usize];
        stream.watchers.remove(&watcher.id);
        let group = &mut self.groups[watcher.group as usize];
        group.prev_kv_count -= u32::from(watcher.options.prev_kv);
        group.members.swap_remove(watcher.slot as usize);
        if let Some(moved_key) = group.members.get(watcher.slot as usize) {
            self.watchers[*moved_key as usize].slot = watcher.slot;
        }
        if group.members.is_empty() {
            let group = self.groups.remove(watcher.group as usize);
            self.index.remove(&group.interval);
        }
    }

    /// Drops the delivery position, so that it no longer blocks compaction. Call this when there are no watchers.
    pub(super) fn release_head(&mut self) {
        self.head = None;
        self.ready = VecDeque::new();
    }

    /// Cancels a watcher because it cannot be sent the revisions before `compacted`. The ID is remembered, because the
    /// client may still send a cancel request and wait for the response.
    pub(super) fn cancel_compacted(&mut self, key: u32, compacted: i64, wakers: &mut Vec<Waker>) {
        let Watcher { id, stream, .. } = self.watchers[key as usize];
        self.remove(key);
        self.streams[stream as usize].cancel_compacted(id, compacted, wakers);
    }

    /// Removes all watchers of a stream without notifying the client.
    pub(super) fn remove_watchers(&mut self, stream: u32) {
        let watchers = std::mem::take(&mut self.streams[stream as usize].watchers);
        for key in watchers.into_values() {
            self.remove(key);
        }
        self.progress_requests
            .retain(|(_, requester)| *requester != stream);
        self.streams[stream as usize].progress_requested = false;
    }

    /// Removes a stream with its watchers.
    pub(super) fn remove_stream(&mut self, stream: u32) -> Stream {
        self.remove_watchers(stream);
        self.streams.remove(stream as usize)
    }
}

impl Watcher {
    /// Returns whether the watcher has been sent every event up to `delivered` and does not start at a later revision.
    pub(super) fn is_synced_to(&self, delivered: i64) -> bool {
        let has_started = self.start_revision <= delivered && self.next_revision <= delivered + 1;
        self.sync_state == SyncState::Synced && has_started
    }

    /// Records that the watcher's events up to `revision` have been queued.
    pub(super) fn record_queued(&mut self, revision: i64) {
        self.next_revision = revision + 1;
        self.resumes_from = revision + 1;
        self.is_quiet = false;
    }

    /// Returns a reference to this watcher; `key` is its key in the slab.
    pub(super) fn reference(&self, key: usize) -> WatcherRef {
        WatcherRef {
            key: key as u32,
            serial: self.serial,
        }
    }
}

impl Stream {
    pub(super) fn new(queue: Arc<Queue>) -> Stream {
        Stream {
            queue,
            watchers: HashMap::new(),
            next_id: 0,
            canceled_ids: VecDeque::new(),
            progress_requested: false,
            client: None,
            user: None,
        }
    }

    /// Notifies the client that compaction canceled a watcher.
    pub(super) fn cancel_compacted(&mut self, id: i64, compacted: i64, wakers: &mut Vec<Waker>) {
        self.notify_canceled(id, 0, Content::Compacted(compacted), wakers);
    }

    /// Notifies the client that the server canceled a watcher.
    pub(super) fn notify_canceled(
        &mut self,
        id: i64,
        revision: i64,
        content: Content,
        wakers: &mut Vec<Waker>,
    ) {
        if self.canceled_ids.len() == MAX_CANCELED_IDS {
            self.canceled_ids.pop_front();
        }
        self.canceled_ids.push_back(id);
        let notification = Notification::new(id, revision, content);
        self.queue.push(notification, wakers);
    }

    /// Removes the ID of a watcher that the server canceled. Returns whether there was one with this ID.
    pub(super) fn take_canceled(&mut self, id: i64) -> bool {
        let position = self
            .canceled_ids
            .iter()
            .position(|canceled_id| *canceled_id == id);
        position.is_some_and(|position| self.canceled_ids.remove(position).is_some())
    }
}
