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

use super::{
    framing::GrpcStreams, outgoing::Chunk, request_state::RequestState,
    response_sender::ResponseSender,
};

/// A request that has not been started yet.
pub(super) trait Respond {
    fn respond(&mut self) -> impl Future<Output = Response<ResponseBody>> + Send;

    /// Builds the response for a request that is shed.
    fn reject(&self) -> Response<ResponseBody>;
}

/// Waits for the response and sends it. If the client cancels the request first, the handler's future is dropped. A
/// body that may take long to send gets its own task.
pub(super) async fn serve_request(
    mut request_state: RequestState,
    open_request: OpenRequest,
    handler: &mut impl Respond,
    mut reply: SendResponse<Chunk>,
    streams: &GrpcStreams,
    tasks: &TaskTracker,
) -> Result<(), h2::Error> {
    let response = if request_state.should_reject() {
        None
    } else {
        let mut response_future = pin!(handler.respond());
        let outcome = poll_fn(|cx| match response_future.as_mut().poll(cx) {
            Poll::Ready(response) => Poll::Ready(Some(Some(response))),
            Poll::Pending if request_state.overflows_budget(cx) => Poll::Ready(Some(None)),
            Poll::Pending => reply.poll_reset(cx).map(|_| None),
        });
        match outcome.await {
            Some(response) => response,
            None => return Ok(()),
        }
    };
    let response = response.unwrap_or_else(|| handler.reject());
    let (head, body) = response.into_parts();
    let mut head = Response::from_parts(head, ());
    request_state.echo_subtype(&mut head);
    if body.is_end_stream() {
        return reply.send_response(head, true).map(drop);
    }
    if let Some(length) = body.size_hint().exact() {
        let headers = head.headers_mut();
        headers.entry(CONTENT_LENGTH).or_insert(length.into());
    }
    // Release the request's memory permit, because a stream that is merely open does not count as in flight.
    request_state.permit.resize(0);
    if let ResponseBody::Message(message) = body {
        let mut stream = reply.send_response(head, false)?;
        let chunk = Chunk::new(message, request_state.permit.account());
        if chunk.is_quiet() {
            // h2 buffers the message until the client's window allows sending it.
            stream.send_data(chunk, false)?;
            return stream.send_trailers(success());
        }
        let mut sender = ResponseSender::for_message(request_state, open_request, chunk, stream)?;
        return poll_fn(move |cx| sender.poll(cx)).await;
    }
    let mut sender =
        ResponseSender::for_body(request_state, open_request, head, body, reply, streams)?;
    tasks.spawn(async move {
        if let Err(error) = poll_fn(|cx| sender.poll(cx)).await {
            tracing::debug!(%error, "a response ended early");
        }
    });
    Ok(())
}
