//! The bounded notification queue of a watch stream, which provides backpressure for slow clients.
//!
//! Invariant: no events are accepted once the queue holds `bytes_max`, although the last notification may take it over
//! that limit. Responses to the client's own requests are always accepted, so the service must stop reading requests
//! while the queue is full.

use std::{collections::VecDeque, sync::Arc, task::Waker};

use parking_lot::{Mutex, MutexGuard};

use super::{
    large::LargeRevision,
    notification::{Content, EventBatch, Notification},
    options::Options,
};

/// A queue with a larger capacity than this releases its memory when it becomes empty.
const IDLE_CAPACITY: usize = 16;

struct Entry {
    notification: Notification,
    weight: usize,
}

/// The queue's state. Events are added through its lock guard.
pub(super) struct State {
    bytes_max: usize,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// Size in bytes of the most recently dequeued notification. The sender task keeps that notification in memory
    /// until it asks for the next one.
    in_flight_bytes: usize,
    /// The byte limit that was in force when events were last rejected. Cleared once the queue has space again.
    rejection_limit: Option<usize>,
    waker: Option<Waker>,
    /// Whether the events for one of the stream's watchers could not be read from the store.
    is_broken: bool,
}

/// The queue between a stream's watchers and the task that sends to the client.
pub(super) struct Queue(Mutex<State>);

/// The result of dequeuing a notification.
pub(super) struct Dequeued {
    pub notification: Option<Notification>,
    /// Whether the queue has space again after rejecting events.
    pub should_refill: bool,
}

impl Queue {
    /// Creates an empty queue that holds up to `bytes_max` bytes of events.
    pub(super) fn new(bytes_max: usize) -> Queue {
        Queue(Mutex::new(State {
            bytes_max,
            entries: VecDeque::new(),
            bytes: 0,
            in_flight_bytes: 0,
            rejection_limit: None,
            waker: None,
            is_broken: false,
        }))
    }

    /// Adds a notification without events. If a sender is waiting, its waker is added to `wakers`; the caller wakes it
    /// after releasing its locks.
    pub(super) fn push(&self, notification: Notification, wakers: &mut Vec<Waker>) {
        let mut state = self.0.lock();
        state.push(notification, size_of::<Entry>(), wakers);
    }

    /// Marks the stream as broken because a watcher's events cannot be read. See [`Self::push`] for `wakers`.
    pub(super) fn mark_broken(&self, wakers: &mut Vec<Waker>) {
        let mut state = self.0.lock();
        state.is_broken = true;
        wakers.extend(state.waker.take());
    }

    /// Returns whether the stream has been marked as broken by [`Self::mark_broken`]. There is no need to poll this,
    /// because `mark_broken` wakes the waker registered by [`Self::take`].
    pub(super) fn is_broken(&self) -> bool {
        self.0.lock().is_broken
    }

    /// Locks the queue so that events can be added.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Dequeues the oldest notification. If there is none, registers `waker` to be woken by the next one.
    pub(super) fn take(&self, waker: Option<&Waker>) -> Dequeued {
        let mut state = self.0.lock();
        let dequeued = state.take();
        if let (None, Some(waker)) = (&dequeued.notification, waker) {
            state.waker = Some(waker.clone());
        }
        dequeued
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().entries.is_empty()
    }

    /// Returns whether the queue is full.
    pub(super) fn is_full(&self) -> bool {
        let state = self.0.lock();
        state.bytes >= state.bytes_max
    }

    /// Empties the queue and returns the number of events in it.
    pub(super) fn clear(&self) -> usize {
        let mut state = self.0.lock();
        state.bytes = 0;
        let entries = std::mem::take(&mut state.entries);
        drop(state);
        let events = |entry: &Entry| entry.notification.event_count();
        entries.iter().map(events).sum()
    }

    /// Bytes in the queue.
    #[cfg(test)]
    pub(super) fn bytes(&self) -> usize {
        self.0.lock().bytes
    }
}

impl State {
    /// Adds events for a watcher. Returns `false` if the queue already holds `bytes_max`. See [`Queue::push`] for
    /// `wakers`.
    pub(super) fn push_events(
        &mut self,
        watch_id: i64,
        options: Options,
        batch: &Arc<EventBatch>,
        bytes_max: usize,
        wakers: &mut Vec<Waker>,
    ) -> bool {
        if self.rejects(bytes_max) {
            return false;
        }
        let mut weight = size_of::<Entry>() + batch.weight();
        if let Some(last) = self.entries.back_mut()
            && let Content::Events {
                batch: last_batch,
                prev_kv,
                fragment,
            } = &last.notification.content
            && Arc::ptr_eq(last_batch, batch)
        {
            if (*prev_kv, *fragment) == (options.prev_kv, options.fragment) {
                last.notification.others.push(watch_id);
                last.weight += size_of::<i64>();
                self.bytes += size_of::<i64>();
                return true;
            }
            // The previous entry shares this batch, so do not count it twice.
            weight -= batch.weight();
        }
        let content = Content::Events {
            batch: batch.clone(),
            prev_kv: options.prev_kv,
            fragment: options.fragment,
        };
        let notification = Notification::new(watch_id, batch.last_revision(), content);
        self.push(notification, weight, wakers);
        true
    }

    /// Like [`Self::push_events`], for events that stay in the store and so take little room.
    pub(super) fn push_large(
        &mut self,
        notification: Notification,
        bytes_max: usize,
        wakers: &mut Vec<Waker>,
    ) -> bool {
        if self.rejects(bytes_max) {
            return false;
        }
        self.push(notification, size_of::<(Entry, LargeRevision)>(), wakers);
        true
    }

    /// Returns whether the queue is too full for more events, and if so, remembers to ask for them later.
    fn rejects(&mut self, bytes_max: usize) -> bool {
        if self.held_bytes(bytes_max) >= bytes_max {
            self.rejection_limit = Some(bytes_max);
            return true;
        }
        false
    }

    fn push(&mut self, notification: Notification, weight: usize, wakers: &mut Vec<Waker>) {
        self.bytes += weight;
        self.entries.push_back(Entry {
            notification,
            weight,
        });
        wakers.extend(self.waker.take());
    }

    /// Returns the number of bytes that count against `limit`. If `limit` is below the queue's normal limit, the
    /// notification that is being sent counts too. A slow client then gets only one revision at a time.
    fn held_bytes(&self, limit: usize) -> usize {
        self.bytes
            + if limit < self.bytes_max {
                self.in_flight_bytes
            } else {
                0
            }
    }

    /// Takes the oldest notification. Rejected events may be retried once the queue is half empty.
    fn take(&mut self) -> Dequeued {
        let entry = self.entries.pop_front();
        self.in_flight_bytes = entry.as_ref().map_or(0, |entry| entry.weight);
        self.bytes -= self.in_flight_bytes;
        if self.entries.is_empty() && self.entries.capacity() > IDLE_CAPACITY {
            self.entries = VecDeque::new();
        }
        let should_refill =
            (self.rejection_limit).is_some_and(|limit| self.held_bytes(limit) <= limit / 2);
        if should_refill {
            self.rejection_limit = None;
        }
        Dequeued {
            notification: entry.map(|entry| entry.notification),
            should_refill,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_flight_bytes_count_only_against_a_limit_below_the_queue_capacity() {
        let queue = Queue::new(1000);
        let large = Notification::new(1, 1, Content::Progress);
        queue.lock().push(large, 100, &mut Vec::new());
        queue.lock().rejection_limit = Some(10);
        assert!(!queue.take(None).should_refill);
        let held_bytes = |limit| queue.lock().held_bytes(limit);
        assert_eq!([held_bytes(10), held_bytes(1000)], [100, 0]);
        assert!(queue.take(None).should_refill && held_bytes(10) == 0);
    }
}
