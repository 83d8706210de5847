//! Takes an HTTP/2 call from its arrival to the end of its response.
//!
//! Invariant: a waiting call counts the bytes that its client sends. It ends when the client cancels it.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    task::{Context, Poll},
};

use bytes::Bytes;
use h2::{Reason, SendStream, server::SendResponse};
use http::{Request, Response, header::CONTENT_LENGTH};
use http_body::Body;
use kvstore::pb::method_table::Traffic;
use node_member::in_flight::{Account, Kind, Share};
use tokio_util::task::TaskTracker;
use transport_http::OpenRequest;

use super::outgoing::{Outgoing, Piece};
use crate::grpc::{
    intake::{Intake, Received},
    response::{ResponseBody, success},
};

/// Memory of a call beside its headers and its request: its future, and its stream in h2.
const CALL_BYTES: usize = 4 << 10;

/// A call that has arrived.
pub(super) struct Arrival {
    share: Share,
    intake: Option<Intake>,
    traffic: Traffic,
}

impl Arrival {
    pub(super) fn new(request: &Request<Received>, traffic: Traffic, account: &Account) -> Arrival {
        let headers: usize = request.headers().values().map(|value| value.len()).sum();
        let bytes = CALL_BYTES + headers + request.body().uncounted();
        Arrival {
            share: account.charge(Kind::Arrived, bytes),
            intake: request.body().intake().cloned(),
            traffic,
        }
    }

    /// Whether the call has no room to wait in. The refusal is counted.
    fn is_refused(&self) -> bool {
        let account = self.share.account();
        let is_refused = !account.may_wait(self.traffic == Traffic::Urgent);
        if is_refused {
            account.refused(Kind::Arrived);
        }
        is_refused
    }

    /// Counts what the client has sent ahead. Returns whether the call is refused for it.
    fn overflows(&self, cx: &mut Context<'_>) -> bool {
        self.intake.as_ref().is_some_and(|intake| intake.fill(cx)) && self.is_refused()
    }
}

/// A call that has not begun.
pub(super) trait Respond {
    fn respond(&mut self) -> impl Future<Output = Response<ResponseBody>> + Send;

    /// The response if the call has no room to wait in.
    fn refuse(&self) -> Response<ResponseBody>;
}

/// Waits for a response and sends it. If the client cancels the call before, its future is dropped. A body that may take
/// long is sent by a task of its own.
pub(super) async fn answer(
    mut arrival: Arrival,
    open: OpenRequest,
    call: &mut impl Respond,
    mut reply: SendResponse<Piece>,
    tasks: &TaskTracker,
) -> Result<(), h2::Error> {
    let response = if arrival.is_refused() {
        None
    } else {
        let mut responding = pin!(call.respond());
        let ended = poll_fn(|cx| match responding.as_mut().poll(cx) {
            Poll::Ready(response) => Poll::Ready(Some(Some(response))),
            Poll::Pending if arrival.overflows(cx) => Poll::Ready(Some(None)),
            Poll::Pending => reply.poll_reset(cx).map(|_| None),
        });
        match ended.await {
            Some(response) => response,
            None => return Ok(()),
        }
    };
    let response = response.unwrap_or_else(|| call.refuse());
    let (head, body) = response.into_parts();
    let mut head = Response::from_parts(head, ());
    if body.is_end_stream() {
        return reply.send_response(head, true).map(drop);
    }
    if let Some(length) = body.size_hint().exact() {
        let headers = head.headers_mut();
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    let mut stream = reply.send_response(head, false)?;
    // An open stream is not in flight.
    arrival.share.resize(0);
    if let ResponseBody::Message(message) = body {
        let piece = Piece::new(message, arrival.share.account());
        if piece.is_quiet() {
            // h2 keeps it until the client has room.
            stream.send_data(piece, false)?;
            return stream.send_trailers(success());
        }
        let mut sending = Sending::new(arrival, open, ResponseBody::Empty, stream);
        sending
            .stream
            .send_data(sending.body.follow(piece), false)?;
        sending.stream.send_trailers(success())?;
        sending.has_ended = true;
        return poll_fn(move |cx| sending.poll(cx)).await;
    }
    let mut sending = Sending::new(arrival, open, body, stream);
    tasks.spawn(async move {
        if let Err(error) = poll_fn(|cx| sending.poll(cx)).await {
            tracing::debug!(%error, "a response ended early");
        }
    });
    Ok(())
}

/// A response whose head was sent. It reserves nothing of the client's window: h2 does that for the pieces that it has.
struct Sending {
    arrival: Arrival,
    body: Outgoing,
    stream: SendStream<Piece>,
    /// Whether h2 has the last frame.
    has_ended: bool,
}

impl Sending {
    /// Boxed, because the space for it would be part of every call.
    fn new(
        arrival: Arrival,
        open: OpenRequest,
        body: ResponseBody,
        stream: SendStream<Piece>,
    ) -> Box<Sending> {
        Box::new(Sending {
            body: Outgoing::new(body, arrival.share.account().clone(), open),
            arrival,
            stream,
            has_ended: false,
        })
    }

    /// Ready when the response is written, or the call is reset by either side.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        while !self.has_ended
            && let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx)
        {
            match frame.map(|frame| frame.map(http_body::Frame::into_data)) {
                Some(Ok(Ok(piece))) => {
                    self.has_ended = self.body.is_end_stream();
                    self.stream.send_data(piece, self.has_ended)?;
                }
                Some(Ok(Err(frame))) => {
                    self.has_ended = true;
                    let trailers = frame.into_trailers().unwrap_or_default();
                    self.stream.send_trailers(trailers)?;
                }
                None => {
                    self.has_ended = true;
                    let last = Piece::new(Bytes::new(), self.body.account());
                    self.stream.send_data(last, true)?;
                }
                Some(Err(error)) => {
                    tracing::debug!(%error, "a response failed");
                    return self.reset(Reason::INTERNAL_ERROR);
                }
            }
        }
        if self.has_ended {
            self.body.close();
            if self.body.poll_written(cx).is_ready() {
                return Poll::Ready(Ok(()));
            }
        }
        if self.arrival.overflows(cx) || self.body.poll_stalled(cx).is_ready() {
            // After this code, etcd's client resumes its watchers.
            return self.reset(Reason::INTERNAL_ERROR);
        }
        self.stream.poll_reset(cx).map(|_| Ok(()))
    }

    fn reset(&mut self, reason: Reason) -> Poll<Result<(), h2::Error>> {
        self.stream.send_reset(reason);
        Poll::Ready(Ok(()))
    }
}
