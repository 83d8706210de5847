//! A notification primitive that wakes a task from any thread, without depending on an async runtime.
//!
//! Invariant: if no task is waiting when the signal fires, the next wait completes immediately.

use std::{
    future::poll_fn,
    task::{Context, Poll, Waker},
};

use parking_lot::Mutex;

/// A signal for one waiting task.
#[derive(Debug, Default)]
pub(super) struct Signal {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    muted: bool,
    notified: bool,
    waker: Option<Waker>,
}

impl Signal {
    /// Wakes the task, unless the signal is muted.
    pub(super) fn notify(&self) {
        let mut state = self.state.lock();
        if state.muted {
            return;
        }
        state.notified = true;
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Mutes the signal or unmutes it. Unmuting wakes the task, because signals may have been missed.
    pub(super) fn set_muted(&self, muted: bool) {
        self.state.lock().muted = muted;
        self.notify();
    }

    pub(super) async fn wait(&self) {
        poll_fn(|context| self.poll(context)).await;
    }

    fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if std::mem::take(&mut state.notified) {
            return Poll::Ready(());
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }
}
