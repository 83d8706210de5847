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
    framing::{GrpcStream, GrpcStreams},
    outgoing::{Chunk, OutgoingBody},
    request_state::{RequestState, is_grpc_response},
};

/// How long the headers of a bidirectional stream are withheld from a client that has not sent a request. Some clients
/// send their first request only once they have the headers.
const MAX_HEADERS_DELAY: Duration = Duration::from_millis(100);

/// A response whose body is still being sent. It does not need to reserve flow-control capacity, because h2 reserves
/// capacity for the chunks in its own queue.
pub(super) struct ResponseSender {
    request_state: RequestState,
    body: OutgoingBody,
    stream: Stream,
    /// Set if the body consists of gRPC messages.
    grpc: Option<GrpcStream>,
    headers_timer: Option<Pin<Box<Sleep>>>,
    /// Whether the last frame has been handed to h2.
    is_finished: bool,
    /// The reset that ends the stream once its data has been written. h2 discards the queued data of a reset stream.
    reset: Option<Reason>,
}

enum Stream {
    /// The headers have not been sent yet.
    HeadersPending(SendResponse<Chunk>, Box<Response<()>>),
    HeadersSent(SendStream<Chunk>),
}

impl ResponseSender {
    /// Sends the only message of a gRPC response whose headers have been sent.
    pub(super) fn for_message(
        request_state: RequestState,
        open_request: OpenRequest,
        message: Chunk,
        stream: SendStream<Chunk>,
    ) -> Result<Box<ResponseSender>, h2::Error> {
        let stream = Stream::HeadersSent(stream);
        let mut sender =
            ResponseSender::new(request_state, open_request, ResponseBody::Empty, stream);
        sender.send_data(sender.body.track(message), false)?;
        sender.stream.send_trailers(success())?;
        sender.is_finished = true;
        Ok(sender)
    }

    /// Starts a response with any body.
    pub(super) fn for_body(
        request_state: RequestState,
        open_request: OpenRequest,
        head: Response<()>,
        body: ResponseBody,
        mut reply: SendResponse<Chunk>,
        streams: &GrpcStreams,
    ) -> Result<Box<ResponseSender>, h2::Error> {
        if !is_grpc_response(&head) {
            let stream = Stream::HeadersSent(reply.send_response(head, false)?);
            return Ok(ResponseSender::new(
                request_state,
                open_request,
                body,
                stream,
            ));
        }
        let grpc = streams.register(reply.stream_id().as_u32());
        let stream = Stream::HeadersPending(reply, Box::new(head));
        let mut sender = ResponseSender::new(request_state, open_request, body, stream);
        sender.grpc = Some(grpc);
        if sender.request_state.awaits_first_request() {
            sender.headers_timer = Some(Box::pin(sleep(MAX_HEADERS_DELAY)));
        }
        Ok(sender)
    }

    /// Returns a box so that this state does not inflate the future of every request.
    fn new(
        request_state: RequestState,
        open_request: OpenRequest,
        body: ResponseBody,
        stream: Stream,
    ) -> Box<ResponseSender> {
        Box::new(ResponseSender {
            body: OutgoingBody::new(body, request_state.permit.account().clone(), open_request),
            request_state,
            stream,
            grpc: None,
            headers_timer: None,
            is_finished: false,
            reset: None,
        })
    }

    /// Ready when the response has been written or either side has reset the stream.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), h2::Error>> {
        while !self.is_finished
            && let Poll::Ready(frame) = Pin::new(&mut self.body).poll_frame(cx)
        {
            match frame.map(|frame| frame.map(Frame::into_data)) {
                Some(Ok(Ok(chunk))) => {
                    self.is_finished = self.body.is_end_stream();
                    self.send_data(chunk, self.is_finished)?;
                }
                Some(Ok(Err(frame))) => {
                    self.is_finished = true;
                    let trailers = frame.into_trailers().unwrap_or_default();
                    self.stream.send_trailers(trailers)?;
                }
                None => {
                    self.is_finished = true;
                    self.send_data(Chunk::new(Bytes::new(), self.body.account()), true)?;
                }
                Some(Err(error)) => {
                    let error = error.into_inner();
                    self.is_finished = true;
                    self.reset = error.downcast_ref().and_then(h2::Error::reason);
                    if self.reset.is_none() {
                        tracing::debug!(%error, "a response failed");
                        return self.stream.finish(Some(Reason::INTERNAL_ERROR));
                    }
                }
            }
        }
        if self.is_finished {
            self.body.close();
            if self.body.poll_written(cx).is_ready() {
                return self.stream.finish(self.reset);
            }
        }
        if self.request_state.overflows_budget(cx) || self.body.poll_stalled(cx).is_ready() {
            // This error code makes etcd's client resume its watches.
            return self.stream.finish(Some(Reason::INTERNAL_ERROR));
        }
        let timer = &mut self.headers_timer;
        let expired_timer = timer.take_if(|timer| timer.as_mut().poll(cx).is_ready());
        if expired_timer.is_some() && self.request_state.awaits_first_request() {
            self.stream.send_headers()?;
        }
        self.stream.poll_reset(cx).map(Ok)
    }

    fn send_data(&mut self, mut chunk: Chunk, is_last: bool) -> Result<(), h2::Error> {
        let stream = self.stream.send_headers()?;
        if let Some(grpc) = &mut self.grpc {
            while let Some(length) = grpc.split_point(chunk.chunk()) {
                stream.send_data(chunk.split_to(length), false)?;
            }
        }
        stream.send_data(chunk, is_last)
    }
}

impl Stream {
    /// Sends the headers, unless they have been sent already.
    fn send_headers(&mut self) -> Result<&mut SendStream<Chunk>, h2::Error> {
        match self {
            Stream::HeadersSent(stream) => Ok(stream),
            Stream::HeadersPending(reply, head) => {
                *self = Stream::HeadersSent(reply.send_response(std::mem::take(head), false)?);
                self.send_headers()
            }
        }
    }

    fn send_trailers(&mut self, trailers: HeaderMap) -> Result<(), h2::Error> {
        match self {
            Stream::HeadersSent(stream) => stream.send_trailers(trailers),
            Stream::HeadersPending(reply, head) => {
                head.headers_mut().extend(trailers);
                *self = Stream::HeadersSent(reply.send_response(std::mem::take(head), true)?);
                Ok(())
            }
        }
    }

    fn finish(&mut self, reset: Option<Reason>) -> Poll<Result<(), h2::Error>> {
        match (self, reset) {
            (_, None) => {}
            (Stream::HeadersSent(stream), Some(reason)) => stream.send_reset(reason),
            (Stream::HeadersPending(reply, _), Some(reason)) => reply.send_reset(reason),
        }
        Poll::Ready(Ok(()))
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self {
            Stream::HeadersSent(stream) => stream.poll_reset(cx).map(drop),
            Stream::HeadersPending(reply, _) => reply.poll_reset(cx).map(drop),
        }
    }
}
