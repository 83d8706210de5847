//! The receiving side of a stream. It dials, decodes messages until the stream closes, and then redials.
//!
//! etcd: server/etcdserver/api/rafthttp/stream.go, `streamReader`.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::Poll,
    time::{self, Duration},
};

use bytes::{Bytes, BytesMut};
use go_fmt::duration;
use tokio::time::{Instant, sleep, sleep_until};
use transport_core::{
    MemberId,
    frame::{FrameError, MessageDecoder, MsgAppDecoder},
    handshake::StreamKind,
    raftpb::Message,
    route::Channel,
    status::Action,
};
use transport_http_net::internal::LogGate;

use crate::{
    environment::PeerContext,
    error::ClientError,
    observe::metrics::{STREAM_CLOSE_REASONS, StreamInMetrics, TIMING_SAMPLE_INTERVAL},
    stream::{
        dial::{DialError, DialLimit, OpenStream, dial},
        inbox::Inbox,
        outbox::Outbox,
    },
};

/// Maximum number of messages passed to the inbox in one batch.
const MAX_BATCH_MESSAGES: usize = 32;

/// The reader yields after processing this many bytes without waiting, including the memory for decoded messages.
/// Otherwise it could starve the Raft task on the same thread.
const YIELD_AFTER_BYTES: usize = 128 << 10;

/// Chunks smaller than this are copied to a shared buffer. Otherwise each queued message could keep an entire hyper
/// read buffer alive.
const SMALL_CHUNK_BYTES: usize = 2 << 10;

/// Capacity, in messages, that the batch buffer retains while the stream is idle.
const IDLE_BATCH_CAPACITY: usize = 4;

/// Delays before the extra dials after the message stream has closed, in milliseconds. A dying process closes its
/// sockets one at a time, so the first dial may still reach its listener, or find another of its streams open.
const QUICK_RETRIES_MS: [u64; 4] = [2, 4, 8, 16];

/// The reason why an open stream closed.
#[derive(Debug, thiserror::Error)]
enum CloseReason {
    /// The peer ended the response normally, either because another connection replaced this one or because the peer is
    /// shutting down.
    #[error("EOF")]
    Eof,
    #[error(transparent)]
    Connection(#[from] ClientError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("received no data for {}", duration::format(*.0))]
    ReadTimeout(Duration),
}

impl CloseReason {
    /// The cause's name in metrics.
    fn cause(&self) -> &'static str {
        let [eof, connection, frame, read_timeout] = STREAM_CLOSE_REASONS;
        match self {
            CloseReason::Eof => eof,
            CloseReason::Connection(_) => connection,
            CloseReason::Frame(_) => frame,
            CloseReason::ReadTimeout(_) => read_timeout,
        }
    }
}

/// Reads one stream from a peer in a separate task, and passes the messages to the peer's inbox.
///
/// Invariant: a stream that receives no data for the read timeout is closed, so a silent network failure is detected
/// within that time. The first retry is immediate, and later retries happen at a fixed rate, except for
/// [`QUICK_RETRIES_MS`].
pub(crate) struct StreamReader {
    kind: StreamKind,
    peer: Arc<PeerContext>,
    metrics: StreamInMetrics,
    inbox: Arc<Inbox>,
    rejected_log: LogGate,
    ignored_log: LogGate,
    opened_log: LogGate,
    closed_log: LogGate,
    lost_log: LogGate,
}

impl StreamReader {
    pub(crate) fn new(kind: StreamKind, peer: &Arc<PeerContext>, inbox: &Arc<Inbox>) -> Self {
        StreamReader {
            kind,
            peer: Arc::clone(peer),
            metrics: peer.metrics.stream_in(Channel::from(kind).as_str()),
            inbox: Arc::clone(inbox),
            rejected_log: LogGate::default(),
            ignored_log: LogGate::default(),
            opened_log: LogGate::default(),
            closed_log: LogGate::default(),
            lost_log: LogGate::default(),
        }
    }

    /// Dials and reads the stream in a loop. The reader of the message stream also reports when the peer appears to have
    /// crashed. `outbox` belongs to the message stream in the opposite direction.
    pub(crate) async fn run(self, outbox: Arc<Outbox>) {
        let dial_limit = DialLimit::new(self.peer.env.config.dial_retry_frequency);
        // `None` until the message stream has been open.
        let mut quick_retries = None;
        loop {
            match dial(&self.peer, self.kind).await {
                Ok(stream) => {
                    self.receive(stream).await;
                    quick_retries =
                        (self.kind == StreamKind::Message).then(|| QUICK_RETRIES_MS.iter());
                }
                Err(error) => {
                    self.handle_dial_error(&error);
                    if let Some(delays) = &mut quick_retries {
                        // A peer that still has a stream open is alive, and probably behind a firewall.
                        let is_connected =
                            outbox.is_attached() || self.peer.activity.has_open_stream();
                        if matches!(error, DialError::NotListening(_)) && !is_connected {
                            self.peer.env.callbacks.report_refused(self.peer.id);
                        } else if !error.is_rejection()
                            && let Some(ms) = delays.next()
                        {
                            sleep(Duration::from_millis(*ms)).await;
                            continue;
                        }
                    }
                }
            }
            dial_limit.wait().await;
        }
    }

    fn handle_dial_error(&self, error: &DialError) {
        self.metrics.dial_failures.count(error.cause(), 1);
        self.log_if_incompatible(error);
        // These errors are normal until the peer has added this member, or has been upgraded to this transport.
        let is_not_ready = matches!(error, DialError::NotFound(_) | DialError::Unsupported);
        if error.is_rejection()
            && let Some(suppressed) = self.rejected_log.open()
            && !(is_not_ready && self.peer.warned_not_ready.swap(true, Relaxed))
        {
            tracing::warn!(
                "stream-reader-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                error = %error,
                "held-back" = suppressed,
                "request sent was refused by remote peer"
            );
        }
        let activity = &self.peer.activity;
        let source = self.kind.into();
        match error {
            // An old peer that does not support the stream is still active.
            DialError::Unsupported => {}
            // Each posted message reactivates such a peer, so every dial would log a warning.
            DialError::NotFound(_) => activity.deactivate_quietly(error),
            _ => activity.deactivate(source, Action::Dial, error),
        }
        if matches!(error, DialError::Removed) {
            self.peer.report_removed();
        }
    }

    /// Logs etcd's warnings for a peer that has an incompatible version or belongs to another cluster.
    fn log_if_incompatible(&self, error: &DialError) {
        let config = &self.peer.env.config;
        let (message, remote_cluster) = match error {
            DialError::IncompatibleVersion => (
                "request sent was ignored by remote peer due to server version incompatibility",
                None,
            ),
            DialError::ClusterIdMismatch(remote) => (
                "request sent was ignored by remote peer due to cluster ID mismatch",
                Some(remote),
            ),
            _ => return,
        };
        if let Some(suppressed) = self.ignored_log.open() {
            tracing::warn!(
                "remote-peer-id" = %self.peer.id,
                "remote-peer-cluster-id" = remote_cluster,
                "local-member-id" = %config.id,
                "local-member-cluster-id" = %config.cluster_id,
                error = %error,
                "held-back" = suppressed,
                "{message}"
            );
        }
    }

    async fn receive(&self, stream: OpenStream) {
        let open_guard = self.peer.activity.stream_opened();
        self.peer.warned_not_ready.store(false, Relaxed);
        if let Some(suppressed) = self.opened_log.open() {
            tracing::info!(
                "stream-reader-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                "held-back" = suppressed,
                "established TCP streaming connection with remote peer"
            );
        }
        let reason = self.decode_loop(stream).await;
        drop(open_guard);
        self.metrics.reconnects.count(reason.cause(), 1);
        if matches!(reason, CloseReason::Eof) {
            if let Some(suppressed) = self.closed_log.open() {
                tracing::info!(
                    "stream-reader-type" = %self.kind,
                    "local-member-id" = %self.peer.env.config.id,
                    "remote-peer-id" = %self.peer.id,
                    "held-back" = suppressed,
                    "closed TCP streaming connection with remote peer"
                );
            }
            return;
        }
        if let Some(suppressed) = self.lost_log.open() {
            tracing::warn!(
                "stream-reader-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                error = %reason,
                "held-back" = suppressed,
                "lost TCP streaming connection with remote peer"
            );
        }
        (self.peer.activity).deactivate(self.kind.into(), Action::Read, &reason);
    }

    async fn decode_loop(&self, mut stream: OpenStream) -> CloseReason {
        let config = &self.peer.env.config;
        let read_timeout = config.read_timeout;
        let mut decoder = StreamDecoder::new(self.kind, config.id, self.peer.id);
        let mut batch = Vec::new();
        let mut small_chunks = BytesMut::with_capacity(SMALL_CHUNK_BYTES);
        let mut last_read_at = Instant::now();
        let mut chunk_count = 0_u32;
        let mut bytes_since_yield = 0;
        let mut timer = pin!(sleep_until(last_read_at + read_timeout));
        loop {
            let chunk = poll_fn(|cx| {
                if bytes_since_yield >= YIELD_AFTER_BYTES {
                    bytes_since_yield = 0;
                    // Yield by waking the task directly. Unlike `yield_now`, this lets an idle worker thread steal the
                    // task.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                if let Poll::Ready(chunk) = stream.response.poll_chunk(cx) {
                    return Poll::Ready(Some(chunk));
                }
                bytes_since_yield = 0;
                // The timer is reset only when it fires, not for every chunk.
                while timer.as_mut().poll(cx).is_ready() {
                    let deadline = last_read_at + read_timeout;
                    if Instant::now() >= deadline {
                        return Poll::Ready(None);
                    }
                    timer.as_mut().reset(deadline);
                }
                Poll::Pending
            });
            let chunk = match chunk.await {
                None => return CloseReason::ReadTimeout(read_timeout),
                Some(None) => {
                    let result = decoder.finish();
                    return result.map_or_else(CloseReason::Frame, |()| CloseReason::Eof);
                }
                Some(Some(Err(error))) => return error.into(),
                Some(Some(Ok(chunk))) if chunk.len() < SMALL_CHUNK_BYTES => {
                    small_chunks.extend_from_slice(&chunk);
                    small_chunks.split().freeze()
                }
                Some(Some(Ok(chunk))) => chunk,
            };
            last_read_at = Instant::now();
            bytes_since_yield += chunk.len();
            decoder.feed(chunk);
            chunk_count = chunk_count.wrapping_add(1);
            let started_at = chunk_count
                .is_multiple_of(TIMING_SAMPLE_INTERVAL)
                .then(time::Instant::now);
            let result = self.deliver_all(&mut decoder, &mut batch);
            if let Some(started) = started_at {
                self.metrics.decode_seconds.record(started.elapsed());
            }
            match result {
                Ok(message_count) => bytes_since_yield += message_count * size_of::<Message>(),
                Err(error) => return error.into(),
            }
        }
    }

    /// Passes all complete messages to the inbox, and returns their number.
    fn deliver_all(
        &self,
        decoder: &mut StreamDecoder,
        batch: &mut Vec<Message>,
    ) -> Result<usize, FrameError> {
        let mut message_count = 0;
        let mut received_bytes = 0;
        let mut heartbeat_bytes = 0;
        let paused = self.peer.is_paused();
        let outcome = loop {
            let bytes = match decoder.next_into(batch) {
                Ok(Some(size)) => size,
                Ok(None) => break Ok(message_count),
                Err(error) => break Err(error),
            };
            if batch.last().is_some_and(Message::is_link_heartbeat) {
                batch.pop();
                heartbeat_bytes += bytes as u64;
                continue;
            }
            message_count += 1;
            received_bytes += bytes as u64;
            if paused {
                batch.pop();
                self.inbox.drop_paused();
                continue;
            }
            if batch.len() == MAX_BATCH_MESSAGES {
                self.inbox.push_all(batch);
            }
        };
        self.inbox.push_all(batch);
        if received_bytes > 0 {
            self.peer.count_received(received_bytes);
        } else {
            // Only link heartbeats arrived: the stream is idle, so unused memory is freed.
            batch.shrink_to(IDLE_BATCH_CAPACITY);
            self.inbox.shrink();
        }
        if heartbeat_bytes > 0 {
            let counter = &self.peer.env.metrics.received_heartbeat_bytes;
            counter.increment(heartbeat_bytes);
        }
        outcome
    }
}

/// The framing of a stream. A new connection needs a new decoder.
enum StreamDecoder {
    MsgApp(MsgAppDecoder),
    Message(MessageDecoder),
}

impl StreamDecoder {
    fn new(kind: StreamKind, local: MemberId, remote: MemberId) -> Self {
        match kind {
            StreamKind::MsgAppV2 => StreamDecoder::MsgApp(MsgAppDecoder::new(local, remote)),
            StreamKind::Message => StreamDecoder::Message(MessageDecoder::new()),
        }
    }

    fn feed(&mut self, chunk: Bytes) {
        match self {
            StreamDecoder::MsgApp(decoder) => decoder.feed(chunk),
            StreamDecoder::Message(decoder) => decoder.feed(chunk),
        }
    }

    /// Appends the next complete message to `messages`. Returns its size as counted by etcd's received-bytes metric.
    #[inline]
    fn next_into(&mut self, messages: &mut Vec<Message>) -> Result<Option<usize>, FrameError> {
        match self {
            StreamDecoder::MsgApp(decoder) => decoder.next_into(messages),
            StreamDecoder::Message(decoder) => decoder.next_into(messages),
        }
    }

    /// Fails if the stream ended inside a frame.
    fn finish(&self) -> Result<(), FrameError> {
        match self {
            StreamDecoder::MsgApp(decoder) => decoder.finish(),
            StreamDecoder::Message(decoder) => decoder.finish(),
        }
    }
}
