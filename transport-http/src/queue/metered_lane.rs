//! A queue with metrics: its size, the time messages wait, and the messages it drops.

use std::time::Instant;

use transport_core::{
    lane::{Budget, DropReason, Lane, NotQueued, Pushed, Queued, SharedBudget},
    raftpb::Message,
};

use crate::observe::metrics::{DroppedMessages, QueueMetrics};

/// A [`Lane`] that records metrics. It is not synchronized, so keep it behind a lock.
///
/// Invariant: every enqueued message is either dequeued or counted as dropped.
pub(crate) struct MeteredLane<T = Message> {
    lane: Lane<T>,
    metrics: QueueMetrics,
    /// When the oldest message was queued. It is updated once per batch, not per message.
    since: Option<Instant>,
    stopped: bool,
}

impl<T: Queued> MeteredLane<T> {
    pub(crate) fn new(budget: Budget, shared: SharedBudget, metrics: QueueMetrics) -> Self {
        MeteredLane {
            lane: Lane::new(budget, Some(shared)),
            metrics,
            since: None,
            stopped: false,
        }
    }

    /// Queues a message like [`Lane::push`], and counts it if it is rejected. After a stop every message is rejected.
    #[allow(clippy::result_large_err)] // a refused message is returned by move
    pub(crate) fn push(&mut self, message: T) -> Result<Pushed, NotQueued<T>> {
        if self.stopped {
            return Err(self.refuse(message, DropReason::Stopped));
        }
        let pushed = self.lane.push(message);
        match &pushed {
            Ok(_) => {
                self.since.get_or_insert_with(Instant::now);
                self.metrics.bytes.set(self.lane.bytes() as f64);
            }
            Err(refused) => self.dropped(refused.reason, 1),
        }
        pushed
    }

    /// Queues messages like [`Lane::push_all`]. Returns whether any was queued, and passes the others to `refused`.
    pub(crate) fn push_all(
        &mut self,
        messages: impl Iterator<Item = T>,
        mut refused: impl FnMut(NotQueued<T>),
    ) -> bool {
        if self.stopped {
            messages.for_each(|message| refused(self.refuse(message, DropReason::Stopped)));
            return false;
        }
        let metrics = &self.metrics;
        let queued = self.lane.push_all(messages, |back| {
            metrics.dropped.count(back.reason, 1);
            refused(back);
        });
        if !self.lane.is_empty() {
            self.since.get_or_insert_with(Instant::now);
        }
        self.metrics.bytes.set(self.lane.bytes() as f64);
        queued
    }

    /// Rejects a message for the given reason.
    pub(crate) fn refuse(&self, message: T, reason: DropReason) -> NotQueued<T> {
        self.dropped(reason, 1);
        NotQueued { message, reason }
    }

    /// Takes messages out like [`Lane::drain`].
    pub(crate) fn drain(&mut self, bytes_max: usize, into: &mut Vec<T>) -> usize {
        let bytes = self.lane.drain(bytes_max, into);
        if let Some(since) = self.since.take() {
            let now = Instant::now();
            self.metrics.wait.record(now.duration_since(since));
            self.since = (!self.lane.is_empty()).then_some(now);
            self.metrics.bytes.set(self.lane.bytes() as f64);
        }
        bytes
    }

    /// Drops all messages. Returns their number.
    pub(crate) fn clear(&mut self, reason: DropReason) -> usize {
        let messages = self.lane.clear().messages;
        self.since = None;
        self.metrics.bytes.set(0.0);
        self.dropped(reason, messages);
        messages
    }

    /// Drops all messages, and rejects new ones. Returns the dropped messages.
    pub(crate) fn stop(&mut self) -> Vec<T> {
        self.stopped = true;
        let mut dropped = Vec::new();
        self.lane.drain(usize::MAX, &mut dropped);
        self.clear(DropReason::Stopped);
        self.dropped(DropReason::Stopped, dropped.len());
        dropped
    }

    /// Counts messages that were dropped outside this queue, either before being queued or after being dequeued.
    pub(crate) fn dropped(&self, reason: DropReason, count: usize) {
        self.metrics.dropped.count(reason, count);
    }

    /// Frees unused memory like [`Lane::shrink`].
    pub(crate) fn shrink(&mut self) {
        self.lane.shrink();
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lane.is_empty()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.lane.bytes()
    }

    pub(crate) fn len(&self) -> usize {
        self.lane.len()
    }
}

/// Tracks the messages that a worker has dequeued. Any that remain when the worker exits are counted as dropped.
pub(crate) struct TakenOut<'a> {
    pub(crate) left: usize,
    pub(crate) dropped: &'a DroppedMessages,
}

impl Drop for TakenOut<'_> {
    fn drop(&mut self) {
        self.dropped.count(DropReason::Stopped, self.left);
    }
}
