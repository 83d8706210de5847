//! Delivers a chunk of events to watchers.
//!
//! Watchers of the same interval share one batch if they need the same events.

use std::{sync::Arc, task::Waker};

use parking_lot::MutexGuard;
use slab::Slab;

use super::{
    chunk::Hit,
    limits::Limits,
    notification::{BatchedBytes, EventBatch},
    options::Options,
    queue::State,
    registry::{Stream, SyncState, Watcher},
};
use crate::mvcc::Event;

/// A delivery in progress.
pub(super) struct Delivery<'a> {
    pub watchers: &'a mut Slab<Watcher>,
    pub streams: &'a Slab<Stream>,
    pub wakers: &'a mut Vec<Waker>,
    /// Number of notifications that may still be created.
    pub budget: usize,
    pub limits: Limits,
    pub batched_bytes: &'a BatchedBytes,
    /// Number of events queued so far.
    pub queued: usize,
    /// Number of watchers that were blocked because their stream's queue was full.
    pub blocked: usize,
}

impl Delivery<'_> {
    /// Sends the events of one key interval to its watchers. `hits` selects the events, and only those `members` that
    /// are in `sync_state` receive them. Returns `false` if the notification budget ran out, in which case another call
    /// sends the remainder.
    pub(super) fn deliver(
        &mut self,
        events: &[Event],
        hits: &[Hit],
        members: &[u32],
        sync_state: SyncState,
    ) -> bool {
        let mut batches = Batches {
            events,
            hits,
            bytes: self.limits.batch_bytes,
            batched_bytes: self.batched_bytes,
            cached: Default::default(),
        };
        let mut locked_queue: Option<(u32, MutexGuard<'_, State>)> = None;
        for member in members {
            let watcher = &mut self.watchers[*member as usize];
            if watcher.sync_state != sync_state {
                continue;
            }
            for batch in batches.starting_at(watcher.next_revision, watcher.options) {
                if self.budget == 0 {
                    return false;
                }
                self.budget -= 1;
                let queue = match locked_queue.take() {
                    Some((stream, queue)) if stream == watcher.stream => queue,
                    // Unlock the previous queue first, so that only one is locked at a time.
                    other => {
                        drop(other);
                        self.streams[watcher.stream as usize].queue.lock()
                    }
                };
                let (_, queue) = locked_queue.insert((watcher.stream, queue));
                let bytes_max = self.limits.queue_bytes;
                if !queue.push_events(watcher.id, watcher.options, batch, bytes_max, self.wakers) {
                    watcher.next_revision = batch.first_revision();
                    watcher.sync_state = SyncState::Blocked;
                    self.blocked += 1;
                    break;
                }
                watcher.record_queued(batch.last_revision());
                self.queued += batch.events().len();
            }
        }
        true
    }
}

/// The event batches for the watchers of one key interval. Each batch is built when the first watcher needs it.
struct Batches<'a> {
    events: &'a [Event],
    hits: &'a [Hit],
    bytes: usize,
    batched_bytes: &'a BatchedBytes,
    /// One list of batches for each combination of the NOPUT and NODELETE filters, together with the index in `hits` at
    /// which the list starts.
    cached: [Option<(usize, Vec<Arc<EventBatch>>)>; 4],
}

impl Batches<'_> {
    /// Returns the batches of events from revision `next` onwards, excluding those that `options` filters out.
    fn starting_at(&mut self, next: i64, options: Options) -> &[Arc<EventBatch>] {
        let events = self.events;
        let hits = self.hits;
        let is_before = |hit: &Hit| events[hit.event as usize].revision().main < next;
        let start = hits.partition_point(is_before);
        let filter = usize::from(options.no_put) | usize::from(options.no_delete) << 1;
        let cached = &mut self.cached[filter];
        if cached
            .as_ref()
            .is_none_or(|(cached_start, _)| *cached_start != start)
        {
            let event_indexes = hits[start..].iter().map(|hit| hit.event as usize);
            let event_indexes = event_indexes.filter(|index| options.wants(events[*index].kind()));
            *cached = Some((
                start,
                split_into_batches(events, event_indexes, self.bytes, self.batched_bytes),
            ));
        }
        cached.as_ref().map_or(&[], |(_, batches)| batches)
    }
}

/// Divides the events at the ascending `event_indexes` into batches of about `bytes`, without splitting a revision.
fn split_into_batches(
    events: &[Event],
    mut event_indexes: impl Iterator<Item = usize> + Clone,
    bytes: usize,
    batched_bytes: &BatchedBytes,
) -> Vec<Arc<EventBatch>> {
    let mut batches = Vec::new();
    while let Some(first) = event_indexes.next() {
        let mut last = first;
        let mut count = 1;
        let mut weight = events[first].weight();
        for index in event_indexes.clone() {
            if weight >= bytes && events[index].revision().main != events[last].revision().main {
                break;
            }
            last = index;
            count += 1;
            weight += events[index].weight();
        }
        let mut batch = Vec::with_capacity(count);
        batch.push(events[first].clone());
        let others = event_indexes.by_ref().take(count - 1);
        batch.extend(others.map(|index| events[index].clone()));
        batches.push(Arc::new(EventBatch::new(batch, batched_bytes)));
    }
    batches
}
