//! The raft loop's input queue.
//!
//! Invariant: the queue is bounded. Messages, proposals and reads each have a configured limit, and the number of
//! events is bounded by the amount of work that the raft loop itself has issued.

use std::{
    mem,
    task::{Context, Waker},
};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use transport_core::{priority_queue::footprint, raftpb::Message};

use crate::{
    ProposeError, StepError,
    messages::{Event, Proposal},
    waiters::ReadWaiter,
};

/// Number of queued events above which best-effort events are dropped.
const MAX_LOSSY_EVENTS: usize = 4096;

/// All input that has arrived since the raft loop's last iteration.
#[derive(Default)]
pub(crate) struct Batch {
    pub events: Vec<Event>,
    pub messages: Vec<Message>,
    pub proposals: Vec<Proposal>,
    pub reads: Vec<ReadWaiter>,
}

#[derive(Default)]
struct State {
    batch: Batch,
    message_bytes: usize,
    /// The raft task's waker, set while the task is asleep.
    waker: Option<Waker>,
    /// Whether a completed WAL write should wake the task.
    awaits_disk: bool,
    stopped: bool,
}

/// A multi-producer queue that the raft task drains in batches. Producers hold the lock only to push, and wake the task
/// only if it is asleep.
pub(crate) struct Inbox {
    state: Mutex<State>,
    space_freed: Notify,
    bytes_max: usize,
}

/// The result of [`Inbox::poll_ready`].
pub(crate) enum InboxPoll {
    Ready,
    /// The task will be woken when something arrives.
    Pending,
    Closed,
}

impl Inbox {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Inbox {
            state: Mutex::default(),
            space_freed: Notify::new(),
            bytes_max,
        }
    }

    /// Adds an incoming message, waiting while the inbox is full.
    pub(crate) async fn push_message(&self, message: Message) -> Result<(), StepError> {
        let mut message = Some(message);
        loop {
            // Registered before the attempt, so that no notification is missed.
            let space_freed = self.space_freed.notified();
            match self.try_push_message(&mut message) {
                Err(StepError::Full) => space_freed.await,
                result => return result,
            }
        }
    }

    /// Adds an incoming message if there is space. An empty inbox accepts a message of any size.
    pub(crate) fn try_push_message(&self, message: &mut Option<Message>) -> Result<(), StepError> {
        let bytes = message.as_ref().map_or(0, footprint);
        let mut state = self.state.lock();
        if state.stopped {
            return Err(StepError::Stopped);
        }
        if state.message_bytes > 0 && state.message_bytes + bytes > self.bytes_max {
            return Err(StepError::Full);
        }
        state.message_bytes += bytes;
        state.batch.messages.extend(message.take());
        wake(state);
        Ok(())
    }

    pub(crate) fn push_proposal(&self, proposal: Proposal) -> Result<(), ProposeError> {
        let mut state = self.state.lock();
        if state.stopped {
            return Err(ProposeError::Stopped);
        }
        state.batch.proposals.push(proposal);
        wake(state);
        Ok(())
    }

    /// Adds a read request. After shutdown the request is dropped, which the caller sees as a closed channel.
    pub(crate) fn push_read(&self, reader: ReadWaiter) {
        let mut state = self.state.lock();
        if !state.stopped {
            state.batch.reads.push(reader);
            wake(state);
        }
    }

    /// Adds an event. After shutdown the event is dropped, which closes its reply channel, if it has one.
    pub(crate) fn push_event(&self, event: Event) {
        let mut state = self.state.lock();
        let is_lossy = matches!(
            event,
            Event::Unreachable(_) | Event::ConnectionRefused(_) | Event::AdvanceElection { .. }
        );
        if state.stopped || (is_lossy && state.batch.events.len() >= MAX_LOSSY_EVENTS) {
            return;
        }
        let should_wake = match event {
            // This can wait for the next iteration, which runs no later than the next tick.
            Event::Applied { .. } => false,
            Event::Persisted { .. } => state.awaits_disk,
            _ => true,
        };
        state.batch.events.push(event);
        if should_wake {
            wake(state);
        }
    }

    /// Moves everything that arrived into `batch`, which must be empty.
    pub(crate) fn take(&self, batch: &mut Batch) {
        let mut state = self.state.lock();
        mem::swap(&mut state.batch, batch);
        let is_freed = mem::take(&mut state.message_bytes) > 0;
        drop(state);
        if is_freed {
            self.space_freed.notify_waiters();
        }
    }

    /// Registers the task's waker, unless input has already arrived. `awaits_disk` controls whether completed WAL
    /// writes wake the task.
    pub(crate) fn poll_ready(&self, cx: &Context<'_>, awaits_disk: bool) -> InboxPoll {
        let mut state = self.state.lock();
        state.awaits_disk = awaits_disk;
        if state.stopped {
            InboxPoll::Closed
        } else if state.batch.is_empty() {
            state.waker = Some(cx.waker().clone());
            InboxPoll::Pending
        } else {
            InboxPoll::Ready
        }
    }

    /// Closes the inbox and drops its contents.
    pub(crate) fn close(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        let batch = mem::take(&mut state.batch);
        wake(state);
        // Drop outside the lock, because this wakes the waiting callers.
        drop(batch);
        self.space_freed.notify_waiters();
    }
}

impl Batch {
    fn is_empty(&self) -> bool {
        self.events.is_empty()
            && self.messages.is_empty()
            && self.proposals.is_empty()
            && self.reads.is_empty()
    }
}

fn wake(mut state: MutexGuard<'_, State>) {
    let waker = state.waker.take();
    drop(state);
    waker.into_iter().for_each(Waker::wake);
}
