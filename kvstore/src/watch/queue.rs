//! The queue of notifications of one watch stream.
//!
//! Invariant: no events are accepted once the queue holds `bytes_max`; the last notification may exceed it. Responses
//! to the client's own requests are always accepted, so the service must not read requests while the queue is full.

use std::{
    collections::VecDeque,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use parking_lot::{Mutex, MutexGuard};

use super::{
    notification::{Content, EventBatch, Notification},
    options::Options,
};

/// An empty queue with a larger capacity than this frees its memory.
const IDLE_CAPACITY: usize = 16;

struct Entry {
    notification: Notification,
    weight: usize,
}

/// A locked queue, which accepts events.
pub(super) struct State {
    bytes_max: usize,
    entries: VecDeque<Entry>,
    bytes: usize,
    /// The limit at which events were rejected, until the queue has room again.
    refused_at: Option<usize>,
    waker: Option<Waker>,
}

/// The queue between a stream's watchers and the task that sends to the client.
pub(super) struct Queue(Mutex<State>);

/// A notification taken from the queue.
pub(super) struct Taken {
    pub notification: Notification,
    /// Whether there is room again after events were rejected.
    pub refill: bool,
}

impl Queue {
    /// An empty queue for `bytes_max` of events.
    pub(super) fn new(bytes_max: usize) -> Queue {
        Queue(Mutex::new(State {
            bytes_max,
            entries: VecDeque::new(),
            bytes: 0,
            refused_at: None,
            waker: None,
        }))
    }

    /// Adds a notification without events. If a sender is waiting, its waker is added to `wakers`; the caller wakes it
    /// after releasing its locks.
    pub(super) fn push(&self, notification: Notification, wakers: &mut Vec<Waker>) {
        let mut state = self.0.lock();
        state.push(notification, size_of::<Entry>(), wakers);
    }

    /// Locks the queue, to add events.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Takes the oldest notification, or waits for one.
    pub(super) fn poll_take(&self, context: &mut Context<'_>) -> Poll<Taken> {
        let mut state = self.0.lock();
        match state.take() {
            Some(taken) => Poll::Ready(taken),
            None => {
                state.waker = Some(context.waker().clone());
                Poll::Pending
            }
        }
    }

    /// Takes the oldest notification, if there is one.
    pub(super) fn take(&self) -> Option<Taken> {
        self.0.lock().take()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().entries.is_empty()
    }

    /// Whether the queue is full.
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
    /// Adds events for a watcher; false if the queue holds `bytes_max`. For `wakers` see [`Queue::push`].
    pub(super) fn push_events(
        &mut self,
        (watch_id, options): (i64, Options),
        batch: &Arc<EventBatch>,
        bytes_max: usize,
        wakers: &mut Vec<Waker>,
    ) -> bool {
        if self.bytes >= bytes_max {
            self.refused_at = Some(bytes_max);
            return false;
        }
        let mut weight = size_of::<Entry>() + batch.weight();
        if let Some(last) = self.entries.back_mut()
            && let Content::Events {
                batch: known,
                prev_kv,
                fragment,
            } = &last.notification.content
            && Arc::ptr_eq(known, batch)
        {
            if (*prev_kv, *fragment) == (options.prev_kv, options.fragment) {
                last.notification.others.push(watch_id);
                last.weight += size_of::<i64>();
                self.bytes += size_of::<i64>();
                return true;
            }
            // The events are in memory only once.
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

    fn push(&mut self, notification: Notification, weight: usize, wakers: &mut Vec<Waker>) {
        self.bytes += weight;
        self.entries.push_back(Entry {
            notification,
            weight,
        });
        wakers.extend(self.waker.take());
    }

    /// Takes the oldest notification. Rejected events may be retried once the queue is half empty.
    fn take(&mut self) -> Option<Taken> {
        let entry = self.entries.pop_front()?;
        self.bytes -= entry.weight;
        if self.entries.is_empty() && self.entries.capacity() > IDLE_CAPACITY {
            self.entries = VecDeque::new();
        }
        let has_room = self.refused_at.take_if(|limit| self.bytes <= *limit / 2);
        Some(Taken {
            notification: entry.notification,
            refill: has_room.is_some(),
        })
    }
}
