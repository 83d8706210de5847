//! Write coalescing: batches an HTTP/2 connection's output into as few system calls as possible.
//!
//! h2 writes and flushes each data frame separately, and a frame is at most 16 KiB. This module buffers the frames and
//! sends them together at the end of each poll of the connection. The only output that may be delayed further is a ping
//! acknowledgement, which can wait for the next response.
//!
//! Invariant: after a poll, the buffer is empty or holds only a delayed ping acknowledgement, unless the socket is
//! full. The buffer never exceeds `MAX_BUFFERED_BYTES` plus one write from h2.

use std::{
    io, mem,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};

use super::framing::{GrpcStreams, MAX_FRAME_BYTES, Splitter};

/// How many bytes a connection buffers and sends before yielding to other tasks on the thread. With 64 KiB, event
/// throughput to 1000 watchers would drop by a sixth.
const MAX_BUFFERED_BYTES: usize = 240 << 10;
/// Replaces `MAX_BUFFERED_BYTES` under memory pressure. The limit is lower because a slow client's buffer is always
/// full.
const MAX_BUFFERED_BYTES_UNDER_PRESSURE: usize = 32 << 10;

/// A frame of this size is probably followed by more. It is less than the maximum, because a batch of messages is cut
/// at a message boundary.
const FULL_FRAME_BYTES: usize = MAX_FRAME_BYTES - (1 << 10);

/// Maximum time that a ping acknowledgement is delayed while waiting for a response.
const MAX_PONG_DELAY: Duration = Duration::from_millis(100);
/// The first bytes of a ping acknowledgement frame: payload length, type and flags.
const PONG: [u8; 5] = [0, 0, 8, 6, 1];
/// Total length of a ping acknowledgement frame.
const PONG_BYTES: usize = 17;
/// Offset of the type field in a frame header. The next two constants are the frame types sent during the handshake.
const TYPE_OFFSET: usize = 3;
const SETTINGS: u8 = 4;
const WINDOW_UPDATE: u8 = 8;

/// The buffering socket wrapper that h2 reads from and writes to.
pub(super) struct CoalescingIo<T>(Arc<Mutex<BufferedOutput<T>>>);

/// The handle through which the connection's task flushes the buffer.
pub(super) struct Output<T> {
    shared: Arc<Mutex<BufferedOutput<T>>>,
    /// The deadline for sending a delayed ping acknowledgement.
    pong_timer: Option<Pin<Box<Sleep>>>,
}

struct BufferedOutput<T> {
    io: T,
    splitter: Splitter,
    /// Data that has not been written to the socket yet. The allocation is freed whenever the buffer is empty.
    unsent: BytesMut,
    /// Maximum number of bytes to buffer during this poll.
    max_bytes: usize,
    /// Whether the connection has written during this poll.
    has_written: bool,
    /// Whether the connection has more to write than one poll allows.
    has_more: bool,
    /// Whether `io` may be holding buffered data of its own, as TLS does while the socket is full.
    is_unflushed: bool,
    /// Whether the last write to the socket was a response.
    is_responding: bool,
    last_read: Instant,
}

/// Wraps a socket, returning the wrapper to give to h2 and the handle that flushes it.
pub(super) fn coalesce<T>(io: T, streams: GrpcStreams) -> (CoalescingIo<T>, Output<T>) {
    let output = Arc::new(Mutex::new(BufferedOutput {
        io,
        splitter: Splitter::new(streams),
        unsent: BytesMut::new(),
        max_bytes: MAX_BUFFERED_BYTES,
        has_written: false,
        has_more: false,
        is_unflushed: false,
        is_responding: false,
        last_read: Instant::now(),
    }));
    let coalescing_io = CoalescingIo(Arc::clone(&output));
    let output = Output {
        shared: output,
        pong_timer: None,
    };
    (coalescing_io, output)
}

impl<T: AsyncWrite + Unpin> Output<T> {
    /// Prepares the buffer for the next poll of the connection. Call this before each poll.
    pub(super) fn before_poll(&self, is_under_pressure: bool) {
        let output = &mut *self.shared.lock();
        output.has_written = false;
        output.max_bytes = if is_under_pressure {
            MAX_BUFFERED_BYTES_UNDER_PRESSURE
        } else {
            MAX_BUFFERED_BYTES
        };
    }

    /// Flushes what the connection has written, and wakes the task if it has more to write. Returns how much buffer
    /// memory remains in use because the socket is full.
    ///
    /// grpc-go sends a ping after each response unless one is already outstanding. Delaying the acknowledgement until
    /// the next response saves a system call on both sides. Further pings from an idle client are acknowledged
    /// immediately.
    pub(super) fn after_poll(&mut self, cx: &mut Context<'_>) -> usize {
        let output = &mut *self.shared.lock();
        if output.is_responding && output.is_pong() {
            // Reuse a running timer rather than resetting it. Nearly all acknowledgements go out with a response before
            // it fires.
            let timer = self
                .pong_timer
                .get_or_insert_with(|| Box::pin(sleep(MAX_PONG_DELAY)));
            if timer.as_mut().poll(cx).is_pending() {
                return 0;
            }
        }
        self.pong_timer.take_if(|timer| timer.is_elapsed());
        if !output.unsent.is_empty() {
            // Handshake frames do not count as a response, because a client may ping right after the handshake and wait
            // for the acknowledgement before it sends its first request.
            let is_handshake = matches!(
                output.unsent.get(TYPE_OFFSET),
                Some(&(SETTINGS | WINDOW_UPDATE))
            );
            output.is_responding = !output.is_pong() && !is_handshake;
        }
        // An I/O error is ignored here, because the connection's next read or write reports it. If the socket is full,
        // the task is woken when the socket becomes writable again.
        if output.poll_send(cx).is_ready() && mem::take(&mut output.has_more) {
            cx.waker().wake_by_ref();
        }
        output.unsent.capacity()
    }

    /// When data was last received from the client.
    pub(super) fn last_read(&self) -> Instant {
        self.shared.lock().last_read
    }
}

impl<T: AsyncWrite + Unpin> BufferedOutput<T> {
    /// Whether the buffer contains only a ping acknowledgement.
    fn is_pong(&self) -> bool {
        self.unsent.len() == PONG_BYTES && self.unsent.starts_with(&PONG)
    }

    /// Writes the whole buffer to the socket.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let written = ready!(Pin::new(&mut self.io).poll_write(cx, &self.unsent))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.unsent.advance(written);
            self.is_unflushed = true;
        }
        self.unsent = BytesMut::new();
        if self.is_unflushed {
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for CoalescingIo<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let output = &mut *self.0.lock();
        let read = Pin::new(&mut output.io).poll_read(cx, buffer);
        if read.is_ready() {
            output.last_read = Instant::now();
        }
        read
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for CoalescingIo<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let output = &mut *self.0.lock();
        if output.unsent.len() >= output.max_bytes {
            if output.has_written {
                output.has_more = true;
                return Poll::Pending;
            }
            // The socket was full at the end of the last poll.
            ready!(output.poll_send(cx))?;
        }
        output.has_written = true;
        let length = slices.iter().map(|slice| slice.len()).sum();
        // Reserve space for the frames that probably follow.
        let extra_capacity = if length < FULL_FRAME_BYTES {
            0
        } else {
            output.max_bytes
        };
        if output.unsent.capacity() < output.unsent.len() + length {
            output.unsent.reserve(length + extra_capacity);
        }
        output.splitter.copy(slices, &mut output.unsent);
        Poll::Ready(Ok(length))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    /// Sends nothing, because the buffer is flushed after the connection has been polled.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().splitter.on_flush();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let output = &mut *self.0.lock();
        ready!(output.poll_send(cx))?;
        Pin::new(&mut output.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, task::Waker};

    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(20);
    /// A ping acknowledgement.
    const PING_ACK: [u8; PONG_BYTES] = [0, 0, 8, 6, 1, 0, 0, 0, 0, 1, 2, 3, 4, 5, 6, 7, 8];

    /// Two DATA frames.
    const ONE: &[u8] = b"\0\0\x03\0\0\0\0\0\x01one";
    const TWO: &[u8] = b"\0\0\x03\0\0\0\0\0\x01two";

    /// Returns the bytes that the client has received but not read yet.
    fn received(client: &mut DuplexStream) -> Vec<u8> {
        let mut bytes = vec![0; 1000];
        let length = client.read(&mut bytes).now_or_never();
        bytes.truncate(length.map_or(0, Result::unwrap));
        bytes
    }

    #[tokio::test]
    async fn data_is_flushed_after_each_poll() {
        let (server, mut client) = tokio::io::duplex(1000);
        let (mut io, mut output) = coalesce(server, GrpcStreams::default());
        let mut cx = Context::from_waker(Waker::noop());
        output.before_poll(false);
        for frame in [ONE, TWO] {
            io.write_all(frame).await.unwrap();
            io.flush().await.unwrap();
        }
        assert_eq!(received(&mut client), b"");
        output.after_poll(&mut cx);
        assert_eq!(received(&mut client), [ONE, TWO].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn a_ping_ack_after_a_response_is_delayed_until_the_next_response() {
        let (server, mut client) = tokio::io::duplex(1000);
        let (mut io, mut output) = coalesce(server, GrpcStreams::default());
        let mut poll_once = |bytes: &[u8]| {
            io.write_all(bytes).now_or_never().unwrap().unwrap();
            output.after_poll(&mut Context::from_waker(Waker::noop()));
            received(&mut client)
        };
        for kind in [SETTINGS, WINDOW_UPDATE] {
            let handshake = [0, 0, 0, kind, 0, 0, 0, 0, 0];
            assert_eq!(poll_once(&handshake), handshake);
            assert_eq!(poll_once(&PING_ACK), PING_ACK);
        }
        assert_eq!(poll_once(ONE), ONE);
        assert_eq!(poll_once(&PING_ACK), b"");
        assert_eq!(poll_once(TWO), [&PING_ACK[..], TWO].concat());
        // An expired timer does not shorten the delay of the next acknowledgement.
        sleep(2 * MAX_PONG_DELAY).await;
        assert_eq!(poll_once(b""), b"");
        assert_eq!(poll_once(&PING_ACK), b"");
        // Without a response, the acknowledgement is sent when its delay expires, and the next one is sent immediately.
        sleep(2 * MAX_PONG_DELAY).await;
        assert_eq!(poll_once(b""), PING_ACK);
        assert_eq!(poll_once(&PING_ACK), PING_ACK);
    }

    #[tokio::test]
    async fn a_long_response_yields_to_other_tasks() {
        const POLLS: usize = 10;
        const LENGTH: usize = POLLS * MAX_BUFFERED_BYTES;
        let (server, mut client) = tokio::io::duplex(2 * LENGTH);
        let (mut io, mut output) = coalesce(server, GrpcStreams::default());
        let mut response = Box::pin(async move {
            for _ in 0..POLLS {
                io.write_all(&[1; MAX_BUFFERED_BYTES]).await.unwrap();
            }
        });
        let mut polls = 0;
        let mut is_written = false;
        while !is_written {
            polls += 1;
            output.before_poll(false);
            is_written = response.as_mut().now_or_never().is_some();
            output.after_poll(&mut Context::from_waker(Waker::noop()));
        }
        assert_eq!(polls, POLLS);
        drop((response, output));
        let mut received = Vec::new();
        client.read_to_end(&mut received).await.unwrap();
        assert_eq!(received.len(), LENGTH);
    }

    #[tokio::test]
    async fn the_buffer_for_a_slow_client_is_limited() {
        const FRAME: [u8; 10_000] = [1; 10_000];
        const SOCKET_BYTES: usize = 1000;
        let (server, mut client) = tokio::io::duplex(SOCKET_BYTES);
        let mut io = coalesce(server, GrpcStreams::default()).0;
        let mut accepted_bytes = 0;
        while let Some(written) = io.write(&FRAME).now_or_never() {
            accepted_bytes += written.unwrap();
            assert!(accepted_bytes < MAX_BUFFERED_BYTES + FRAME.len() + SOCKET_BYTES);
        }
        // A shutdown sends the rest of the buffer.
        let mut received = Vec::new();
        let drain = async {
            let shutdown = poll_fn(|cx| Pin::new(&mut io).poll_shutdown(cx));
            tokio::try_join!(shutdown, client.read_to_end(&mut received))
        };
        tokio::time::timeout(TIMEOUT, drain).await.unwrap().unwrap();
        assert_eq!(received.len(), accepted_bytes);
    }
}
