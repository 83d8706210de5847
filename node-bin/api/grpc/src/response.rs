//! The client port's response body type, and the conversion of an RPC's result to a gRPC response.
//!
//! A successful RPC sends its messages, followed by the status in trailers. A failed unary RPC sends only headers.
//!
//! Invariant: a status is written as grpc-go writes it, because some clients compare the raw bytes.

use std::{
    pin::Pin,
    sync::LazyLock,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, Response, header::CONTENT_TYPE};
use http_body::{Body, Frame, SizeHint};
use http_body_util::StreamBody;
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use tonic::{Code, Status};

use super::{
    chunked::{ChunkedResponse, MaybeChunked},
    error::{Result, ServerError},
    rpc::Reply,
    stream::{Next, ReplyStream},
};

// Most responses have the same headers and trailers, and cloning a prebuilt map is faster than filling a new one.

static HEADERS: LazyLock<HeaderMap> = LazyLock::new(|| {
    let content_type = HeaderValue::from_static("application/grpc");
    HeaderMap::from_iter([(CONTENT_TYPE, content_type)])
});
static SUCCESS_TRAILERS: LazyLock<HeaderMap> = LazyLock::new(|| trailers(Code::Ok, ""));

/// The ASCII characters that gRPC requires to be escaped in a status message. tonic also escapes spaces and punctuation.
const STATUS_ESCAPE_SET: &AsciiSet = &CONTROLS.add(b'%');

/// Converts the result of an RPC to a gRPC response.
pub fn grpc(outcome: Result<Reply>) -> Response<ResponseBody> {
    let body = match outcome {
        Ok(Reply::One(message)) => ResponseBody::Message(message),
        Ok(Reply::Stream(messages)) => {
            messages.allow_chunking_above(0);
            ResponseBody::Stream(messages)
        }
        Err(error) => {
            let mut response = with_headers(ResponseBody::Empty);
            response.headers_mut().extend(error_trailers(error));
            return response;
        }
    };
    with_headers(body)
}

/// Like [`grpc`], but for a response that may be chunked.
#[inline]
pub(super) fn from_maybe_chunked(outcome: Result<MaybeChunked<Reply>>) -> Response<ResponseBody> {
    match outcome {
        Ok(MaybeChunked::Chunked(chunks)) => with_headers(chunked_body(*chunks)),
        Ok(MaybeChunked::Complete(reply)) => grpc(Ok(reply)),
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
fn chunked_body(chunks: ChunkedResponse) -> ResponseBody {
    let frames = stream::unfold(
        Some(chunks.into_framed_stream().boxed()),
        |chunks| async move {
            let mut chunks = chunks?;
            Some(match chunks.next().await {
                Some(Ok(chunk)) => (Frame::data(chunk), Some(chunks)),
                Some(Err(error)) => (Frame::trailers(error_trailers(error)), None),
                None => (Frame::trailers(success()), None),
            })
        },
    );
    let body = StreamBody::new(frames.fuse().map(Ok::<_, !>));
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

type PollFrame = Poll<Option<Result<Frame<Bytes>, axum::Error>>>;

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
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
            ResponseBody::Stream(messages) => match ready!(messages.poll_next(cx)) {
                Next::Messages(frames) => Frame::data(frames),
                Next::End(outcome) => {
                    *self = ResponseBody::Empty;
                    Frame::trailers(outcome.map_or_else(error_trailers, |()| success()))
                }
            },
            ResponseBody::Http(body) => return Pin::new(body).poll_frame(cx),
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
    SUCCESS_TRAILERS.clone()
}

fn error_trailers(error: ServerError) -> HeaderMap {
    trailers(error.code(), &error.to_string())
}

/// Builds the trailers for a status. The message is included even if it is empty.
pub fn trailers(code: Code, message: &str) -> HeaderMap {
    let mut escaped = utf8_percent_encode(message, STATUS_ESCAPE_SET).to_string();
    // HTTP/2 forbids a space at either end of a value, and nghttp2 enforces that.
    if escaped.starts_with(' ') {
        escaped.replace_range(..1, "%20");
    }
    if escaped.ends_with(' ') {
        escaped.replace_range(escaped.len() - 1.., "%20");
    }
    // Cannot fail, because only printable ASCII is left.
    let message = HeaderValue::try_from(escaped).unwrap_or(HeaderValue::from_static(""));
    HeaderMap::from_iter([
        (Status::GRPC_STATUS, (code as i32).into()),
        (Status::GRPC_MESSAGE, message),
    ])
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
        assert_eq!(collected.trailers().unwrap()["grpc-message"], "");
        assert_eq!(collected.to_bytes(), "message");
    }

    #[test]
    fn an_error_has_headers_only() {
        let response = grpc(Err(ApplyError::Compacted.into()));
        assert!(response.body().is_end_stream());
        assert_eq!(response.headers()["grpc-status"], "11");
        let message = "etcdserver: mvcc: required revision has been compacted";
        assert_eq!(response.headers()["grpc-message"], message);
    }

    #[test]
    fn a_status_message_escapes_only_what_the_protocols_require() {
        for (message, escaped) in [
            (r#"a "b" <c> {d}? #e"#, r#"a "b" <c> {d}? #e"#),
            ("ü 100%\n\x7f", "%C3%BC 100%25%0A%7F"),
            ("  a  ", "%20 a %20"),
            (" ", "%20"),
        ] {
            let trailers = trailers(Code::Unknown, message);
            assert_eq!(trailers["grpc-message"], escaped);
            let decoded = Status::from_header_map(&trailers).unwrap();
            assert_eq!(decoded.message(), message);
        }
    }
}
