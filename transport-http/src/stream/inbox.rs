//! Received messages of a peer that Raft has not processed yet.
//!
//! etcd: server/etcdserver/api/rafthttp/peer.go, `recvc` and `propc`.

use std::{iter, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::Notify;
use transport_core::{
    MemberId,
    lane::{Budget, DropReason, NotQueued, TRANSFER_ANNOUNCEMENT},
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
        metered_lane::{MeteredLane, TakenOut},
    },
    raft::{Owner, ProcessError, Raft},
};

/// Maximum number of bytes that a worker dequeues in one batch, unless a single message is larger. The rest stay in the
/// queue, where a heartbeat can overtake them.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// Capacity, in messages, that a worker's batch buffer retains while the worker is idle.
const IDLE_BATCH: usize = 32;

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
    refused: LogGate,
    failed: LogGate,
}

/// The queue for a received message.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    Receive,
    Proposal,
    /// The message is dropped.
    Nowhere(DropReason),
}

impl Destination {
    #[inline]
    pub(crate) fn of(message: &Message, env: &Environment) -> Destination {
        let wrapped = || message.route_kind().filter(|_| env.takes_wrapped);
        match message.kind().or_else(wrapped) {
            None => Destination::Nowhere(DropReason::UnknownType),
            Some(kind) if kind.is_local() => Destination::Nowhere(DropReason::LocalType),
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
    arrived: Notify,
    dropped: DroppedMessages,
}

struct ReceiveState {
    lane: MeteredLane,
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
                lane: MeteredLane::new(budget, peer.env.config.budget.clone(), metrics),
                busy: false,
            }),
            arrived: Notify::new(),
        }
    }

    /// Whether all messages that were queued have been processed.
    fn is_idle(&self) -> bool {
        let state = self.state.lock();
        !state.busy && state.lane.is_empty()
    }

    /// Queues messages. Those that do not fit are counted and passed to `refused`.
    fn push_all(&self, messages: impl Iterator<Item = Message>, refused: impl FnMut(NotQueued)) {
        let mut state = self.state.lock();
        let was_empty = state.lane.is_empty();
        let queued = state.lane.push_all(messages, refused);
        drop(state);
        if queued && was_empty {
            self.arrived.notify_one();
        }
    }

    async fn take(&self, into: &mut Vec<Message>) {
        loop {
            let arrived = self.arrived.notified();
            {
                let mut state = self.state.lock();
                state.busy = state.lane.drain(BATCH_BYTES_MAX, into) > 0;
                if state.busy {
                    return;
                }
            }
            // Frees the memory of a large batch while the worker waits.
            into.shrink_to(IDLE_BATCH);
            arrived.await;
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
            refused: LogGate::default(),
            failed: LogGate::default(),
        }
    }

    /// Starts the worker of each queue.
    pub(crate) fn start<R: Raft>(self: &Arc<Self>, owner: &Arc<Owner<R>>) {
        let queues: [fn(&Inbox) -> &ReceiveQueue; 2] =
            [|inbox| &inbox.receive, |inbox| &inbox.proposals];
        for queue in queues {
            let inbox = Arc::clone(self);
            let owner = Arc::clone(owner);
            self.peer
                .spawn(async move { inbox.work(queue(&inbox), &owner).await });
        }
    }

    /// Drops the queued messages, and rejects new ones.
    pub(crate) fn stop(&self) {
        for queue in [&self.receive, &self.proposals] {
            queue.state.lock().lane.stop();
        }
    }

    /// Delivers or queues the messages of one stream, in their order.
    pub(crate) fn push_all(&self, messages: &mut Vec<Message>) {
        let mut messages = MessageBatch::from(messages);
        let mut returned = None;
        if messages.first().is_some() && self.receive.is_idle() {
            returned = self.deliver(&mut messages);
        }
        let destination = |message: &Message| Destination::of(message, &self.peer.env);
        while let Some(to) = returned.as_ref().or(messages.first()).map(destination) {
            let rest = iter::from_fn(|| messages.next_if(|next| destination(next) == to));
            let run = returned.take().into_iter().chain(rest);
            let refused = |refused: NotQueued| self.not_queued(&refused, to);
            match to {
                Destination::Receive => self.receive.push_all(run, refused),
                Destination::Proposal => self.proposals.push_all(run, refused),
                Destination::Nowhere(reason) => run.for_each(|message| {
                    self.receive.dropped.count(reason, 1);
                    refused(NotQueued { message, reason });
                }),
            }
        }
    }

    /// Delivers messages to Raft until one would block, and returns that message. All earlier messages have been
    /// processed, so stream order is preserved.
    fn deliver(&self, messages: &mut MessageBatch<'_>) -> Option<Message> {
        let mut received = iter::from_fn(|| {
            messages.next_if(|next| Destination::of(next, &self.peer.env) == Destination::Receive)
        });
        let refused = |error: &ProcessError| self.not_processed(&self.receive, error);
        let raft = &self.peer.env.reports;
        raft.try_process_all(&mut received, &refused)
    }

    #[cold]
    fn not_queued(&self, refused: &NotQueued, to: Destination) {
        let queue = match to {
            Destination::Proposal => &self.proposals,
            Destination::Receive | Destination::Nowhere(_) => &self.receive,
        };
        self.peer.metrics.received_failures.increment(1);
        if let Some(held_back) = self.refused.open() {
            let is_active = self.peer.activity.is_active();
            if is_buffer_full(refused.reason) {
                let internal = if is_active { "internal " } else { "" };
                tracing::warn!(
                    "message-type" = message_type(&refused.message),
                    "local-member-id" = %self.peer.env.config.id,
                    from = %MemberId(refused.message.from),
                    "remote-peer-id" = %self.peer.id,
                    "remote-peer-active" = is_active,
                    "held-back" = held_back,
                    "dropped {internal}Raft message since receiving buffer is full (overloaded network)"
                );
            }
            tracing::warn!(
                "message-type" = ?refused.message.route_kind(),
                "remote-peer-id" = %self.peer.id,
                "remote-peer-active" = is_active,
                queue = queue.name,
                reason = %refused.reason,
                "held-back" = held_back,
                "dropped received Raft message"
            );
        }
    }

    /// Frees unused memory. Called while the stream is idle.
    pub(crate) fn shrink(&self) {
        for queue in [&self.receive, &self.proposals] {
            queue.state.lock().lane.shrink();
        }
    }

    /// Counts a message that arrived while the peer is paused.
    pub(crate) fn drop_paused(&self) {
        self.receive.dropped.count(DropReason::Paused, 1);
    }

    /// Passes the messages of a queue to Raft.
    async fn work<R: Raft>(&self, queue: &ReceiveQueue, owner: &Owner<R>) {
        let mut messages = Vec::new();
        let mut taken = TakenOut {
            left: 0,
            dropped: &queue.dropped,
        };
        loop {
            queue.take(&mut messages).await;
            taken.left = messages.len();
            for message in messages.drain(..) {
                let processed = owner.process(message).await;
                taken.left -= 1;
                if let Err(error) = processed {
                    self.not_processed(queue, &error);
                }
            }
            // Lets other tasks of this thread run, even if Raft never waits.
            tokio::task::coop::consume_budget().await;
        }
    }

    fn not_processed(&self, queue: &ReceiveQueue, error: &ProcessError) {
        if *error == ProcessError::Stopped {
            return queue.dropped.count(DropReason::Stopped, 1);
        }
        queue.dropped.count(DropReason::Refused, 1);
        self.peer.env.refusals.misdirected(error);
        if let Some(held_back) = self.failed.open() {
            tracing::warn!(
                "remote-peer-id" = %self.peer.id,
                error = %error,
                "held-back" = held_back,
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
        raft::{Reports, SnapshotStatus},
    };

    /// A raft that accepts `free` messages without waiting.
    #[derive(Default)]
    struct BusyRaft {
        free: Mutex<usize>,
        taken: Mutex<Vec<u64>>,
    }

    impl Reports for BusyRaft {
        fn try_process_all(
            &self,
            messages: &mut dyn Iterator<Item = Message>,
            _: &dyn Fn(&ProcessError),
        ) -> Option<Message> {
            let mut free = self.free.lock();
            for message in messages {
                if *free == 0 {
                    return Some(message);
                }
                *free -= 1;
                self.taken.lock().push(message.index);
            }
            None
        }

        fn takes_wrapped(&self) -> bool {
            false
        }

        fn report_unreachable(&self, _: MemberId) {}

        fn report_refused(&self, _: MemberId) {}
        fn report_snapshot(&self, _: MemberId, _: SnapshotStatus) {}
        fn critical(&self, _: CriticalError) {}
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
        *raft.free.lock() = 2;
        push(MessageType::Append, 0..4);
        assert_eq!(*raft.taken.lock(), [0, 1], "the others are queued");
        *raft.free.lock() = 9;
        push(MessageType::Append, 4..5);
        assert_eq!(raft.taken.lock().len(), 2, "queued behind them");
        assert!(inbox.receive.take(&mut queued).now_or_never().is_some());
        push(MessageType::Append, 5..6);
        assert_eq!(raft.taken.lock().len(), 2, "the worker is still processing");
        assert!(inbox.receive.take(&mut queued).now_or_never().is_some());
        assert!(inbox.receive.take(&mut queued).now_or_never().is_none());
        push(MessageType::Append, 6..7);
        push(MessageType::Propose, 7..8);
        assert_eq!(*raft.taken.lock(), [0, 1, 6], "the queue is empty again");
        let queued: Vec<u64> = queued.iter().map(|message| message.index).collect();
        assert_eq!(queued, [2, 3, 4, 5]);
        assert!(!inbox.proposals.is_idle(), "a proposal may have to wait");
    }
}
