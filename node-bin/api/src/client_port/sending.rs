//! Sends an HTTP/2 response whose body is produced or written over time.
//!
//! Invariant: as in etcd, the headers of a gRPC response are sent with its first message, and an RPC that ends before
//! that gets a trailers-only response. The only exception is for a client that may be waiting for the headers.

use std::{
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf, Bytes};
use h2::{Reason, SendStream, server::SendResponse};
use http::{HeaderMap, Response};
use http_body::{Body, Frame};
use node_grpc::response::{ResponseBody, success};
use tokio::time::{Sleep, sleep};
use transport_http::OpenRequest;

use super::{
    arrival::{Arrival, is_grpc_response},
    framing::{GrpcStream, GrpcStreams},
    outgoing::{Outgoing, Piece},
};

/// How long the headers of a bidirectional stream are withheld from a client that has not sent a request. Some clients
/// send their first request only once they have the headers.
const HEADERS_DELAY_MAX: Duration = Duration::from_millis(100);

/// A response whose body is still being sent. It does not need to reserve flow-control capacity, because h2 reserves
/// capacity for the chunks in its own queue.
pub(super) struct Sending {
    arrival: Arrival,
    body: Outgoing,
    stream: Stream,
    /// Set if the body consists of gRPC messages.
    grpc: Option<GrpcStream>,
    headers_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the last frame has been handed to h2.
    has_ended: bool,
    /// The reset that ends the stream once its data has been written. h2 discards the queued data of a reset stream.
    reset: Option<Reason>,
}

enum Stream {
    /// The headers have not been sent yet.
    Unanswered(SendResponse<Piece>, Box<Response<()>>),
    Answered(SendStream<Piece>),
}

impl Sending {
    /// Sends the only message of a gRPC response whose headers have been sent.
    pub(super) fn message(
        arrival: Arrival,
        open: OpenRequest,
        message: Piece,
        stream: SendStream<Piece>,
    ) -> Result<Box<Sending>, h2::Error> {
        let stream = Stream::Answered(stream);
        let mut sending = Sending::new(arrival, open, ResponseBody::Empty, stream);
        sending.send_data(sending.body.follow(message), false)?;
        sending.stream.send_trailers(success())?;
        sending.has_ended = true;
        Ok(sending)
    }

    /// Starts a response with any body.
    pub(super) fn body(
        arrival: Arrival,
        open: OpenRequest,
        head: Response<()>,
        body: ResponseBody,
        mut reply: SendResponse<Piece>,
        streams: &GrpcStreams,
    ) -> Result<Box<Sending>, h2::Error> {
        if !is_grpc_response(&head) {
            let stream = Stream::Answered(reply.send_response(head, false)?);
            return Ok(Sending::new(arrival, open, body, stream));
        }
        let grpc = streams.register(reply.stream_id().as_u32());
        let stream = Stream::Unanswered(reply, Box::new(head));
        let mut sending = Sending::new(arrival, open, body, stream);
        sending.grpc = Some(grpc);
        if sending.arrival.awaits_first_request() {
            sending.headers_timer = Some(Box::pin(sleep(HEADERS_DELAY_MAX)));
        }
        Ok(sending)
    }

    /// Returns a box so that this state does not inflate the future of every request.
    fn new(
        arrival: Arrival,
        open: OpenRequest,
        body: ResponseBody,
        stream: Stream,
    ) -> Box<Sending> {
        Box::new(Sending {
            body: Outgoing::new(body, arrival.share.account().clone(), open),
            arrival,
            stream,
            grpc: None,
            headers_timer: None,
            has_ended: false,
            reset: None,
        })
    }

    /// Ready when the response has been written or either side has reset the stream.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        while !self.has_ended
            && let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx)
        {
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(piece))) => {
                    self.has_ended = self.body.is_end_stream();
                    self.send_data(piece, self.has_ended)?;
                }
                Some(Ok(Err(frame))) => {
                    self.has_ended = true;
                    let trailers = frame.into_trailers().unwrap_or_default();
                    self.stream.send_trailers(trailers)?;
                }
                None => {
                    self.has_ended = true;
                    self.send_data(Piece::new(Bytes::new(), self.body.account()), true)?;
                }
                Some(Err(error)) => {
                    let error = error.into_inner();
                    self.has_ended = true;
                    self.reset = error.downcast_ref().and_then(h2::Error::reason);
                    if self.reset.is_none() {
                        tracing::debug!(%error, "a response failed");
                        return self.stream.finish(Some(Reason::INTERNAL_ERROR));
                    }
                }
            }
        }
        if self.has_ended {
            self.body.close();
            if self.body.poll_written(cx).is_ready() {
                return self.stream.finish(self.reset);
            }
        }
        if self.arrival.overflows(cx) || self.body.poll_stalled(cx).is_ready() {
            // This error code makes etcd's client resume its watches.
            return self.stream.finish(Some(Reason::INTERNAL_ERROR));
        }
        let timer = &mut self.headers_timer;
        let is_due = timer.take_if(|timer| timer.as_mut().poll(cx).is_ready());
        if is_due.is_some() && self.arrival.awaits_first_request() {
            self.stream.answer()?;
        }
        self.stream.poll_reset(cx).map(Ok)
    }

    fn send_data(&mut self, mut piece: Piece, is_last: bool) -> Result<(), h2::Error> {
        let stream = self.stream.answer()?;
        if let Some(grpc) = &mut self.grpc {
            while let Some(length) = grpc.cut(piece.chunk()) {
                stream.send_data(piece.split_to(length), false)?;
            }
        }
        stream.send_data(piece, is_last)
    }
}

impl Stream {
    /// Sends the headers, unless they have been sent already.
    fn answer(&mut self) -> Result<&mut SendStream<Piece>, h2::Error> {
        match self {
            Stream::Answered(stream) => Ok(stream),
            Stream::Unanswered(reply, head) => {
                *self = Stream::Answered(reply.send_response(std::mem::take(head), false)?);
                self.answer()
            }
        }
    }

    fn send_trailers(&mut self, trailers: HeaderMap) -> Result<(), h2::Error> {
        match self {
            Stream::Answered(stream) => stream.send_trailers(trailers),
            Stream::Unanswered(reply, head) => {
                head.headers_mut().extend(trailers);
                *self = Stream::Answered(reply.send_response(std::mem::take(head), true)?);
                Ok(())
            }
        }
    }

    fn finish(&mut self, reset: Option<Reason>) -> Poll<Result<(), h2::Error>> {
        match (self, reset) {
            (_, None) => {}
            (Stream::Answered(stream), Some(reason)) => stream.send_reset(reason),
            (Stream::Unanswered(reply, _), Some(reason)) => reply.send_reset(reason),
        }
        Poll::Ready(Ok(()))
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Stream::Answered(stream) => stream.poll_reset(cx).map(drop),
            Stream::Unanswered(reply, _) => reply.poll_reset(cx).map(drop),
        }
    }
}
