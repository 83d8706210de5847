//! Sends the response of an HTTP/2 call.

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    task::Poll,
};

use bytes::Bytes;
use h2::{Reason, SendStream, server::SendResponse};
use http::{Response, header::CONTENT_LENGTH};
use http_body::Body;
use tokio_util::task::TaskTracker;

use crate::grpc::response::{ResponseBody, success};

/// Waits for a response and sends it. If the client cancels the call before, its future is dropped. A body that may take
/// long is sent by a task of its own.
pub(super) async fn answer<F>(
    respond: impl FnOnce() -> F,
    mut reply: SendResponse<Bytes>,
    tasks: &TaskTracker,
) -> Result<(), h2::Error>
where
    F: Future<Output = Response<ResponseBody>>,
{
    let mut responding = pin!(respond());
    let response = poll_fn(|cx| match responding.as_mut().poll(cx) {
        Poll::Ready(response) => Poll::Ready(Ok(response)),
        Poll::Pending => reply.poll_reset(cx).map(Err),
    });
    let Ok(response) = response.await else {
        return Ok(());
    };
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
    if let ResponseBody::Message(message) = body {
        // h2 keeps it until the client has room.
        stream.send_data(message, false)?;
        return stream.send_trailers(success());
    }
    tasks.spawn(async move {
        if let Err(error) = send(body, stream).await {
            tracing::debug!(%error, "a response ended early");
        }
    });
    Ok(())
}

/// Sends a body piece by piece, whenever the client has room.
async fn send(mut body: ResponseBody, mut stream: SendStream<Bytes>) -> Result<(), h2::Error> {
    loop {
        stream.reserve_capacity(1);
        while stream.capacity() == 0 {
            match poll_fn(|cx| stream.poll_capacity(cx)).await {
                Some(room) => room.map(drop)?,
                None => return Ok(()),
            }
        }
        let next = poll_fn(|cx| match Pin::new(&mut body).poll_frame(cx) {
            Poll::Ready(next) => Poll::Ready(Ok(next)),
            Poll::Pending => stream.poll_reset(cx).map(Err),
        });
        let frame = match next.await {
            // The client has cancelled the call.
            Err(_) => return Ok(()),
            Ok(None) => return stream.send_data(Bytes::new(), true),
            Ok(Some(Err(error))) => {
                tracing::debug!(%error, "a response failed");
                stream.send_reset(Reason::INTERNAL_ERROR);
                return Ok(());
            }
            Ok(Some(Ok(frame))) => frame,
        };
        match frame.into_data() {
            Ok(data) => {
                let is_last = body.is_end_stream();
                stream.send_data(data, is_last)?;
                if is_last {
                    return Ok(());
                }
            }
            Err(frame) => {
                return stream.send_trailers(frame.into_trailers().unwrap_or_default());
            }
        }
    }
}
