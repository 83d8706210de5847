//! The pipeline's message queue and worker accounting.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use transport_core::{
    priority_queue::{Class, DropReason, NotQueued},
    raftpb::MessageType,
};

use super::merge::MAX_MERGED_BYTES;
use crate::{
    config::TransportConfig,
    observe::metrics::{DroppedMessages, QueueMetrics},
    queue::{encoded_message::EncodedMessage, metered_queue::MeteredQueue},
};

/// Maximum number of concurrent POSTs per peer or remote. Further messages wait in the queue.
const MAX_WORKERS: usize = 4;
/// Maximum number of queued messages other than proposals. Further messages are dropped, except for heartbeats.
const MAX_MESSAGES: usize = 64;
/// Maximum number of queued proposals. Raft never retransmits them, and a restarted member posts all of its clients'
/// writes until the leader has redialled its streams.
const MAX_PROPOSALS: usize = 4096;
/// How long an idle worker keeps its connection while waiting for a message. A server with etcd's read timeout would
/// close the connection soon afterwards.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Messages that wait for a worker.
///
/// Invariant: whenever a message is queued, either an idle worker is about to take it or all workers are busy. The
/// worker count is protected by the same lock as the queue.
pub(crate) struct PipelineQueue {
    state: Mutex<PipelineState>,
    /// Whether this queue carries only Raft appends, in order. Such a queue has a single worker, and is limited in
    /// bytes but not in number of messages.
    pub(crate) is_ordered: bool,
    notify: Notify,
    pub(crate) dropped: DroppedMessages,
}

struct PipelineState {
    messages: MeteredQueue<EncodedMessage>,
    /// Number of proposals in `messages`.
    proposals: usize,
    workers: usize,
    /// Number of workers that are waiting for a message.
    idle_workers: usize,
}

impl PipelineQueue {
    pub(crate) fn new(config: &TransportConfig, metrics: QueueMetrics, is_ordered: bool) -> Self {
        let limits = &config.limits;
        let budget = if is_ordered {
            limits.stream
        } else {
            limits.pipeline
        };
        PipelineQueue {
            is_ordered,
            dropped: metrics.dropped.clone(),
            state: Mutex::new(PipelineState {
                messages: MeteredQueue::new(budget, config.budget.clone(), metrics),
                proposals: 0,
                workers: 0,
                idle_workers: 0,
            }),
            notify: Notify::new(),
        }
    }

    /// Queues a message, or returns it with the reason. Calls `start_worker` if no worker is idle and there are fewer
    /// than [`MAX_WORKERS`].
    #[allow(clippy::result_large_err)] // the message is returned by move
    pub(crate) fn push(
        &self,
        message: EncodedMessage,
        start_worker: impl FnOnce(),
    ) -> Result<(), NotQueued<EncodedMessage>> {
        let mut state = self.state.lock();
        let is_heartbeat = matches!(
            Class::of(message.as_ref()),
            Class::Heartbeat | Class::HeartbeatResponse
        );
        let is_proposal = is_proposal(&message);
        let is_full = if is_proposal {
            state.proposals >= MAX_PROPOSALS
        } else {
            state.messages.len() - state.proposals >= MAX_MESSAGES
        };
        if is_full && !is_heartbeat && !self.is_ordered {
            return Err(state.messages.reject(message, DropReason::BulkFull));
        }
        state.messages.push(message)?;
        state.proposals += usize::from(is_proposal);
        let workers_max = if self.is_ordered { 1 } else { MAX_WORKERS };
        if state.messages.len() > state.idle_workers && state.workers < workers_max {
            state.workers += 1;
            // Called under the lock, so that a concurrent stop waits for the new task.
            start_worker();
            return Ok(());
        }
        drop(state);
        // Wake the worker that became idle last, because it has the most recently used connection.
        self.notify.notify_last();
        Ok(())
    }

    /// Returns the number of queued messages and their size in bytes.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.messages.len(), state.messages.bytes())
    }

    /// Whether no message is queued or being sent.
    pub(crate) fn is_flushed(&self) -> bool {
        let state = self.state.lock();
        state.messages.is_empty() && state.idle_workers == state.workers
    }

    /// Drops all messages, and rejects new ones. Returns the dropped messages.
    pub(crate) fn stop(&self) -> Vec<EncodedMessage> {
        let mut state = self.state.lock();
        state.proposals = 0;
        state.messages.stop()
    }

    /// Drops all messages, and returns their number.
    pub(crate) fn clear(&self, reason: DropReason) -> usize {
        let mut state = self.state.lock();
        state.proposals = 0;
        state.messages.clear(reason)
    }

    /// Drops and returns all messages if more than [`MAX_MESSAGES`] proposals are queued. Call it when a connection
    /// fails, so that a long backlog is not delivered after an outage, when its clients have given up.
    pub(crate) fn drop_backlog(&self) -> Vec<EncodedMessage> {
        let mut state = self.state.lock();
        let mut dropped = Vec::new();
        if state.proposals > MAX_MESSAGES {
            state.proposals = 0;
            state.messages.drain(usize::MAX, &mut dropped);
            self.dropped
                .count(DropReason::ConnectionLost, dropped.len());
        }
        dropped
    }

    /// Waits for the next message and moves it to `out`. A queued heartbeat and heartbeat response are moved together,
    /// and an ordered queue moves a batch of appends. Returns false if no message arrived within [`IDLE_TIMEOUT`], in which
    /// case the worker must exit.
    pub(crate) async fn pop(&self, out: &mut Vec<EncodedMessage>) -> bool {
        let deadline = Instant::now() + IDLE_TIMEOUT;
        let bytes_max = if self.is_ordered { MAX_MERGED_BYTES } else { 1 };
        self.state.lock().idle_workers += 1;
        loop {
            let notified = self.notify.notified();
            let timed_out = Instant::now() >= deadline;
            {
                let mut state = self.state.lock();
                let start = out.len();
                let has_messages = state.messages.drain(bytes_max, out) > 0;
                state.proposals -= out[start..]
                    .iter()
                    .filter(|message| is_proposal(message))
                    .count();
                if has_messages || timed_out {
                    state.idle_workers -= 1;
                    state.workers -= usize::from(!has_messages);
                    if !state.messages.is_empty() {
                        // Notifications are coalesced when no worker is waiting, so wake the next worker here.
                        self.notify.notify_last();
                    }
                    return has_messages;
                }
            }
            // The next iteration checks the deadline.
            let _ = timeout_at(deadline, notified).await;
        }
    }
}

fn is_proposal(message: &EncodedMessage) -> bool {
    message.as_ref().route_kind() == Some(MessageType::Propose)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::FutureExt;
    use transport_core::{ClusterId, MemberId, metrics::SharedRecorder, raftpb::Message};

    use super::*;
    use crate::observe::metrics::Metrics;

    #[tokio::test(start_paused = true)]
    async fn push_starts_a_worker_if_the_others_are_busy_or_have_exited() {
        let metrics = Metrics::new(SharedRecorder::default(), MemberId(1)).peer(MemberId(2));
        let config = TransportConfig::new(MemberId(1), ClusterId(7));
        let queue = PipelineQueue::new(&config, metrics.queue("pipeline"), false);
        let started_workers = Cell::new(0);
        let push = || {
            let start_worker = || started_workers.set(started_workers.get() + 1);
            assert!(queue.push(Message::default().into(), start_worker).is_ok());
        };
        let mut messages = Vec::new();
        push();
        assert_eq!(started_workers.get(), 1);
        assert_eq!(queue.pop(&mut messages).now_or_never(), Some(true));
        push();
        assert_eq!(started_workers.get(), 2, "the first worker is busy");
        assert_eq!(queue.pop(&mut messages).now_or_never(), Some(true));
        for _ in 0..2 {
            assert!(!queue.pop(&mut messages).await, "no message comes");
        }
        push();
        assert_eq!(started_workers.get(), 3, "both workers are gone");
    }
}
