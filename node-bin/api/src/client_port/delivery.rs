//! Delivery tracking: whether a connection's responses have reached its client, and if not, whether they are moving.
//!
//! A request ends when its response has been handed to the HTTP library. The data may then still wait for the HTTP/2
//! flow-control window, in the TLS buffer, or in the socket's send queue. Closing the connection would lose it, even in
//! the last case: the kernel answers the client's next window update with a reset.
//!
//! The socket is wrapped underneath TLS, so one mechanism covers all protocols. The send queue is only queried when the
//! port is at its connection limit.

use std::{
    io,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll},
    time::Duration,
};

use node_admission::in_flight::Account;
use node_host::send_queue;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpStream, UnixStream},
    time::Instant,
};
use transport_http::{
    Delivery, Undelivered,
    net::{BoxIo, Io},
};

/// How long a sample that found undelivered data is reused. Without this, each admission at the connection limit would
/// cost a system call for every slow client.
const SAMPLE_LIFETIME: Duration = Duration::from_millis(50);

/// An accepted connection.
pub(super) trait Socket: Io {
    /// The length of the send queue, in bytes.
    fn send_queue_len(&self) -> usize;
}

impl Socket for TcpStream {
    fn send_queue_len(&self) -> usize {
        send_queue::length(self)
    }
}

impl Socket for UnixStream {
    fn send_queue_len(&self) -> usize {
        send_queue::length(self)
    }
}

impl Socket for BoxIo {
    fn send_queue_len(&self) -> usize {
        0
    }
}

/// A socket that is shared between its connection and the connection limit. It closes when it is dropped.
pub(super) struct TrackedSocket {
    state: Mutex<State>,
    account: Account,
}

struct State {
    socket: Box<dyn Socket>,
    activity: Activity,
    /// Whether the last write would have blocked, in which case the layers above still hold its data.
    is_blocked: bool,
    sample: Sample,
}

/// The traffic on a socket so far.
#[derive(Clone, Copy)]
pub(super) struct Activity {
    pub(super) written_bytes: u64,
    /// When data was last written, or was last seen on its way to the client.
    pub(super) sent_at: Instant,
    pub(super) read_at: Instant,
}

/// The most recent observation of the output.
struct Sample {
    taken_at: Instant,
    written_bytes: u64,
    queued_bytes: usize,
    /// `None` if everything had been delivered.
    pending_delivery: Option<PendingDelivery>,
}

#[derive(Clone, Copy)]
struct PendingDelivery {
    started_at: Instant,
    progressed_at: Instant,
}

impl PendingDelivery {
    fn undelivered_at(self, now: Instant) -> Undelivered {
        Undelivered {
            age: now - self.started_at,
            stalled_for: now - self.progressed_at,
        }
    }
}

impl TrackedSocket {
    pub(super) fn new(socket: Box<dyn Socket>, account: Account) -> Arc<TrackedSocket> {
        let now = Instant::now();
        let state = Mutex::new(State {
            socket,
            activity: Activity {
                written_bytes: 0,
                sent_at: now,
                read_at: now,
            },
            is_blocked: false,
            sample: Sample {
                taken_at: now,
                written_bytes: 0,
                queued_bytes: 0,
                pending_delivery: None,
            },
        });
        Arc::new(TrackedSocket { state, account })
    }

    /// Returns the handle through which the connection reads and writes.
    pub(super) fn io(self: &Arc<Self>) -> BoxIo {
        Box::new(TrackedIo(Arc::clone(self)))
    }

    pub(super) fn activity(&self) -> Activity {
        self.state.lock().activity
    }
}

impl Delivery for TrackedSocket {
    /// The wait starts with the first call that finds undelivered data, because earlier progress is unknown.
    fn undelivered(&self) -> Option<Undelivered> {
        let state = &mut *self.state.lock();
        let now = Instant::now();
        let last_sample = &state.sample;
        if let Some(pending_delivery) = last_sample.pending_delivery
            && now < last_sample.taken_at + SAMPLE_LIFETIME
        {
            return Some(pending_delivery.undelivered_at(now));
        }
        let written_bytes = state.activity.written_bytes;
        let is_drained =
            last_sample.queued_bytes == 0 && last_sample.written_bytes == written_bytes;
        let queued_bytes = if is_drained {
            0
        } else {
            state.socket.send_queue_len()
        };
        let has_progressed =
            (last_sample.written_bytes, last_sample.queued_bytes) != (written_bytes, queued_bytes);
        let has_chunks = self.account.progress().unwritten.load(Relaxed) > 0;
        let pending_delivery = (queued_bytes > 0 || state.is_blocked || has_chunks).then(|| {
            match last_sample.pending_delivery {
                Some(pending_delivery) if !has_progressed => pending_delivery,
                previous => PendingDelivery {
                    started_at: previous.map_or(now, |previous| previous.started_at),
                    progressed_at: now,
                },
            }
        });
        state.sample = Sample {
            taken_at: now,
            written_bytes,
            queued_bytes,
            pending_delivery,
        };
        let pending_delivery = pending_delivery?;
        state.activity.sent_at = now;
        Some(pending_delivery.undelivered_at(now))
    }
}

struct TrackedIo(Arc<TrackedSocket>);

impl State {
    fn record_write(&mut self, write_result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.is_blocked = write_result.is_pending();
        if let Poll::Ready(Ok(bytes)) = write_result {
            self.activity.written_bytes += bytes as u64;
            self.activity.sent_at = Instant::now();
        }
        write_result
    }
}

impl AsyncRead for TrackedIo {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let mut state = self.0.state.lock();
        let read = Pin::new(&mut state.socket).poll_read(cx, buffer);
        if read.is_ready() {
            state.activity.read_at = Instant::now();
        }
        read
    }
}

impl AsyncWrite for TrackedIo {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.state.lock();
        let write_result = Pin::new(&mut state.socket).poll_write(cx, bytes);
        state.record_write(write_result)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut state = self.0.state.lock();
        let write_result = Pin::new(&mut state.socket).poll_write_vectored(cx, slices);
        state.record_write(write_result)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.state.lock().socket.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.state.lock().socket).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.state.lock().socket).poll_shutdown(cx)
    }
}
