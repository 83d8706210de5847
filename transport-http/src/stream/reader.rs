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
    observe::metrics::{STREAM_ENDS, StreamInMetrics, TIMED_EVERY},
    stream::{
        dial::{DialError, DialLimit, OpenStream, dial},
        inbox::Inbox,
        outbox::Outbox,
    },
};

/// Maximum number of messages passed to the inbox in one batch.
const BATCH_MESSAGES_MAX: usize = 32;

/// The reader yields after processing this many bytes without waiting, including the memory for decoded messages.
/// Otherwise it could starve the Raft task on the same thread.
const TURN_BYTES: usize = 128 << 10;

/// Chunks smaller than this are copied to a shared buffer. Otherwise each queued message could keep an entire hyper
/// read buffer alive.
const SMALL_PIECE_BYTES: usize = 2 << 10;

/// Capacity, in messages, that the batch buffer retains while the stream is idle.
const IDLE_BATCH: usize = 4;

/// Delays before the extra dials after the message stream has closed, in milliseconds. A dying process closes its
/// sockets one at a time, so the first dial may still reach its listener, or find another of its streams open.
const QUICK_RETRIES_MS: [u64; 4] = [2, 4, 8, 16];

/// The reason why an open stream closed.
#[derive(Debug, thiserror::Error)]
enum StreamEnd {
    /// The peer ended the response normally, either because another connection replaced this one or because the peer is
    /// shutting down.
    #[error("EOF")]
    Ended,
    #[error(transparent)]
    Connection(#[from] ClientError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("received no data for {0:?}")]
    Silent(Duration),
}

impl StreamEnd {
    /// The cause's name in metrics.
    fn cause(&self) -> &'static str {
        let [ended, connection, frame, silent] = STREAM_ENDS;
        match self {
            StreamEnd::Ended => ended,
            StreamEnd::Connection(_) => connection,
            StreamEnd::Frame(_) => frame,
            StreamEnd::Silent(_) => silent,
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
    refused: LogGate,
    ignored: LogGate,
    opened: LogGate,
    closed: LogGate,
    broken: LogGate,
}

impl StreamReader {
    pub(crate) fn new(kind: StreamKind, peer: &Arc<PeerContext>, inbox: &Arc<Inbox>) -> Self {
        StreamReader {
            kind,
            peer: Arc::clone(peer),
            metrics: peer.metrics.stream_in(Channel::from(kind).as_str()),
            inbox: Arc::clone(inbox),
            refused: LogGate::default(),
            ignored: LogGate::default(),
            opened: LogGate::default(),
            closed: LogGate::default(),
            broken: LogGate::default(),
        }
    }

    /// Dials and reads the stream in a loop. The reader of the message stream also reports when the peer appears to have
    /// crashed. `outbox` belongs to the message stream in the opposite direction.
    pub(crate) async fn run(self, outbox: Arc<Outbox>) {
        let retries = DialLimit::new(self.peer.env.config.dial_retry_frequency);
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
                    self.not_dialled(&error);
                    if let Some(delays) = &mut quick_retries {
                        // A peer that still has a stream open is alive, and probably behind a firewall.
                        let is_connected =
                            outbox.is_attached() || self.peer.activity.has_open_stream();
                        if matches!(error, DialError::NotListening(_)) && !is_connected {
                            self.peer.env.reports.report_refused(self.peer.id);
                        } else if !error.is_refusal()
                            && let Some(ms) = delays.next()
                        {
                            sleep(Duration::from_millis(*ms)).await;
                            continue;
                        }
                    }
                }
            }
            retries.wait().await;
        }
    }

    fn not_dialled(&self, error: &DialError) {
        self.metrics.dial_failures.count(error.cause(), 1);
        self.log_if_incompatible(error);
        // These errors are normal until the peer has added this member, or has been upgraded to this transport.
        let is_not_ready = matches!(error, DialError::NotFound(_) | DialError::Unsupported);
        if error.is_refusal()
            && let Some(held_back) = self.refused.open()
            && !(is_not_ready && self.peer.warned_not_ready.swap(true, Relaxed))
        {
            tracing::warn!(
                "stream-reader-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                error = %error,
                "held-back" = held_back,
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
            self.peer.says_removed();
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
        if let Some(held_back) = self.ignored.open() {
            tracing::warn!(
                "remote-peer-id" = %self.peer.id,
                "remote-peer-cluster-id" = remote_cluster,
                "local-member-id" = %config.id,
                "local-member-cluster-id" = %config.cluster_id,
                error = %error,
                "held-back" = held_back,
                "{message}"
            );
        }
    }

    async fn receive(&self, stream: OpenStream) {
        let open = self.peer.activity.stream_opened();
        self.peer.warned_not_ready.store(false, Relaxed);
        if let Some(held_back) = self.opened.open() {
            tracing::info!(
                "stream-reader-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                "held-back" = held_back,
                "established TCP streaming connection with remote peer"
            );
        }
        let end = self.decode_loop(stream).await;
        drop(open);
        self.metrics.reconnects.count(end.cause(), 1);
        if matches!(end, StreamEnd::Ended) {
            if let Some(held_back) = self.closed.open() {
                tracing::info!(
                    "stream-reader-type" = %self.kind,
                    "local-member-id" = %self.peer.env.config.id,
                    "remote-peer-id" = %self.peer.id,
                    "held-back" = held_back,
                    "closed TCP streaming connection with remote peer"
                );
            }
            return;
        }
        if let Some(held_back) = self.broken.open() {
            tracing::warn!(
                "stream-reader-type" = %self.kind,
                "local-member-id" = %self.peer.env.config.id,
                "remote-peer-id" = %self.peer.id,
                error = %end,
                "held-back" = held_back,
                "lost TCP streaming connection with remote peer"
            );
        }
        (self.peer.activity).deactivate(self.kind.into(), Action::Read, &end);
    }

    async fn decode_loop(&self, mut stream: OpenStream) -> StreamEnd {
        let config = &self.peer.env.config;
        let read_timeout = config.read_timeout;
        let mut decoder = StreamDecoder::new(self.kind, config.id, self.peer.id);
        let mut batch = Vec::new();
        let mut small = BytesMut::with_capacity(SMALL_PIECE_BYTES);
        let mut last_byte = Instant::now();
        let mut pieces = 0_u32;
        let mut in_turn = 0;
        let mut timer = pin!(sleep_until(last_byte + read_timeout));
        loop {
            let piece = poll_fn(|cx| {
                if in_turn >= TURN_BYTES {
                    in_turn = 0;
                    // Yield by waking the task directly. Unlike `yield_now`, this lets an idle worker thread steal the
                    // task.
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
                if let Poll::Ready(piece) = stream.response.poll_chunk(cx) {
                    return Poll::Ready(Some(piece));
                }
                in_turn = 0;
                // The timer is reset only when it fires, not for every chunk.
                while timer.as_mut().poll(cx).is_ready() {
                    let deadline = last_byte + read_timeout;
                    if Instant::now() >= deadline {
                        return Poll::Ready(None);
                    }
                    timer.as_mut().reset(deadline);
                }
                Poll::Pending
            });
            let piece = match piece.await {
                None => return StreamEnd::Silent(read_timeout),
                Some(None) => {
                    let finished = decoder.finish();
                    return finished.map_or_else(StreamEnd::Frame, |()| StreamEnd::Ended);
                }
                Some(Some(Err(error))) => return error.into(),
                Some(Some(Ok(piece))) if piece.len() < SMALL_PIECE_BYTES => {
                    small.extend_from_slice(&piece);
                    small.split().freeze()
                }
                Some(Some(Ok(piece))) => piece,
            };
            last_byte = Instant::now();
            in_turn += piece.len();
            decoder.feed(piece);
            pieces = pieces.wrapping_add(1);
            let timed = pieces.is_multiple_of(TIMED_EVERY).then(time::Instant::now);
            let delivered = self.deliver_all(&mut decoder, &mut batch);
            if let Some(begun) = timed {
                self.metrics.decode_seconds.record(begun.elapsed());
            }
            match delivered {
                Ok(messages) => in_turn += messages * size_of::<Message>(),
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
        let mut messages = 0;
        let mut received = 0;
        let mut heartbeats = 0;
        let paused = self.peer.is_paused();
        let outcome = loop {
            let bytes = match decoder.next_into(batch) {
                Ok(Some(next)) => next,
                Ok(None) => break Ok(messages),
                Err(error) => break Err(error),
            };
            if batch.last().is_some_and(Message::is_link_heartbeat) {
                batch.pop();
                heartbeats += bytes as u64;
                continue;
            }
            messages += 1;
            received += bytes as u64;
            if paused {
                batch.pop();
                self.inbox.drop_paused();
                continue;
            }
            if batch.len() == BATCH_MESSAGES_MAX {
                self.inbox.push_all(batch);
            }
        };
        self.inbox.push_all(batch);
        if received > 0 {
            self.peer.count_received(received);
        } else {
            // Only link heartbeats arrived: the stream is idle, so unused memory is freed.
            batch.shrink_to(IDLE_BATCH);
            self.inbox.shrink();
        }
        if heartbeats > 0 {
            let counted = &self.peer.env.metrics.received_heartbeat_bytes;
            counted.increment(heartbeats);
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

    fn feed(&mut self, piece: Bytes) {
        match self {
            StreamDecoder::MsgApp(decoder) => decoder.feed(piece),
            StreamDecoder::Message(decoder) => decoder.feed(piece),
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
