//! Drives an HTTP/2 request from its arrival until its response has been sent.
//!
//! Invariant: while a request is waiting, the data that its client sends is charged to the in-flight budget, and the
//! request is dropped if the client cancels it.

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
use node_admission::in_flight::{Account, Kind, Share};
use node_grpc::{
    intake::{Intake, Received},
    response::{ResponseBody, success},
};
use tokio_util::task::TaskTracker;
use transport_http::OpenRequest;

use super::outgoing::{Outgoing, Piece};

/// Fixed memory overhead per request, in addition to its headers and body: its future and its h2 stream.
const CALL_BYTES: usize = 4 << 10;

/// What admission control tracks for a request that has arrived, including the memory charged for it.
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

    /// Whether to reject the request because the memory budget has no room for another waiting request. Rejections are
    /// counted in the metrics.
    fn is_refused(&self) -> bool {
        let account = self.share.account();
        let is_refused = !account.may_wait(self.traffic == Traffic::Urgent);
        if is_refused {
            account.refused(Kind::Arrived);
        }
        is_refused
    }

    /// Charges the memory budget for request data that has arrived but that the handler has not read yet. Returns true
    /// if the request must be rejected as a result.
    fn overflows(&self, cx: &mut Context<'_>) -> bool {
        self.intake.as_ref().is_some_and(|intake| intake.fill(cx)) && self.is_refused()
    }
}

/// A request that has not been started yet.
pub(super) trait Respond {
    fn respond(&mut self) -> impl Future<Output = Response<ResponseBody>> + Send;

    /// Builds the response for a request that is shed.
    fn refuse(&self) -> Response<ResponseBody>;
}

/// Waits for the response and sends it. If the client cancels the request first, the handler's future is dropped. A
/// body that may take long to send gets its own task.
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
    // Release the request's memory permit, because a stream that is merely open does not count as in flight.
    arrival.share.resize(0);
    if let ResponseBody::Message(message) = body {
        let piece = Piece::new(message, arrival.share.account());
        if piece.is_quiet() {
            // h2 buffers the message until the client's window allows sending it.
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

/// A response whose headers have been sent and whose body is still being sent. It does not need to reserve flow-control
/// capacity, because h2 reserves capacity for the chunks in its own queue.
struct Sending {
    arrival: Arrival,
    body: Outgoing,
    stream: SendStream<Piece>,
    /// Whether the last frame has been handed to h2.
    has_ended: bool,
}

impl Sending {
    /// Returns a box so that this state does not inflate the future of every request.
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

    /// Ready when the response has been written or either side has reset the stream.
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
            // This error code makes etcd's client resume its watches.
            return self.reset(Reason::INTERNAL_ERROR);
        }
        self.stream.poll_reset(cx).map(|_| Ok(()))
    }

    fn reset(&mut self, reason: Reason) -> Poll<Result<(), h2::Error>> {
        self.stream.send_reset(reason);
        Poll::Ready(Ok(()))
    }
}
