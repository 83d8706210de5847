//! A channel between tasks of different simulated processes.
//!
//! Only plain data is exchanged under its lock, so no thread ever blocks on it.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;

use crate::system::Process;

/// Waiting tasks, with their processes.
#[derive(Default)]
pub struct Waiters(Vec<(Process, Waker)>);

impl Waiters {
    /// Adds the task that is being polled.
    pub fn add(&mut self, waker: &Waker) {
        let is_current_task = |(process, registered): &(Process, Waker)| {
            *process == Process::current() && registered.will_wake(waker)
        };
        if !self.0.iter().any(is_current_task) {
            self.0.push((Process::current(), waker.clone()));
        }
    }

    /// Wakes all tasks.
    pub fn wake(&mut self) {
        self.wake_at(Duration::ZERO);
    }

    /// Wakes all tasks at a simulated time.
    pub fn wake_at(&mut self, at: Duration) {
        for (process, waker) in self.0.drain(..) {
            process.wake(waker, at);
        }
    }
}

struct State<T> {
    items: VecDeque<T>,
    is_closed: bool,
    waiters: Waiters,
}

/// The sending half of a channel. The channel is unbounded, because its users wait for responses. Either half can close
/// it, and dropping the receiver does so.
pub struct Sender<T>(Arc<Mutex<State<T>>>);

/// The receiving half of a channel.
pub struct Receiver<T>(Sender<T>);

/// Creates a channel.
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let state = State {
        items: VecDeque::new(),
        is_closed: false,
        waiters: Waiters::default(),
    };
    let sender = Sender(Arc::new(Mutex::new(state)));
    (sender.clone(), Receiver(sender))
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        Sender(self.0.clone())
    }
}

impl<T> Sender<T> {
    /// Sends an item. Has no effect once the channel is closed.
    pub fn send(&self, item: T) {
        let mut state = self.0.lock();
        if !state.is_closed {
            state.items.push_back(item);
            state.waiters.wake();
        }
    }

    /// Closes the channel. The receiver still gets the items that are already queued.
    pub fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.waiters.wake();
    }

    /// Sends the last item and closes the channel. The sending process stops waiting for the channel to close.
    pub fn finish(&self, item: T) {
        let sender = Process::current();
        self.0
            .lock()
            .waiters
            .0
            .retain(|(process, _)| *process != sender);
        self.send(item);
        self.close();
    }

    /// Waits until the channel is closed.
    pub async fn closed(&self) {
        poll_fn(|cx| {
            let mut state = self.0.lock();
            if state.is_closed {
                return Poll::Ready(());
            }
            state.waiters.add(cx.waker());
            Poll::Pending
        })
        .await;
    }
}

impl<T> Receiver<T> {
    /// The next item; `None` if the channel is closed and empty.
    pub async fn receive(&mut self) -> Option<T> {
        poll_fn(|cx| {
            let mut state = self.0.0.lock();
            match state.items.pop_front() {
                None if !state.is_closed => {
                    state.waiters.add(cx.waker());
                    Poll::Pending
                }
                item => Poll::Ready(item),
            }
        })
        .await
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.0.close();
    }
}
