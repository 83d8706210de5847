//! Received messages of a peer that Raft has not processed yet.
//!
//! etcd: server/etcdserver/api/rafthttp/peer.go, `recvc` and `propc`.

use std::{iter, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;
use transport_core::{
    MemberId,
    priority_queue::{Budget, DropReason, NotQueued, TRANSFER_ANNOUNCEMENT},
    raftpb::{Message, MessageType},
};
use transport_http_net::internal::LogGate;

use crate::{
    environment::{Environment, PeerContext},
    observe::{
        log_fields::{is_buffer_full, message_type},
        metrics::DroppedMessages,
    },
    queue::{
        encoded_message::MessageBatch,
        metered_queue::{InFlightMessages, MeteredQueue},
    },
    raft::{ProcessError, Raft, RaftHandle},
};

/// Maximum number of bytes that a worker dequeues in one batch, unless a single message is larger. The rest stay in the
/// queue, where a heartbeat can overtake them.
const MAX_BATCH_BYTES: usize = 64 << 10;

/// Capacity, in messages, that a worker's batch buffer retains while the worker is idle.
const IDLE_BATCH_CAPACITY: usize = 32;

/// Two queues for one peer: proposals, and all other messages.
///
/// Each queue has a worker that passes its messages to [`Raft::process`] sequentially. Proposals are queued separately
/// because they can block for as long as there is no leader. Other messages go directly to [`Raft::try_process`] while
/// their queue is empty, which avoids a task switch.
///
/// Invariant: the stream reader never waits here. A message that does not fit is dropped and counted, and a heartbeat
/// always fits.
pub(crate) struct Inbox {
    peer: Arc<PeerContext>,
    receive: ReceiveQueue,
    proposals: ReceiveQueue,
    not_queued_log: LogGate,
    not_processed_log: LogGate,
}

/// The queue for a received message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    Receive,
    Proposal,
    /// The message is dropped.
    Discard(DropReason),
}

impl Destination {
    #[inline]
    pub(crate) fn for_message(message: &Message, env: &Environment) -> Destination {
        let wrapped = || message.route_kind().filter(|_| env.takes_wrapped);
        match message.kind().or_else(wrapped) {
            None => Destination::Discard(DropReason::UnknownType),
            Some(kind) if kind.is_local() => Destination::Discard(DropReason::LocalType),
            Some(MessageType::Propose) => Destination::Proposal,
            // This response tells the leader that no more proposals follow, so it must not overtake any.
            Some(MessageType::HeartbeatResponse) if message.context == TRANSFER_ANNOUNCEMENT => {
                Destination::Proposal
            }
            Some(_) => Destination::Receive,
        }
    }
}

struct ReceiveQueue {
    /// The queue's name in metrics and logs.
    name: &'static str,
    state: Mutex<ReceiveState>,
    notify: Notify,
    dropped: DroppedMessages,
}

struct ReceiveState {
    queue: MeteredQueue,
    /// Whether the worker is still processing messages that it has dequeued.
    busy: bool,
}

impl ReceiveQueue {
    fn new(peer: &PeerContext, budget: Budget, name: &'static str) -> Self {
        let metrics = peer.metrics.queue(name);
        ReceiveQueue {
            name,
            dropped: metrics.dropped.clone(),
            state: Mutex::new(ReceiveState {
                queue: MeteredQueue::new(budget, peer.env.config.budget.clone(), metrics),
                busy: false,
            }),
            notify: Notify::new(),
        }
    }

    /// Whether all messages that were queued have been processed.
    fn is_idle(&self) -> bool {
        let state = self.state.lock();
        !state.busy && state.queue.is_empty()
    }

    /// Queues messages. Those that do not fit are counted and passed to `on_rejected`.
    fn push_all(
        &self,
        messages: impl Iterator<Item = Message>,
        on_rejected: impl FnMut(NotQueued),
    ) {
        let mut state = self.state.lock();
        let was_empty = state.queue.is_empty();
        let queued = state.queue.push_all(messages, on_rejected);
        drop(state);
        if queued && was_empty {
            self.notify.notify_one();
        }
    }

    async fn take(&self, out: &mut Vec<Message>) {
        loop {
            let notified = self.notify.notified();
            {
                let mut state = self.state.lock();
                state.busy = state.queue.drain(MAX_BATCH_BYTES, out) > 0;
                if state.busy {
                    return;
                }
            }
            // Frees the memory of a large batch while the worker waits.
            out.shrink_to(IDLE_BATCH_CAPACITY);
            notified.await;
        }
    }
}

impl Inbox {
    pub(crate) fn new(peer: &Arc<PeerContext>) -> Self {
        let limits = &peer.env.config.limits;
        Inbox {
            peer: Arc::clone(peer),
            receive: ReceiveQueue::new(peer, limits.receive, "receive"),
            proposals: ReceiveQueue::new(peer, limits.proposal, "proposal"),
            not_queued_log: LogGate::default(),
            not_processed_log: LogGate::default(),
        }
    }

    /// Starts the worker of each queue.
    pub(crate) fn start<R: Raft>(self: &Arc<Self>, raft_handle: &Arc<RaftHandle<R>>) {
        let queues: [fn(&Inbox) -> &ReceiveQueue; 2] =
            [|inbox| &inbox.receive, |inbox| &inbox.proposals];
        for queue in queues {
            let inbox = Arc::clone(self);
            let raft_handle = Arc::clone(raft_handle);
            self.peer
                .spawn(async move { inbox.run_worker(queue(&inbox), &raft_handle).await });
        }
    }

    /// Drops the queued messages, and rejects new ones.
    pub(crate) fn stop(&self) {
        for queue in [&self.receive, &self.proposals] {
            queue.state.lock().queue.stop();
        }
    }

    /// Delivers or queues the messages of one stream, in their order.
    pub(crate) fn push_all(&self, messages: &mut Vec<Message>) {
        let mut messages = MessageBatch::from(messages);
        let mut undelivered = None;
        if messages.first().is_some() && self.receive.is_idle() {
            undelivered = self.deliver(&mut messages);
        }
        let destination = |message: &Message| Destination::for_message(message, &self.peer.env);
        while let Some(target) = undelivered.as_ref().or(messages.first()).map(destination) {
            let rest = iter::from_fn(|| messages.next_if(|next| destination(next) == target));
            let batch = undelivered.take().into_iter().chain(rest);
            let rejected = |rejected: NotQueued| self.report_not_queued(&rejected, target);
            match target {
                Destination::Receive => self.receive.push_all(batch, rejected),
                Destination::Proposal => self.proposals.push_all(batch, rejected),
                Destination::Discard(reason) => batch.for_each(|message| {
                    self.receive.dropped.count(reason, 1);
                    rejected(NotQueued { message, reason });
                }),
            }
        }
    }

    /// Delivers messages to Raft until one would block, and returns that message. All earlier messages have been
    /// processed, so stream order is preserved.
    fn deliver(&self, messages: &mut MessageBatch<'_>) -> Option<Message> {
        let mut received = iter::from_fn(|| {
            messages.next_if(|next| {
                Destination::for_message(next, &self.peer.env) == Destination::Receive
            })
        });
        let on_rejected = |error: &ProcessError| self.report_not_processed(&self.receive, error);
        let raft = &self.peer.env.callbacks;
        raft.try_process_all(&mut received, &on_rejected)
    }

    #[cold]
    fn report_not_queued(&self, rejected: &NotQueued, target: Destination) {
        let queue = match target {
            Destination::Proposal => &self.proposals,
            Destination::Receive | Destination::Discard(_) => &self.receive,
        };
        self.peer.metrics.received_failures.increment(1);
        if let Some(suppressed) = self.not_queued_log.open() {
            let is_active = self.peer.activity.is_active();
            if is_buffer_full(rejected.reason) {
                let internal = if is_active { "internal " } else { "" };
                tracing::warn!(
                    "message-type" = message_type(&rejected.message),
                    "local-member-id" = %self.peer.env.config.id,
                    from = %MemberId(rejected.message.from),
                    "remote-peer-id" = %self.peer.id,
                    "remote-peer-active" = is_active,
                    "held-back" = suppressed,
                    "dropped {internal}Raft message since receiving buffer is full (overloaded network)"
                );
            }
            tracing::warn!(
                "message-type" = message_type(&rejected.message),
                "remote-peer-id" = %self.peer.id,
                "remote-peer-active" = is_active,
                queue = queue.name,
                reason = %rejected.reason,
                "held-back" = suppressed,
                "dropped received Raft message"
            );
        }
    }

    /// Frees unused memory. Called while the stream is idle.
    pub(crate) fn shrink(&self) {
        for queue in [&self.receive, &self.proposals] {
            queue.state.lock().queue.shrink();
        }
    }

    /// Counts a message that arrived while the peer is paused.
    pub(crate) fn drop_paused(&self) {
        self.receive.dropped.count(DropReason::Paused, 1);
    }

    /// Passes the messages of a queue to Raft.
    async fn run_worker<R: Raft>(&self, queue: &ReceiveQueue, raft_handle: &RaftHandle<R>) {
        let mut messages = Vec::new();
        let mut in_flight = InFlightMessages {
            remaining: 0,
            dropped: &queue.dropped,
        };
        loop {
            queue.take(&mut messages).await;
            in_flight.remaining = messages.len();
            for message in messages.drain(..) {
                let result = raft_handle.process(message).await;
                in_flight.remaining -= 1;
                if let Err(error) = result {
                    self.report_not_processed(queue, &error);
                }
            }
            // Lets other tasks of this thread run, even if Raft never waits.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn report_not_processed(&self, queue: &ReceiveQueue, error: &ProcessError) {
        if *error == ProcessError::Stopped {
            return queue.dropped.count(DropReason::Stopped, 1);
        }
        queue.dropped.count(DropReason::Refused, 1);
        self.peer.env.rejections.log_misdirected(error);
        if let Some(suppressed) = self.not_processed_log.open() {
            tracing::warn!(
                "remote-peer-id" = %self.peer.id,
                error = %error,
                "held-back" = suppressed,
                "failed to process Raft message"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::runtime::Handle;
    use transport_core::ClusterId;

    use super::*;
    use crate::{
        config::TransportConfig,
        error::CriticalError,
        net::PeerUrl,
        raft::{RaftCallbacks, SnapshotStatus},
    };

    /// A mock Raft that accepts `capacity` messages without blocking.
    #[derive(Default)]
    struct BusyRaft {
        capacity: Mutex<usize>,
        accepted: Mutex<Vec<u64>>,
    }

    impl RaftCallbacks for BusyRaft {
        fn try_process_all(
            &self,
            messages: &mut dyn Iterator<Item = Message>,
            _: &dyn Fn(&ProcessError),
        ) -> Option<Message> {
            let mut capacity = self.capacity.lock();
            for message in messages {
                if *capacity == 0 {
                    return Some(message);
                }
                *capacity -= 1;
                self.accepted.lock().push(message.index);
            }
            None
        }

        fn takes_wrapped(&self) -> bool {
            false
        }

        fn report_unreachable(&self, _: MemberId) {}

        fn report_refused(&self, _: MemberId) {}
        fn report_snapshot(&self, _: MemberId, _: SnapshotStatus) {}
        fn report_critical(&self, _: CriticalError) {}
    }

    #[tokio::test]
    async fn direct_delivery_never_overtakes_queued_messages() {
        let raft = Arc::new(BusyRaft::default());
        let config = TransportConfig::new(MemberId(1), ClusterId(7));
        let env = Environment::new(config, Arc::clone(&raft) as _, Handle::current());
        let urls = PeerUrl::parse_list(&["http://a:1"]).unwrap();
        let metrics = env.metrics.peer(MemberId(2));
        let inbox = Inbox::new(&PeerContext::new(
            &Arc::new(env),
            MemberId(2),
            urls,
            metrics,
        ));
        let push = |kind: MessageType, indexes: std::ops::Range<u64>| {
            let message = |index| Message {
                msg_type: kind as i32,
                index,
                ..Message::default()
            };
            inbox.push_all(&mut indexes.map(message).collect());
        };
        let mut queued = Vec::new();
        *raft.capacity.lock() = 2;
        push(MessageType::Append, 0..4);
        assert_eq!(*raft.accepted.lock(), [0, 1], "the others are queued");
        *raft.capacity.lock() = 9;
        push(MessageType::Append, 4..5);
        assert_eq!(raft.accepted.lock().len(), 2, "queued behind them");
        assert!(inbox.receive.take(&mut queued).now_or_never().is_some());
        push(MessageType::Append, 5..6);
        assert_eq!(
            raft.accepted.lock().len(),
            2,
            "the worker is still processing"
        );
        assert!(inbox.receive.take(&mut queued).now_or_never().is_some());
        assert!(inbox.receive.take(&mut queued).now_or_never().is_none());
        push(MessageType::Append, 6..7);
        push(MessageType::Propose, 7..8);
        assert_eq!(*raft.accepted.lock(), [0, 1, 6], "the queue is empty again");
        let queued: Vec<u64> = queued.iter().map(|message| message.index).collect();
        assert_eq!(queued, [2, 3, 4, 5]);
        assert!(!inbox.proposals.is_idle(), "a proposal may have to wait");
    }
}
