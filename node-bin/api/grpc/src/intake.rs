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
use node_admission::in_flight::{Account, Kind, SMALL_BYTES, Share, Stall, Taking};
use parking_lot::Mutex;

use super::error::{Result, ServerError};

/// How many bytes a connection must send, across all its large requests, to count as making progress.
const PROGRESS_BYTES: u64 = 8 << 10;

/// The body of an HTTP/2 request.
pub enum Received {
    /// The whole body arrived in one frame along with the headers, as it nearly always does. `None` once it has been
    /// read.
    Whole(Option<Bytes>),
    /// More data may follow.
    Open(Intake),
}

impl Received {
    /// Takes the data that has already arrived. If more may follow, the buffer is charged to `account`.
    pub fn new(mut stream: RecvStream, account: &Account) -> Received {
        let first = stream.poll_data(&mut Context::from_waker(Waker::noop()));
        let (ahead, end) = match first {
            // h2 releases the flow-control capacity when the stream closes.
            Poll::Ready(Some(Ok(data))) if stream.is_end_stream() => {
                return Received::Whole(Some(data));
            }
            Poll::Ready(None) => return Received::Whole(None),
            Poll::Ready(Some(Ok(data))) => (data.into(), None),
            Poll::Ready(Some(Err(error))) => (BytesMut::new(), Some(Err(error))),
            Poll::Pending => (BytesMut::new(), None),
        };
        Received::Open(Intake(Arc::new(Mutex::new(Inbox {
            share: account.charge(Kind::Arrived, ahead.len()),
            has_received: !ahead.is_empty(),
            stream,
            ahead,
            lent: 0,
            end,
            reader: None,
        }))))
    }

    /// Number of buffered bytes that no [`Intake`] has charged to the budget.
    #[inline]
    pub fn uncounted(&self) -> usize {
        match self {
            Received::Whole(Some(data)) => data.len(),
            _ => 0,
        }
    }

    /// Returns the buffer of a body that is still arriving.
    #[inline]
    pub fn intake(&self) -> Option<&Intake> {
        match self {
            Received::Whole(_) => None,
            Received::Open(intake) => Some(intake),
        }
    }
}

impl Body for Received {
    type Data = Bytes;
    type Error = h2::Error;

    #[inline]
    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        let data = match &mut *self {
            Received::Whole(data) => data.take().map(Ok),
            Received::Open(intake) => ready!(intake.0.lock().poll_read(cx)),
        };
        Poll::Ready(data.map(|data| data.map(Frame::data)))
    }

    #[inline]
    fn is_end_stream(&self) -> bool {
        match self {
            Received::Whole(data) => data.is_none(),
            Received::Open(intake) => {
                let inbox = intake.0.lock();
                let has_failed = matches!(inbox.end, Some(Err(_)));
                inbox.ahead.is_empty() && !has_failed && inbox.stream.is_end_stream()
            }
        }
    }
}

/// A request body that is still arriving. The handler reads from it, and the client port buffers data into it while the
/// handler is not reading.
#[derive(Clone)]
pub struct Intake(Arc<Mutex<Inbox>>);

struct Inbox {
    stream: RecvStream,
    /// Data that the handler has not read yet. It is moved out of h2 into a single buffer, because h2 needs 20 times a
    /// small message's size to store it, and closes a connection that has too many unread small messages.
    ahead: BytesMut,
    /// Length of the chunk most recently returned to the handler. That chunk's memory and flow-control capacity are
    /// released when the handler asks for the next chunk.
    lent: usize,
    /// The permit that covers `ahead` and `lent`.
    share: Share,
    has_received: bool,
    end: Option<Result<(), h2::Error>>,
    /// The handler's waker, which is set while the handler is waiting for data.
    reader: Option<Waker>,
}

impl Inbox {
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if self.lent > 0 {
            // Fails only after the stream has ended.
            let _ = self.stream.flow_control().release_capacity(self.lent);
        }
        let polled = if self.ahead.is_empty() {
            self.poll_stream(cx)
        } else {
            Poll::Ready(Some(std::mem::take(&mut self.ahead).freeze()))
        };
        self.lent = match &polled {
            Poll::Ready(Some(data)) => data.len(),
            _ => 0,
        };
        self.share.resize(self.lent);
        self.reader = polled.is_pending().then(|| cx.waker().clone());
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

impl Intake {
    /// Moves any received data from h2 into this buffer. Returns true if new data arrived while the handler was not
    /// waiting for any.
    pub fn fill(&self, cx: &mut Context<'_>) -> bool {
        let inbox = &mut *self.0.lock();
        let before = (inbox.ahead.len(), inbox.end.is_some());
        while let Poll::Ready(Some(data)) = inbox.poll_stream(cx) {
            inbox.ahead.extend_from_slice(&data);
        }
        if before == (inbox.ahead.len(), inbox.end.is_some()) {
            return false;
        }
        inbox.share.resize(inbox.lent + inbox.ahead.len());
        let is_asked_for = inbox.reader.take().map(Waker::wake).is_some();
        !is_asked_for && inbox.ahead.len() > before.0
    }

    /// Whether the client has neither sent data nor ended the request.
    pub fn is_silent(&self) -> bool {
        let inbox = self.0.lock();
        !inbox.has_received && inbox.end.is_none()
    }

    /// Stops charging for the chunk most recently returned to the handler, because a [`RequestPermit`] now covers it.
    pub(crate) fn settle(&self) {
        let inbox = &mut *self.0.lock();
        inbox.share.resize(inbox.ahead.len());
    }

    pub(crate) fn account(&self) -> Account {
        self.0.lock().share.account().clone()
    }
}

/// A memory reservation for one large request. The full amount is reserved up front, so that partially received
/// requests cannot fill the budget and deadlock.
pub struct RequestPermit {
    /// The pending acquisition of the memory permit. `None` for a small request, which never waits.
    taking: Option<Taking>,
    share: Share,
    stall: Stall,
    /// Number of bytes already counted as progress.
    received: usize,
}

impl RequestPermit {
    /// Joins the queue for a memory permit for a request of `length` bytes. The permit does not cover Raft's copy of
    /// the request, because in-flight proposals have their own limit.
    pub fn new(account: &Account, length: usize) -> RequestPermit {
        let is_large = length > SMALL_BYTES;
        RequestPermit {
            taking: is_large.then(|| account.take(Kind::Request, length)),
            share: account.charge(Kind::Arrived, if is_large { 0 } else { length }),
            stall: Stall::default(),
            received: 0,
        }
    }

    /// Waits until the request may be received. This method is cancel-safe.
    pub async fn granted(&mut self) -> Result<()> {
        let account = self.share.account();
        if let Some(taking) = &mut self.taking {
            self.share = taking.await?;
            self.taking = None;
        } else if self.received == 0
            && self.share.bytes() <= SMALL_BYTES
            && !account.may_wait(false)
        {
            account.refused(Kind::Arrived);
            return Err(ServerError::TooManyRequests);
        }
        Ok(())
    }

    /// Replaces an estimated length with the actual one.
    pub fn resize(&mut self, length: usize) {
        self.share.resize(length);
    }

    /// Resolves when the client has sent almost nothing for several seconds while other clients are waiting for memory.
    /// `received` is the number of bytes received so far. This method is cancel-safe.
    pub async fn stalled(&mut self, received: usize) {
        let account = self.share.account();
        let new = received.saturating_sub(self.received);
        self.received += new;
        let all = &account.transfer().received;
        all.fetch_add(new as u64, Relaxed);
        let progress = || Some(all.load(Relaxed) / PROGRESS_BYTES);
        poll_fn(|cx| self.stall.poll(account, progress(), cx)).await;
    }
}
