//! A queue with metrics: its size, the time messages wait, and the messages it drops.

use std::time::Instant;

use transport_core::{
    priority_queue::{Budget, DropReason, NotQueued, PriorityQueue, Pushed, Queued, SharedBudget},
    raftpb::Message,
};

use crate::observe::metrics::{DroppedMessages, QueueMetrics};

/// A [`PriorityQueue`] that records metrics. It is not synchronized, so keep it behind a lock.
///
/// Invariant: every enqueued message is either dequeued or counted as dropped.
pub(crate) struct MeteredQueue<T = Message> {
    queue: PriorityQueue<T>,
    metrics: QueueMetrics,
    /// When the oldest message was queued. It is updated once per batch, not per message.
    oldest_queued_at: Option<Instant>,
    stopped: bool,
}

impl<T: Queued> MeteredQueue<T> {
    pub(crate) fn new(budget: Budget, shared_budget: SharedBudget, metrics: QueueMetrics) -> Self {
        MeteredQueue {
            queue: PriorityQueue::new(budget, Some(shared_budget)),
            metrics,
            oldest_queued_at: None,
            stopped: false,
        }
    }

    /// Queues a message like [`PriorityQueue::push`], and counts it if it is rejected. After a stop every message is rejected.
    #[allow(clippy::result_large_err)] // a rejected message is returned by move
    pub(crate) fn push(&mut self, message: T) -> Result<Pushed, NotQueued<T>> {
        if self.stopped {
            return Err(self.reject(message, DropReason::Stopped));
        }
        let pushed = self.queue.push(message);
        match &pushed {
            Ok(_) => {
                self.oldest_queued_at.get_or_insert_with(Instant::now);
                self.metrics.bytes.set(self.queue.bytes() as f64);
            }
            Err(rejected) => self.count_dropped(rejected.reason, 1),
        }
        pushed
    }

    /// Queues messages like [`PriorityQueue::push_all`]. Returns whether any was queued, and passes the others to `on_rejected`.
    pub(crate) fn push_all(
        &mut self,
        messages: impl Iterator<Item = T>,
        mut on_rejected: impl FnMut(NotQueued<T>),
    ) -> bool {
        if self.stopped {
            messages.for_each(|message| on_rejected(self.reject(message, DropReason::Stopped)));
            return false;
        }
        let metrics = &self.metrics;
        let queued = self.queue.push_all(messages, |rejected| {
            metrics.dropped.count(rejected.reason, 1);
            on_rejected(rejected);
        });
        if !self.queue.is_empty() {
            self.oldest_queued_at.get_or_insert_with(Instant::now);
        }
        self.metrics.bytes.set(self.queue.bytes() as f64);
        queued
    }

    /// Rejects a message for the given reason.
    pub(crate) fn reject(&self, message: T, reason: DropReason) -> NotQueued<T> {
        self.count_dropped(reason, 1);
        NotQueued { message, reason }
    }

    /// Takes messages out like [`PriorityQueue::drain`].
    pub(crate) fn drain(&mut self, bytes_max: usize, out: &mut Vec<T>) -> usize {
        let bytes = self.queue.drain(bytes_max, out);
        if let Some(oldest_queued_at) = self.oldest_queued_at.take() {
            let now = Instant::now();
            self.metrics
                .wait
                .record(now.duration_since(oldest_queued_at));
            self.oldest_queued_at = (!self.queue.is_empty()).then_some(now);
            self.metrics.bytes.set(self.queue.bytes() as f64);
        }
        bytes
    }

    /// Drops all messages. Returns their number.
    pub(crate) fn clear(&mut self, reason: DropReason) -> usize {
        let messages = self.queue.clear().messages;
        self.oldest_queued_at = None;
        self.metrics.bytes.set(0.0);
        self.count_dropped(reason, messages);
        messages
    }

    /// Drops all messages, and rejects new ones. Returns the dropped messages.
    pub(crate) fn stop(&mut self) -> Vec<T> {
        self.stopped = true;
        let mut dropped = Vec::new();
        self.queue.drain(usize::MAX, &mut dropped);
        self.clear(DropReason::Stopped);
        self.count_dropped(DropReason::Stopped, dropped.len());
        dropped
    }

    /// Counts messages that were dropped outside this queue, either before being queued or after being dequeued.
    pub(crate) fn count_dropped(&self, reason: DropReason, count: usize) {
        self.metrics.dropped.count(reason, count);
    }

    /// Frees unused memory like [`PriorityQueue::shrink`].
    pub(crate) fn shrink(&mut self) {
        self.queue.shrink();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.queue.bytes()
    }

    pub(crate) fn len(&self) -> usize {
        self.queue.len()
    }
}

/// Tracks the messages that a worker has dequeued. Any that remain when the worker exits are counted as dropped.
pub(crate) struct InFlightMessages<'a> {
    pub(crate) remaining: usize,
    pub(crate) dropped: &'a DroppedMessages,
}

impl Drop for InFlightMessages<'_> {
    fn drop(&mut self) {
        self.dropped.count(DropReason::Stopped, self.remaining);
    }
}
