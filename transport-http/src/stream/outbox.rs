//! The send queue for a stream to a peer, which is drained by a single attached connection.
//!
//! etcd: server/etcdserver/api/rafthttp/stream.go, `streamWriter`.

use std::{
    fmt,
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Waker},
};

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio_util::sync::CancellationToken;
use transport_core::{
    handshake::StreamKind,
    priority_queue::{DropReason, NotQueued},
    raftpb::MessageType,
    route::Channel,
    status::Action,
};
use transport_http_net::internal::LogGate;

use crate::{
    environment::PeerContext,
    observe::metrics::StreamOutMetrics,
    queue::{encoded_message::EncodedMessage, metered_queue::MeteredQueue},
};

/// Maximum in-memory size, in bytes, of a message that the caller of `send` writes directly. Larger messages are
/// written by the connection's task.
const MAX_DIRECT_BYTES: usize = 16 << 10;

/// Queues messages for one stream to one peer.
///
/// The Raft thread calls [`push_all`](Outbox::push_all), which holds a lock briefly. The connection calls
/// [`take`](Outbox::take) when its socket is writable.
///
/// Invariant: at most one connection is attached, and a new one replaces the old one immediately. Messages that the old
/// connection has not written are dropped, and the loss is reported to Raft once.
pub(crate) struct Outbox {
    pub(crate) kind: StreamKind,
    pub(crate) peer: Arc<PeerContext>,
    pub(crate) stream_metrics: StreamOutMetrics,
    /// Sequence number of the attached connection, or 0 if there is none. Modified only while `state` is locked.
    attached_id: AtomicU64,
    state: Mutex<OutboxState>,
    opened_log: LogGate,
    closed_log: LogGate,
    lost_log: LogGate,
}

struct OutboxState {
    queue: MeteredQueue<EncodedMessage>,
    /// Number of connections that have been attached so far.
    connection_count: u64,
    /// Number of messages that the attached connection has dequeued but may not have written yet.
    unwritten: usize,
    /// Wakes the attached connection's task while it waits for messages.
    waker: Option<Waker>,
    /// A handle through which callers of `send` write directly to the attached connection.
    connection: Option<Weak<dyn DirectWrite>>,
    /// Closes the attached connection.
    close: CloseHandle,
    stopped: bool,
}

impl OutboxState {
    /// Drops the messages of a closed connection that were not written completely. Returns their number.
    fn drop_unwritten(&mut self) -> usize {
        let unwritten = std::mem::take(&mut self.unwritten);
        self.queue
            .count_dropped(DropReason::ConnectionLost, unwritten);
        self.queue.clear(DropReason::ConnectionLost) + unwritten
    }
}

/// Closes the connection of a stream immediately, even during a write.
#[derive(Clone, Debug, Default)]
pub(crate) struct CloseHandle(pub(crate) CancellationToken);

/// No connection is attached, so the messages must use another channel.
pub(crate) struct NotAttached;

/// Limits how many queued messages may be written to a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WriteLimit {
    /// All queued messages may be written. This limit applies to the connection's own task.
    All,
    /// A message may be written only if no other is queued and its size is at most [`MAX_DIRECT_BYTES`]. This limit
    /// applies to a caller of `send`.
    Single,
    /// No more messages may be written. This limit applies once a caller of `send` has written its message.
    Nothing,
}

impl WriteLimit {
    /// The limit that remains after a write.
    pub(crate) fn after_write(self) -> WriteLimit {
        match self {
            WriteLimit::All => WriteLimit::All,
            WriteLimit::Single | WriteLimit::Nothing => WriteLimit::Nothing,
        }
    }
}

/// The result of [`Outbox::take`].
pub(crate) enum TakeResult {
    /// A batch of messages and their size in the queue. `is_drained` is true if the queue is now empty.
    Batch { bytes: usize, is_drained: bool },
    /// No messages. The connection's task is woken when there are some.
    Empty,
    /// The connection is not attached any more and must end its stream.
    Replaced,
}

impl Outbox {
    pub(crate) fn new(kind: StreamKind, peer: &Arc<PeerContext>) -> Self {
        let name = Channel::from(kind).as_str();
        let config = &peer.env.config;
        let metrics = peer.metrics.queue(name);
        let queue = MeteredQueue::new(config.limits.stream, config.budget.clone(), metrics);
        Outbox {
            kind,
            peer: Arc::clone(peer),
            stream_metrics: peer.metrics.stream_out(name),
            attached_id: AtomicU64::new(0),
            state: Mutex::new(OutboxState {
                queue,
                connection_count: 0,
                unwritten: 0,
                waker: None,
                connection: None,
                close: CloseHandle::default(),
                stopped: false,
            }),
            opened_log: LogGate::default(),
            closed_log: LogGate::default(),
            lost_log: LogGate::default(),
        }
    }

    /// Whether a connection is attached.
    pub(crate) fn is_attached(&self) -> bool {
        self.attached_id.load(Ordering::Relaxed) != 0
    }

    /// Returns the number of queued messages and their size in bytes.
    pub(crate) fn depth(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.queue.len(), state.queue.bytes())
    }

    /// Whether every queued message has been written to the connection or dropped.
    pub(crate) fn is_flushed(&self) -> bool {
        let state = self.state.lock();
        state.stopped || (state.queue.is_empty() && state.unwritten == 0)
    }

    /// Queues messages and returns those that do not fit. If the attached connection is waiting for messages, it is
    /// added to `pending_writes`. If no connection is attached, the `messages` iterator is left untouched.
    pub(crate) fn push_all(
        &self,
        messages: impl Iterator<Item = EncodedMessage>,
        pending_writes: &mut PendingWrites,
    ) -> Result<Vec<NotQueued<EncodedMessage>>, NotAttached> {
        let mut rejected = Vec::new();
        let mut state = self.state.lock();
        if !self.is_attached() {
            return Err(NotAttached);
        }
        if state
            .queue
            .push_all(messages, |not_queued| rejected.push(not_queued))
            && let Some(waker) = state.waker.take()
        {
            let is_direct = state.queue.len() == 1 && state.queue.bytes() <= MAX_DIRECT_BYTES;
            let direct_writer = state.connection.as_ref().filter(|_| is_direct).cloned();
            pending_writes.0.push(PendingWrite {
                waker,
                direct_writer,
            });
        }
        Ok(rejected)
    }

    /// Attaches a new connection in place of the old one, and returns its sequence number, or `None` if the peer is
    /// stopped. The outbox uses `close` to close the new connection.
    pub(crate) fn attach(&self, close: CloseHandle) -> Option<u64> {
        let mut state = self.state.lock();
        if state.stopped {
            return None;
        }
        let was_attached = self.is_attached();
        let old_waker = state.waker.take();
        let old_close = std::mem::replace(&mut state.close, close);
        let dropped = state.drop_unwritten();
        state.connection = None;
        state.connection_count += 1;
        let connection_id = state.connection_count;
        self.attached_id.store(connection_id, Ordering::Relaxed);
        self.stream_metrics.attached.set(1.0);
        drop(state);
        match old_waker {
            // The old connection's task wakes up, finds itself replaced and ends its response.
            Some(waker) => waker.wake(),
            // The old connection is in the middle of a write, possibly to a stalled socket.
            None => old_close.0.cancel(),
        }
        if was_attached {
            self.log_closed(&"replaced by a new connection");
        }
        if dropped > 0 {
            self.peer.env.callbacks.report_unreachable(self.peer.id);
        }
        self.peer.activity.activate();
        if let Some(suppressed) = self.opened_log.open() {
            tracing::info!(
                "stream-writer-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                "held-back" = suppressed,
                "established TCP streaming connection with remote peer"
            );
        }
        Some(connection_id)
    }

    /// Lets callers of `send` write to connection `connection_id` directly.
    pub(crate) fn allow_direct_writes(
        &self,
        connection_id: u64,
        connection: Weak<dyn DirectWrite>,
    ) {
        let mut state = self.state.lock();
        if self.attached_id.load(Ordering::Relaxed) == connection_id {
            state.connection = Some(connection);
        }
    }

    /// Moves as many messages as fit in one write into `batch`. Connection `connection_id` must have finished writing
    /// its previous batch. If the queued messages exceed `limit`, nothing is moved, and the connection's task is woken
    /// to write them.
    pub(crate) fn take(
        &self,
        connection_id: u64,
        limit: WriteLimit,
        batch: &mut Vec<EncodedMessage>,
        cx: &Context<'_>,
    ) -> TakeResult {
        let mut state = self.state.lock();
        if self.attached_id.load(Ordering::Relaxed) != connection_id {
            return TakeResult::Replaced;
        }
        state.unwritten = 0;
        let exceeds_limit = match limit {
            WriteLimit::All => false,
            WriteLimit::Single => state.queue.len() > 1 || state.queue.bytes() > MAX_DIRECT_BYTES,
            WriteLimit::Nothing => !state.queue.is_empty(),
        };
        if exceeds_limit {
            drop(state);
            cx.waker().wake_by_ref();
            return TakeResult::Empty;
        }
        let bytes = state
            .queue
            .drain(self.peer.env.config.limits.flush_bytes, batch);
        if bytes > 0 {
            state.unwritten = batch.len();
            return TakeResult::Batch {
                bytes,
                is_drained: state.queue.is_empty(),
            };
        }
        match &mut state.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            None => state.waker = Some(cx.waker().clone()),
        }
        TakeResult::Empty
    }

    /// Handles the failure of connection `connection_id`. Does nothing if it has already been replaced.
    pub(crate) fn connection_lost(
        &self,
        connection_id: u64,
        action: Action,
        reason: &dyn fmt::Display,
    ) {
        let mut state = self.state.lock();
        if self.attached_id.load(Ordering::Relaxed) != connection_id {
            return;
        }
        state.drop_unwritten();
        self.detach(&mut state);
        drop(state);
        (self.peer.activity).deactivate(self.kind.into(), action, reason);
        self.peer.send_failed();
        if let Some(suppressed) = self.lost_log.open() {
            tracing::warn!(
                "stream-writer-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                "held-back" = suppressed,
                "lost TCP streaming connection with remote peer"
            );
        }
        self.log_closed(reason);
    }

    /// Closes the stream gracefully, and rejects new connections.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        let was_attached = self.is_attached();
        let waker = state.waker.take();
        state.queue.clear(DropReason::Stopped);
        self.detach(&mut state);
        drop(state);
        waker.into_iter().for_each(Waker::wake);
        if was_attached {
            tracing::info!(
                "stream-writer-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                reason = "stopped",
                "closed TCP streaming connection with remote peer"
            );
        }
    }

    /// Drops the queued appends and reports the peer unreachable.
    pub(crate) fn drop_appends(&self) {
        let mut state = self.state.lock();
        let mut queued = Vec::new();
        state.queue.drain(usize::MAX, &mut queued);
        let appends = queued.extract_if(.., |message| {
            message.as_ref().route_kind() == Some(MessageType::Append)
        });
        let dropped = appends.count();
        state
            .queue
            .count_dropped(DropReason::ConnectionLost, dropped);
        state.queue.push_all(queued.into_iter(), drop);
        drop(state);
        if dropped > 0 {
            self.peer.env.callbacks.report_unreachable(self.peer.id);
        }
    }

    /// Frees unused memory. Called while the stream is idle.
    pub(crate) fn shrink(&self) {
        self.state.lock().queue.shrink();
    }

    /// Counts a message for this stream that was dropped outside its queue.
    pub(crate) fn count_dropped(&self, reason: DropReason) {
        self.state.lock().queue.count_dropped(reason, 1);
    }

    fn detach(&self, state: &mut OutboxState) {
        state.waker = None;
        state.connection = None;
        self.attached_id.store(0, Ordering::Relaxed);
        self.stream_metrics.attached.set(0.0);
    }

    fn log_closed(&self, reason: &dyn fmt::Display) {
        if let Some(suppressed) = self.closed_log.open() {
            tracing::warn!(
                "stream-writer-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                reason = %reason,
                "held-back" = suppressed,
                "closed TCP streaming connection with remote peer"
            );
        }
    }
}

/// A connection that callers of `send` can write to.
pub(crate) trait DirectWrite: Send + Sync {
    /// Writes the queued message if it is a single small one. Returns false if the connection's task must be woken to
    /// write it.
    fn write_now(&self, waker: &Waker) -> bool;
}

/// A connection that waited for messages and now has some to write.
struct PendingWrite {
    /// Wakes the connection's task.
    waker: Waker,
    /// Set if the queue holds a single small message, which the caller of `send` writes itself.
    ///
    /// Writing directly avoids waking the connection's task, which would account for a third of the cost of sending
    /// such a message.
    direct_writer: Option<Weak<dyn DirectWrite>>,
}

impl PendingWrite {
    fn write(self) {
        let connection = self
            .direct_writer
            .and_then(|connection| connection.upgrade());
        if !connection.is_some_and(|connection| connection.write_now(&self.waker)) {
            self.waker.wake();
        }
    }
}

/// The connections that have messages to write after a call of `send`. Each of them is woken once.
#[derive(Default)]
pub(crate) struct PendingWrites(SmallVec<PendingWrite, 1>);

impl PendingWrites {
    /// Writes directly where possible, and wakes the tasks of the other connections.
    pub(crate) fn write(self) {
        self.0.into_iter().for_each(PendingWrite::write);
    }
}
