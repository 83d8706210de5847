//! A channel between tasks of different simulated processes.
//!
//! Only plain data changes hands under its lock, so no thread ever waits for it.

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Poll, Waker},
    time::Duration,
};

use parking_lot::Mutex;

use crate::system::Process;

/// Tasks that wait, with their processes.
#[derive(Default)]
pub struct Waiting(Vec<(Process, Waker)>);

impl Waiting {
    /// Adds the task that is being polled.
    pub fn add(&mut self, waker: &Waker) {
        let is_there = |(process, waiting): &(Process, Waker)| {
            *process == Process::current() && waiting.will_wake(waker)
        };
        if !self.0.iter().any(is_there) {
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
    waiting: Waiting,
}

/// One end of a channel. It has no bound: those who use it wait for answers. Either end can close it; dropping the
/// receiver does.
pub struct Sender<T>(Arc<Mutex<State<T>>>);

/// The end that gets the items.
pub struct Receiver<T>(Sender<T>);

/// A new channel.
pub fn channel<T>() -> (Sender<T>, Receiver<T>) {
    let state = State {
        items: VecDeque::new(),
        is_closed: false,
        waiting: Waiting::default(),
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
    /// Adds an item. Has no effect once the channel is closed.
    pub fn send(&self, item: T) {
        let mut state = self.0.lock();
        if !state.is_closed {
            state.items.push_back(item);
            state.waiting.wake();
        }
    }

    /// Ends the channel. The receiver still gets the items that are in it.
    pub fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        state.waiting.wake();
    }

    /// Adds the last item. Its sender no longer waits for the end of the channel.
    pub fn finish(&self, item: T) {
        let sender = Process::current();
        self.0
            .lock()
            .waiting
            .0
            .retain(|(process, _)| *process != sender);
        self.send(item);
        self.close();
    }

    /// Waits until the channel is closed.
    pub async fn closed(&self) {
        poll_fn(|context| {
            let mut state = self.0.lock();
            if state.is_closed {
                return Poll::Ready(());
            }
            state.waiting.add(context.waker());
            Poll::Pending
        })
        .await;
    }
}

impl<T> Receiver<T> {
    /// The next item; `None` if the channel is closed and empty.
    pub async fn receive(&mut self) -> Option<T> {
        poll_fn(|context| {
            let mut state = self.0.0.lock();
            match state.items.pop_front() {
                None if !state.is_closed => {
                    state.waiting.add(context.waker());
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
