//! The sending side of a stream: encodes the messages in the outbox of a peer and writes them to the socket.
//!
//! hyper parses the stream request and then hands over the connection. From then on no HTTP library holds buffers for
//! it, so an idle stream uses little memory.

use std::{
    future::{Future, poll_fn},
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker, ready},
    time,
};

use bytes::Bytes;
use http::HeaderMap;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    runtime::Handle,
    time::{Instant, Sleep, sleep_until},
};
use transport_core::{
    frame::{EncodeError, MessageEncoder, MsgAppEncoder},
    handshake::StreamKind,
    http1::{body::ChunkBuffer, head},
    priority_queue::DropReason,
    raftpb::{Message, Output, Target},
    status::Action,
};

use crate::{
    net::write_deadline::WriteDeadline,
    observe::{log_fields::message_type, metrics::TIMING_SAMPLE_INTERVAL},
    queue::encoded_message::EncodedMessage,
    stream::outbox::{CloseHandle, DirectWrite, Outbox, TakeResult, WriteLimit},
};

/// Maximum number of buffers in one vectored write. The rest of the frame goes in the next write.
const MAX_SLICES: usize = 64;
/// Maximum number of unexpected bytes that a peer may send on a stream before the connection is closed.
const MAX_IGNORED_BYTES: usize = 16 << 10;
/// Maximum buffer capacity, in bytes, that an idle connection retains. A larger buffer is freed.
const MAX_IDLE_BUFFER_BYTES: usize = 1 << 10;
/// Capacity, in messages, that the batch buffer retains while the connection is idle.
const IDLE_BATCH_CAPACITY: usize = 4;

/// Writes a Raft message stream to its connection. Usually the connection's own task does the writing, but a caller of
/// `send` may write directly.
///
/// Invariant: only the task's waker is ever registered, even when a caller of `send` polls the socket. A caller of
/// `send` writes at most one message and never waits for the task.
pub(crate) struct StreamWriter {
    state: Mutex<ConnectionState>,
    /// The runtime of the connection's task. The write timeout needs a runtime, and callers of `send` may be outside
    /// one.
    runtime: Handle,
}

/// Invariant: at most one frame is buffered. The next frame is encoded only after the socket has accepted the previous
/// one.
struct ConnectionState {
    io: WriteDeadline,
    /// `None` once the stream has ended.
    body: Option<Box<StreamBody>>,
    unsent: ChunkBuffer,
    flushed: bool,
    /// Number of unexpected bytes that were received from the peer and discarded.
    ignored_bytes: usize,
    /// The connection's final result, if it closed during a direct write by a caller of `send`.
    outcome: Option<io::Result<()>>,
}

impl StreamWriter {
    /// Creates a writer that responds to a stream request with status 200, these headers and `body`.
    pub(crate) fn new(io: WriteDeadline, headers: &HeaderMap, body: Box<StreamBody>) -> Self {
        let now = jiff::Timestamp::now();
        let printer = jiff::fmt::rfc2822::DateTimePrinter::new();
        // Fails only for times before the year 0.
        let date = printer
            .timestamp_to_rfc9110_string(&now)
            .unwrap_or_default();
        let mut unsent = ChunkBuffer::default();
        unsent.put_plain(head::chunked_ok(headers, &date));
        StreamWriter {
            state: Mutex::new(ConnectionState {
                io,
                body: Some(body),
                unsent,
                flushed: true,
                ignored_bytes: 0,
                outcome: None,
            }),
            runtime: Handle::current(),
        }
    }

    /// Writes the stream until it or the connection ends.
    pub(crate) async fn run(self) -> io::Result<()> {
        let connection = Arc::new(self);
        if let Some(body) = &connection.state.lock().body {
            let direct_writer = Arc::downgrade(&connection);
            body.outbox
                .allow_direct_writes(body.connection_id, direct_writer);
        }
        poll_fn(|cx| {
            let mut state = connection.state.lock();
            match state.outcome.take() {
                Some(outcome) => Poll::Ready(outcome),
                None => state.poll(cx, WriteLimit::All),
            }
        })
        .await
    }
}

impl DirectWrite for StreamWriter {
    fn write_now(&self, waker: &Waker) -> bool {
        let Some(mut state) = self.state.try_lock() else {
            return false;
        };
        if state.outcome.is_some() {
            return false;
        }
        let _entered = self.runtime.enter();
        let mut cx = Context::from_waker(waker);
        match state.poll(&mut cx, WriteLimit::Single) {
            Poll::Pending => true,
            Poll::Ready(outcome) => {
                state.outcome = Some(outcome);
                false
            }
        }
    }
}

impl ConnectionState {
    /// Writes until the socket would block or `limit` is reached. Returns `Ready` once the stream or the connection has
    /// closed.
    fn poll(&mut self, cx: &mut Context<'_>, mut limit: WriteLimit) -> Poll<io::Result<()>> {
        loop {
            if self.poll_written(cx)?.is_pending() {
                return self.poll_closed(cx).map(Err);
            }
            let Some(body) = &mut self.body else {
                return Pin::new(&mut self.io).poll_shutdown(cx);
            };
            match body.poll_frame(cx, limit) {
                Poll::Ready(Some(length)) => {
                    limit = limit.after_write();
                    let buffers = std::iter::from_fn(|| body.next_buffer());
                    self.unsent.put_chunk(length, buffers);
                }
                Poll::Ready(None) => {
                    self.body = None;
                    self.unsent.put_last_chunk();
                }
                Poll::Pending => return self.poll_closed(cx).map(Err),
            }
            self.flushed = false;
        }
    }

    /// Returns `Ready` once all buffered bytes have been written to the socket.
    fn poll_written(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let mut slices = [IoSlice::new(&[]); MAX_SLICES];
            let count = self.unsent.slices(&mut slices);
            let io = Pin::new(&mut self.io);
            let written = ready!(io.poll_write_vectored(cx, &slices[..count]))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.advance(written);
        }
        if !self.flushed {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.flushed = true;
        }
        Poll::Ready(Ok(()))
    }

    /// Returns `Ready` once the peer has closed the connection or has sent too many unexpected bytes.
    fn poll_closed(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        let mut scratch = [0; 64];
        loop {
            let mut read_buf = ReadBuf::new(&mut scratch);
            if let Err(error) = ready!(Pin::new(&mut self.io).poll_read(cx, &mut read_buf)) {
                return Poll::Ready(error);
            }
            if read_buf.filled().is_empty() {
                return Poll::Ready(io::ErrorKind::UnexpectedEof.into());
            }
            self.ignored_bytes += read_buf.filled().len();
            if self.ignored_bytes > MAX_IGNORED_BYTES {
                return Poll::Ready(io::ErrorKind::InvalidData.into());
            }
        }
    }
}

/// The content of a stream: each frame holds all messages that are queued, or a link heartbeat.
///
/// Payloads of 4 KiB or more are referenced as separate buffers instead of being copied into the frame.
///
/// Invariant: a frame is ready at least every third of the read timeout, so that the peer can tell an idle stream from
/// a silent network. Dropping the body detaches the connection from its outbox.
pub(crate) struct StreamBody {
    outbox: Arc<Outbox>,
    /// Number of this connection, from [`Outbox::attach`].
    connection_id: u64,
    /// Whether the peer's stream request advertised support for wrapped messages.
    takes_wrapped: bool,
    encoder: StreamEncoder,
    output: Output,
    batch: Vec<EncodedMessage>,
    /// Number of message batches encoded so far.
    batch_count: u32,
    heartbeat_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl StreamBody {
    /// Attaches a new connection to the outbox. `close` closes it. Returns `None` if the peer is stopped.
    pub(crate) fn attach(
        outbox: &Arc<Outbox>,
        close: CloseHandle,
        takes_wrapped: bool,
    ) -> Option<StreamBody> {
        let connection_id = outbox.attach(close)?;
        // The first heartbeat is sent with the headers, so that the peer knows immediately that the stream works.
        let heartbeat_at = Instant::now();
        Some(StreamBody {
            connection_id,
            takes_wrapped,
            encoder: StreamEncoder::new(outbox.kind),
            outbox: Arc::clone(outbox),
            output: Output::new(),
            batch: Vec::new(),
            batch_count: 0,
            heartbeat_at,
            timer: Box::pin(sleep_until(heartbeat_at)),
        })
    }

    /// Waits for the next frame and returns its length, or `None` at the end of the stream. The caller must consume the
    /// frame with [`next_buffer`](Self::next_buffer) before polling for another one.
    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
        limit: WriteLimit,
    ) -> Poll<Option<usize>> {
        debug_assert!(self.output.is_empty(), "the last frame was not taken");
        loop {
            match self
                .outbox
                .take(self.connection_id, limit, &mut self.batch, cx)
            {
                TakeResult::Replaced => return Poll::Ready(None),
                TakeResult::Batch { bytes, is_drained } => {
                    // `bytes` is the in-memory size of the batch, which is larger than its encoded size. If a single
                    // message exceeds `flush_bytes`, the encoder reserves the rest itself.
                    let flush_bytes = self.outbox.peer.env.config.limits.flush_bytes;
                    self.output.reserve(bytes.min(flush_bytes));
                    let cause = if is_drained { "drained" } else { "full" };
                    if let Some(length) = self.encode_batch(cause) {
                        return Poll::Ready(Some(length));
                    }
                    continue;
                }
                TakeResult::Empty => {}
            }
            if self.timer.as_mut().poll(cx).is_pending() {
                return Poll::Pending;
            }
            // The timer is reset when it fires, not with each frame.
            if Instant::now() >= self.heartbeat_at {
                return Poll::Ready(self.heartbeat());
            }
            self.timer.as_mut().reset(self.heartbeat_at);
        }
    }

    /// Returns the frame's next buffer, or `None` after the last one.
    pub(crate) fn next_buffer(&mut self) -> Option<Bytes> {
        self.output.pop()
    }

    /// Encodes the batch as one frame and returns its length. `None` if no message could be encoded.
    fn encode_batch(&mut self, cause: &'static str) -> Option<usize> {
        self.batch_count = self.batch_count.wrapping_add(1);
        let is_timed = self.batch_count.is_multiple_of(TIMING_SAMPLE_INTERVAL);
        let started_at = is_timed.then(time::Instant::now);
        let mut sent_bytes = 0;
        let mut entries = 0;
        let mut batch = std::mem::take(&mut self.batch);
        for message in &batch {
            if message.as_ref().is_wrapped() && !self.takes_wrapped {
                self.outbox.count_dropped(DropReason::UnknownType);
                self.outbox.peer.report_dropped_wrapped(message.as_ref());
                continue;
            }
            match self.encoder.encode(message, &mut self.output) {
                Ok(bytes) => {
                    sent_bytes += bytes;
                    entries += message.unencoded_entries();
                }
                Err(error) => self.report_encode_error(message.as_ref(), error),
            }
        }
        batch.clear();
        self.batch = batch;
        if entries > 0 {
            self.outbox
                .peer
                .env
                .metrics
                .entry_encodes
                .increment(entries);
        }
        if self.output.is_empty() {
            return None;
        }
        if let Some(started) = started_at {
            let seconds = &self.outbox.stream_metrics.encode_seconds;
            seconds.record(started.elapsed());
        }
        Some(self.finish_frame(sent_bytes, cause))
    }

    fn heartbeat(&mut self) -> Option<usize> {
        // The stream was idle for a whole period, so unused memory is freed.
        if self.batch.capacity() > IDLE_BATCH_CAPACITY {
            self.batch = Vec::new();
        }
        self.output.shrink(MAX_IDLE_BUFFER_BYTES);
        self.outbox.shrink();
        let heartbeat = EncodedMessage::from(Message::link_heartbeat());
        match self.encoder.encode(&heartbeat, &mut self.output) {
            Ok(bytes) => {
                let length = self.finish_frame(bytes, "heartbeat");
                self.timer.as_mut().reset(self.heartbeat_at);
                Some(length)
            }
            Err(error) => {
                // Unreachable in practice, because both framings can encode a heartbeat.
                self.outbox
                    .connection_lost(self.connection_id, Action::Heartbeat, &error);
                None
            }
        }
    }

    /// Records metrics for the encoded frame and returns its length. `sent_bytes` is the size to add to etcd's sent-bytes
    /// metric.
    fn finish_frame(&mut self, sent_bytes: usize, cause: &'static str) -> usize {
        let length = self.output.len();
        let peer = &self.outbox.peer;
        self.heartbeat_at = Instant::now() + peer.env.config.link_heartbeat_period();
        peer.count_sent(sent_bytes as u64);
        let metrics = &self.outbox.stream_metrics;
        metrics.flush_bytes.record(length as f64);
        metrics.flushes.count(cause, 1);
        length
    }

    /// Drops a message that the framing cannot carry. The stream stays open.
    fn report_encode_error(&self, message: &Message, error: EncodeError) {
        self.outbox.count_dropped(DropReason::TooLong);
        self.outbox.peer.send_failed();
        tracing::warn!(
            "message-type" = message_type(message),
            "remote-peer-id" = %self.outbox.peer.id,
            error = %error,
            "dropped Raft message that cannot be encoded"
        );
    }
}

impl Drop for StreamBody {
    fn drop(&mut self) {
        self.outbox.connection_lost(
            self.connection_id,
            Action::Write,
            &"the connection is closed",
        );
    }
}

/// The framing of a stream. A new connection needs a new encoder.
enum StreamEncoder {
    MsgApp(MsgAppEncoder),
    Message(MessageEncoder),
}

impl StreamEncoder {
    fn new(kind: StreamKind) -> Self {
        match kind {
            StreamKind::MsgAppV2 => StreamEncoder::MsgApp(MsgAppEncoder::new()),
            StreamKind::Message => StreamEncoder::Message(MessageEncoder::new()),
        }
    }

    /// Appends one message to the frame. Returns its size as counted by etcd's sent-bytes metric.
    fn encode(
        &mut self,
        message: &EncodedMessage,
        output: &mut Output,
    ) -> Result<usize, EncodeError> {
        let entries = message.entries();
        let message = message.as_ref();
        match (self, entries) {
            (StreamEncoder::MsgApp(encoder), None) => encoder.encode(message, output),
            (StreamEncoder::MsgApp(encoder), Some(entries)) => {
                encoder.encode_shared(message, entries, output)
            }
            (StreamEncoder::Message(encoder), None) => encoder.encode(message, output),
            (StreamEncoder::Message(encoder), Some(entries)) => {
                encoder.encode_shared(message, entries, output)
            }
        }
    }
}
