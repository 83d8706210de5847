//! A blocking queue from the raft loop to another loop's thread, which drains it in batches.

use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// A task queue for one thread. The raft loop closes it on exit.
pub(crate) struct Mailbox<T> {
    state: Mutex<State<T>>,
    condvar: Condvar,
}

struct State<T> {
    queue: Vec<T>,
    closed: bool,
}

impl<T> Mailbox<T> {
    pub(crate) fn new() -> Self {
        Mailbox {
            state: Mutex::new(State {
                queue: Vec::new(),
                closed: false,
            }),
            condvar: Condvar::new(),
        }
    }

    /// Moves all `items` into the queue.
    pub(crate) fn push_all(&self, items: &mut Vec<T>) {
        if !items.is_empty() {
            self.state.lock().queue.append(items);
            self.condvar.notify_one();
        }
    }

    /// Moves unfinished `items` back to the front of the queue.
    pub(crate) fn put_back(&self, items: &mut Vec<T>) {
        self.state.lock().queue.splice(..0, items.drain(..));
    }

    #[cfg(test)]
    pub(crate) fn is_empty(&self) -> bool {
        self.state.lock().queue.is_empty()
    }

    /// Waits for items. Returns false once the queue is closed and empty.
    pub(crate) fn wait(&self) -> bool {
        let mut state = self.state.lock();
        while state.queue.is_empty() {
            if state.closed {
                return false;
            }
            // Every push wakes the thread; the timeout is only a safety net.
            self.condvar.wait_for(&mut state, Duration::from_secs(60));
        }
        true
    }

    /// Like [`wait`](Mailbox::wait), but returns `None` if `deadline` passes first.
    pub(crate) fn wait_until(&self, deadline: Instant) -> Option<bool> {
        let mut state = self.state.lock();
        while state.queue.is_empty() {
            if state.closed {
                return Some(false);
            } else if self.condvar.wait_until(&mut state, deadline).timed_out() {
                return None;
            }
        }
        Some(true)
    }

    /// Sleeps for `duration`. Returns false early if the queue is closed.
    pub(crate) fn sleep(&self, duration: Duration) -> bool {
        let deadline = Instant::now() + duration;
        let mut state = self.state.lock();
        while !state.closed && !self.condvar.wait_until(&mut state, deadline).timed_out() {}
        !state.closed
    }

    /// Moves all queued items to the end of `items`.
    pub(crate) fn take(&self, items: &mut impl Extend<T>) {
        items.extend(self.state.lock().queue.drain(..));
    }

    /// Returns the sum of `measure` over all queued items.
    pub(crate) fn sum(&self, measure: impl FnMut(&T) -> usize) -> usize {
        self.state.lock().queue.iter().map(measure).sum()
    }

    /// Closes the queue. The consumer still gets the queued items.
    pub(crate) fn close(&self) {
        self.state.lock().closed = true;
        self.condvar.notify_all();
    }
}
