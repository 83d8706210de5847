//! Drives an HTTP/2 request from its arrival until its response has been sent.
//!
//! Invariant: a request is dropped if the client cancels it.

use std::{
    future::{Future, poll_fn},
    pin::pin,
    task::Poll,
};

use h2::server::SendResponse;
use http::{Response, header::CONTENT_LENGTH};
use http_body::Body;
use node_grpc::response::{ResponseBody, success};
use tokio_util::task::TaskTracker;
use transport_http::OpenRequest;

use super::{arrival::Arrival, framing::GrpcStreams, outgoing::Piece, sending::Sending};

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
    streams: &GrpcStreams,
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
    arrival.echo_subtype(&mut head);
    if body.is_end_stream() {
        return reply.send_response(head, true).map(drop);
    }
    if let Some(length) = body.size_hint().exact() {
        let headers = head.headers_mut();
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    // Release the request's memory permit, because a stream that is merely open does not count as in flight.
    arrival.share.resize(0);
    if let ResponseBody::Message(message) = body {
        let mut stream = reply.send_response(head, false)?;
        let piece = Piece::new(message, arrival.share.account());
        if piece.is_quiet() {
            // h2 buffers the message until the client's window allows sending it.
            stream.send_data(piece, false)?;
            return stream.send_trailers(success());
        }
        let mut sending = Sending::message(arrival, open, piece, stream)?;
        return poll_fn(move |cx| sending.poll(cx)).await;
    }
    let mut sending = Sending::body(arrival, open, head, body, reply, streams)?;
    tasks.spawn(async move {
        if let Err(error) = poll_fn(|cx| sending.poll(cx)).await {
            tracing::debug!(%error, "a response ended early");
        }
    });
    Ok(())
}
