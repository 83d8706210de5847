//! Backpressure on requests: counts what a client sends on an HTTP/2 call, and makes a large request wait for memory.
//!
//! The window of a stream opens again only when its call asks for more. So a call that waits holds one window at most.
//! The window of the connection does not stop a client: gRPC libraries spread it over all their streams, so waiting calls
//! would use it up, and no request would ever be complete.
//!
//! Invariant: h2 keeps no data of a call whose task has run. The data is here, and counted.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::{Arc, atomic::Ordering::Relaxed},
    task::{Context, Poll, Waker, ready},
};

use bytes::{Bytes, BytesMut};
use h2::{Reason, RecvStream};
use http_body::{Body, Frame};
use node_member::in_flight::{Account, Kind, SMALL_BYTES, Share, Stall, Taking};
use parking_lot::Mutex;

use super::error::{Result, ServerError};

/// A connection that sends less of all its large requests together has made no progress.
const PROGRESS_BYTES: u64 = 8 << 10;

/// The request body of an HTTP/2 call.
pub(crate) enum Received {
    /// It came in one frame with the head, as nearly all do. `None` once it is read.
    Whole(Option<Bytes>),
    /// More may follow.
    Open(Intake),
}

impl Received {
    pub(crate) fn new(mut stream: RecvStream, account: &Account) -> Received {
        let first = stream.poll_data(&mut Context::from_waker(Waker::noop()));
        let (ahead, end) = match first {
            // h2 gives the window back when the call ends.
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
            stream,
            ahead,
            lent: 0,
            end,
            reader: None,
        }))))
    }

    /// Bytes that no [`Intake`] counts.
    pub(crate) fn uncounted(&self) -> usize {
        match self {
            Received::Whole(Some(data)) => data.len(),
            _ => 0,
        }
    }

    pub(crate) fn intake(&self) -> Option<&Intake> {
        match self {
            Received::Whole(_) => None,
            Received::Open(intake) => Some(intake),
        }
    }
}

impl Body for Received {
    type Data = Bytes;
    type Error = h2::Error;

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

/// An open request body. The call reads it, and the port fills it while the call does not.
#[derive(Clone)]
pub(crate) struct Intake(Arc<Mutex<Inbox>>);

struct Inbox {
    stream: RecvStream,
    /// Data that the call has not asked for yet. One buffer, because h2 needs 20 times the size of a small message to
    /// keep it, and closes a connection with too many.
    ahead: BytesMut,
    /// Length of the piece that the call got last. The call has made room for it when it asks for the next.
    lent: usize,
    /// For `ahead` and `lent`.
    share: Share,
    end: Option<Result<(), h2::Error>>,
    /// Set while the call waits for data.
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

    /// The next data from h2; `None` once `end` is set.
    fn poll_stream(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if self.end.is_none() {
            match ready!(self.stream.poll_data(cx)) {
                Some(Ok(data)) => return Poll::Ready(Some(data)),
                Some(Err(error)) => self.end = Some(Err(error)),
                None => self.end = Some(Ok(())),
            }
        }
        Poll::Ready(None)
    }
}

impl Intake {
    /// Moves what has arrived out of h2. Returns whether the call now holds more that it has not asked for.
    pub(crate) fn fill(&self, cx: &mut Context<'_>) -> bool {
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

    /// Stops counting the piece that the call got last, because its [`RequestPermit`] does.
    pub(crate) fn settle(&self) {
        let inbox = &mut *self.0.lock();
        inbox.share.resize(inbox.ahead.len());
    }

    pub(crate) fn account(&self) -> Account {
        self.0.lock().share.account().clone()
    }
}

/// The memory for one large request. All of it is taken at once, so requests that are half received cannot fill the
/// budget and wait for each other.
pub(crate) struct RequestPermit {
    /// `None` for a small request, which never waits.
    taking: Option<Taking>,
    share: Share,
    stall: Stall,
    /// The bytes that have counted as progress.
    received: usize,
}

impl RequestPermit {
    /// Joins the line for a request of `length` bytes. The window of proposals bounds its copy in raft.
    pub(crate) fn new(account: &Account, length: usize) -> RequestPermit {
        let is_large = length > SMALL_BYTES;
        RequestPermit {
            taking: is_large.then(|| account.take(Kind::Request, length)),
            share: account.charge(Kind::Arrived, if is_large { 0 } else { length }),
            stall: Stall::default(),
            received: 0,
        }
    }

    /// Waits until the request may be received. Cancel-safe.
    pub(crate) async fn granted(&mut self) -> Result<()> {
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

    /// Corrects the length, if it was an estimate.
    pub(crate) fn resize(&mut self, length: usize) {
        self.share.resize(length);
    }

    /// Resolves when the client has sent next to nothing for seconds, while others wait. `received` is the length so far.
    /// Cancel-safe.
    pub(crate) async fn stalled(&mut self, received: usize) {
        let (account, new) = (self.share.account(), received.saturating_sub(self.received));
        self.received += new;
        let all = &account.transfer().received;
        all.fetch_add(new as u64, Relaxed);
        let progress = || Some(all.load(Relaxed) / PROGRESS_BYTES);
        poll_fn(|cx| self.stall.poll(account, progress(), cx)).await;
    }
}
