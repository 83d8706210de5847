//! The client port's response body type, and the conversion of an RPC's result to a gRPC response.
//!
//! A successful RPC sends its messages, followed by the status in trailers. A failed unary RPC sends only headers.

use std::{
    convert::Infallible,
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, header::CONTENT_TYPE};
use http_body::{Body, Frame, SizeHint};
use http_body_util::StreamBody;
use tonic::Status;

use super::{
    call::Reply,
    error::{Result, ServerError},
    pieces::{Answered, Pieces},
    stream::{Next, ReplyStream},
};

// Most responses have the same headers and trailers, and cloning a prebuilt map is faster than filling a new one.

static HEADERS: LazyLock<HeaderMap> = LazyLock::new(|| {
    let content_type = HeaderValue::from_static("application/grpc");
    HeaderMap::from_iter([(CONTENT_TYPE, content_type)])
});
static SUCCESS: LazyLock<HeaderMap> =
    LazyLock::new(|| HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]));

/// Converts the result of an RPC to a gRPC response.
pub fn grpc(outcome: Result<Reply>) -> Response<ResponseBody> {
    let body = match outcome {
        Ok(Reply::One(message)) => ResponseBody::Message(message),
        Ok(Reply::Stream(messages)) => {
            messages.allow_pieces();
            ResponseBody::Stream(messages)
        }
        Err(error) => return Status::from(error).into_http(),
    };
    with_headers(body)
}

/// Like [`grpc`], but for a response that may be chunked.
#[inline]
pub(super) fn answered(outcome: Result<Answered<Reply>>) -> Response<ResponseBody> {
    match outcome {
        Ok(Answered::Pieces(pieces)) => with_headers(in_pieces(*pieces)),
        Ok(Answered::Whole(reply)) => grpc(Ok(reply)),
        Err(error) => grpc(Err(error)),
    }
}

fn with_headers(body: ResponseBody) -> Response<ResponseBody> {
    let mut response = Response::new(body);
    *response.headers_mut() = HEADERS.clone();
    response
}

/// Builds a body from a message's chunks, followed by the trailers. If reading a chunk fails, the message is cut short
/// and the trailers report the error.
fn in_pieces(pieces: Pieces) -> ResponseBody {
    let frames = stream::unfold(Some(pieces.framed().boxed()), |pieces| async move {
        let mut pieces = pieces?;
        Some(match pieces.next().await {
            Some(Ok(piece)) => (Frame::data(piece), Some(pieces)),
            Some(Err(error)) => (Frame::trailers(failure(error)), None),
            None => (Frame::trailers(success()), None),
        })
    });
    let body = StreamBody::new(frames.fuse().map(Ok::<_, Infallible>));
    ResponseBody::Http(axum::body::Body::new(body))
}

/// The body type of all responses on the client port.
#[derive(Default)]
pub enum ResponseBody {
    /// The body has ended.
    #[default]
    Empty,
    /// A message with its prefix, followed by trailers with an OK status.
    Message(Bytes),
    /// Trailers with an OK status.
    Success,
    /// The messages of a streaming RPC, followed by trailers with its final status.
    Stream(Box<ReplyStream>),
    /// Any other body: an HTTP endpoint's response, or a chunked gRPC message with its trailers.
    Http(axum::body::Body),
}

type Polled = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Polled {
        let frame = match &mut *self {
            ResponseBody::Empty => return Poll::Ready(None),
            ResponseBody::Message(message) => {
                let message = std::mem::take(message);
                *self = ResponseBody::Success;
                Frame::data(message)
            }
            ResponseBody::Success => {
                *self = ResponseBody::Empty;
                Frame::trailers(success())
            }
            ResponseBody::Stream(messages) => match ready!(messages.poll_next(context)) {
                Next::Messages(frames) => Frame::data(frames),
                Next::End(outcome) => {
                    *self = ResponseBody::Empty;
                    Frame::trailers(outcome.map_or_else(failure, |()| success()))
                }
            },
            ResponseBody::Http(body) => return Pin::new(body).poll_frame(context),
        };
        Poll::Ready(Some(Ok(frame)))
    }

    #[inline]
    fn is_end_stream(&self) -> bool {
        match self {
            ResponseBody::Empty => true,
            ResponseBody::Http(body) => body.is_end_stream(),
            _ => false,
        }
    }

    /// Returns an exact size only for plain HTTP. An exact size adds a `content-length` header, which gRPC does not
    /// use.
    #[inline]
    fn size_hint(&self) -> SizeHint {
        match self {
            ResponseBody::Http(body) => body.size_hint(),
            _ => SizeHint::default(),
        }
    }
}

/// Returns trailers with an OK status.
#[inline]
pub fn success() -> HeaderMap {
    SUCCESS.clone()
}

fn failure(error: ServerError) -> HeaderMap {
    let mut trailers = HeaderMap::with_capacity(2);
    // Cannot fail, because the message is percent-encoded.
    let _ = Status::from(error).add_header(&mut trailers);
    trailers
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;
    use kvstore::ApplyError;

    use super::*;

    #[tokio::test]
    async fn a_reply_has_a_message_and_a_status() {
        let response = grpc(Ok(Reply::One("message".into())));
        assert_eq!(response.headers()["content-type"], "application/grpc");
        assert_eq!(response.body().size_hint().exact(), None);
        let collected = response.into_body().collect().await.unwrap();
        assert_eq!(collected.trailers().unwrap()["grpc-status"], "0");
        assert_eq!(collected.to_bytes(), "message");
    }

    #[test]
    fn an_error_has_headers_only() {
        let response = grpc(Err(ApplyError::Compacted.into()));
        assert!(response.body().is_end_stream());
        assert_eq!(response.headers()["grpc-status"], "11");
        let escaped = "etcdserver:%20mvcc:%20required%20revision%20has%20been%20compacted";
        assert_eq!(response.headers()["grpc-message"], escaped);
        assert_eq!(
            failure(ServerError::Other("ü".into()))["grpc-message"],
            "%C3%BC"
        );
    }
}
