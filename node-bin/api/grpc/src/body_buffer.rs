//! Backpressure on requests: charges the data that a client sends on an HTTP/2 stream to the in-flight budget, and
//! makes large requests wait for memory.
//!
//! A stream's flow-control window is replenished only when its handler reads more, so a waiting RPC holds at most one
//! window of data. The connection-level window cannot be used for backpressure. gRPC libraries spread that window
//! across all their streams, so waiting RPCs would exhaust it and no request would ever arrive in full.
//!
//! Invariant: after an RPC's task has been polled, h2 no longer buffers any data for that RPC. The data has been moved
//! into this module's buffer and charged to the budget.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use http_body::{Body, Frame};
use node_admission::in_flight::{Account, Acquire, Kind, Permit, SMALL_BYTES, Stall};
use parking_lot::Mutex;

use super::error::{Result, ServerError};

/// How many bytes a connection must send, across all its large requests, to count as making progress.
const PROGRESS_BYTES: u64 = 8 << 10;

/// The body of an HTTP/2 request.
pub enum IncomingBody {
    /// The whole body arrived in one frame along with the headers, as it nearly always does. `None` once it has been
    /// read.
    Complete(Option<Bytes>),
    /// More data may follow.
    Streaming(BodyBuffer),
}

impl IncomingBody {
    /// Takes the data that has already arrived. If more may follow, the buffer is charged to `account`.
    pub fn new(mut stream: RecvStream, account: &Account) -> IncomingBody {
        let first_chunk = stream.poll_data(&mut Context::from_waker(Waker::noop()));
        let (unread, end) = match first_chunk {
            // h2 releases the flow-control capacity when the stream closes.
            Poll::Ready(Some(Ok(data))) if stream.is_end_stream() => {
                return IncomingBody::Complete(Some(data));
            }
            Poll::Ready(None) => return IncomingBody::Complete(None),
            Poll::Ready(Some(Ok(data))) => (data.into(), None),
            Poll::Ready(Some(Err(error))) => (BytesMut::new(), Some(Err(error))),
            Poll::Pending => (BytesMut::new(), None),
        };
        IncomingBody::Streaming(BodyBuffer(Arc::new(Mutex::new(BufferState {
            permit: account.charge(Kind::Arrived, unread.len()),
            has_received: !unread.is_empty(),
            stream,
            unread,
            last_chunk_len: 0,
            end,
            read_waker: None,
        }))))
    }

    /// Number of buffered bytes that no [`BodyBuffer`] has charged to the budget.
    #[inline]
    pub fn uncharged_bytes(&self) -> usize {
        match self {
            IncomingBody::Complete(Some(data)) => data.len(),
            _ => 0,
        }
    }

    /// Returns the buffer of a body that is still arriving.
    #[inline]
    pub fn body_buffer(&self) -> Option<&BodyBuffer> {
        match self {
            IncomingBody::Complete(_) => None,
            IncomingBody::Streaming(body_buffer) => Some(body_buffer),
        }
    }
}

impl Body for IncomingBody {
    type Data = Bytes;
    type Error = h2::Error;

    #[inline]
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let data = match &mut *self {
            IncomingBody::Complete(data) => data.take().map(Ok),
            IncomingBody::Streaming(body_buffer) => ready!(body_buffer.0.lock().poll_read(cx)),
        };
        Poll::Ready(data.map(|data| data.map(Frame::data)))
    }

    #[inline]
    fn is_end_stream(&self) -> bool {
        match self {
            IncomingBody::Complete(data) => data.is_none(),
            IncomingBody::Streaming(body_buffer) => {
                let state = body_buffer.0.lock();
                let has_failed = matches!(state.end, Some(Err(_)));
                state.unread.is_empty() && !has_failed && state.stream.is_end_stream()
            }
        }
    }
}

/// A request body that is still arriving. The handler reads from it, and the client port buffers data into it while the
/// handler is not reading.
#[derive(Clone)]
pub struct BodyBuffer(Arc<Mutex<BufferState>>);

struct BufferState {
    stream: RecvStream,
    /// Data that the handler has not read yet. It is moved out of h2 into a single buffer, because h2 needs 20 times a
    /// small message's size to store it, and closes a connection that has too many unread small messages.
    unread: BytesMut,
    /// Length of the chunk most recently returned to the handler. That chunk's memory and flow-control capacity are
    /// released when the handler asks for the next chunk.
    last_chunk_len: usize,
    /// The permit that covers `unread` and `last_chunk_len`.
    permit: Permit,
    has_received: bool,
    end: Option<Result<(), h2::Error>>,
    /// The handler's waker, which is set while the handler is waiting for data.
    read_waker: Option<Waker>,
}

impl BufferState {
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if self.last_chunk_len > 0 {
            // Fails only after the stream has ended.
            let _ = self
                .stream
                .flow_control()
                .release_capacity(self.last_chunk_len);
        }
        let polled = if self.unread.is_empty() {
            self.poll_stream(cx)
        } else {
            Poll::Ready(Some(std::mem::take(&mut self.unread).freeze()))
        };
        self.last_chunk_len = match &polled {
            Poll::Ready(Some(data)) => data.len(),
            _ => 0,
        };
        self.permit.resize(self.last_chunk_len);
        self.read_waker = polled.is_pending().then(|| cx.waker().clone());
        polled.map(|data| match data {
            Some(data) => Some(Ok(data)),
            None => (self.end.replace(Ok(()))?.err())
                .filter(|error| error.reason() != Some(Reason::NO_ERROR))
                .map(Err),
        })
    }

    /// Polls h2 for more data. Returns `None` once `end` is set.
    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.end.is_none() {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => {
                    self.has_received |= !data.is_empty();
                    return Poll::Ready(Some(data));
                }
                Some(Err(error)) => self.end = Some(Err(error)),
                None => self.end = Some(Ok(())),
            }
        }
        Poll::Ready(None)
    }
}

impl BodyBuffer {
    /// Moves any received data from h2 into this buffer. Returns true if new data arrived while the handler was not
    /// waiting for any.
    pub fn fill(&self, cx: &mut Context<'_>) -> bool {
        let state = &mut *self.0.lock();
        let before = (state.unread.len(), state.end.is_some());
        while let Poll::Ready(Some(data)) = state.poll_stream(cx) {
            state.unread.extend_from_slice(&data);
        }
        if before == (state.unread.len(), state.end.is_some()) {
            return false;
        }
        state
            .permit
            .resize(state.last_chunk_len + state.unread.len());
        let was_reader_waiting = state.read_waker.take().map(Waker::wake).is_some();
        !was_reader_waiting && state.unread.len() > before.0
    }

    /// Whether the client has neither sent data nor ended the request.
    pub fn is_silent(&self) -> bool {
        let state = self.0.lock();
        !state.has_received && state.end.is_none()
    }

    /// Stops charging for the chunk most recently returned to the handler, because a [`RequestPermit`] now covers it.
    pub(crate) fn uncharge_last_chunk(&self) {
        let state = &mut *self.0.lock();
        state.permit.resize(state.unread.len());
    }

    pub(crate) fn account(&self) -> Account {
        self.0.lock().permit.account().clone()
    }
}

/// A memory reservation for one large request. The full amount is reserved up front, so that partially received
/// requests cannot fill the budget and deadlock.
pub struct RequestPermit {
    /// The pending acquisition of the memory permit. `None` for a small request, which never waits.
    acquire: Option<Acquire>,
    permit: Permit,
    stall: Stall,
    /// Number of bytes already counted as progress.
    received_bytes: usize,
}

impl RequestPermit {
    /// Joins the queue for a memory permit for a request of `length` bytes. The permit does not cover Raft's copy of
    /// the request, because in-flight proposals have their own limit.
    pub fn new(account: &Account, length: usize) -> RequestPermit {
        let is_large = length > SMALL_BYTES;
        RequestPermit {
            acquire: is_large.then(|| account.acquire(Kind::Request, length)),
            permit: account.charge(Kind::Arrived, if is_large { 0 } else { length }),
            stall: Stall::default(),
            received_bytes: 0,
        }
    }

    /// Waits until the request may be received. This method is cancel-safe.
    pub async fn granted(&mut self) -> Result<()> {
        let account = self.permit.account();
        if let Some(acquire) = &mut self.acquire {
            self.permit = acquire.await?;
            self.acquire = None;
        } else if self.received_bytes == 0
            && self.permit.bytes() <= SMALL_BYTES
            && !account.may_wait(false)
        {
            account.record_rejection(Kind::Arrived);
            return Err(ServerError::TooManyRequests);
        }
        Ok(())
    }

    /// Replaces an estimated length with the actual one.
    pub fn resize(&mut self, length: usize) {
        self.permit.resize(length);
    }

    /// Resolves when the client has sent almost nothing for several seconds while other clients are waiting for memory.
    /// `received` is the number of bytes received so far. This method is cancel-safe.
    pub async fn stalled(&mut self, received: usize) {
        let account = self.permit.account();
        let new_bytes = received.saturating_sub(self.received_bytes);
        self.received_bytes += new_bytes;
        let total_received = &account.progress().received;
        total_received.fetch_add(new_bytes as u64, Relaxed);
        let progress = || Some(total_received.load(Relaxed) / PROGRESS_BYTES);
        poll_fn(|cx| self.stall.poll(account, progress(), cx)).await;
    }
}
