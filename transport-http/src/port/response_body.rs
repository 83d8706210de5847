//! The response body of the peer port.

use std::{
    fmt, io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt, combinators::UnsyncBoxBody};

use crate::stream::{outbox::WriteLimit, writer::StreamBody};

/// A response body: empty, a single buffer, an unbounded message stream, or any other boxed body.
///
/// The transport and the caller's own endpoints use the same type, so that they can share a connection.
pub struct PeerBody(BodyKind);

enum BodyKind {
    Full(Option<Bytes>),
    Stream(Box<StreamBody>),
    Boxed(UnsyncBoxBody<Bytes, io::Error>),
}

impl PeerBody {
    /// Creates an empty body.
    pub fn empty() -> Self {
        PeerBody(BodyKind::Full(None))
    }

    /// Wraps an arbitrary body.
    pub fn boxed<B>(body: B) -> Self
    where
        B: Body<Data = Bytes> + Send + 'static,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        PeerBody(BodyKind::Boxed(
            body.map_err(io::Error::other).boxed_unsync(),
        ))
    }

    pub(crate) fn stream(body: StreamBody) -> Self {
        PeerBody(BodyKind::Stream(Box::new(body)))
    }

    pub(crate) fn is_stream(&self) -> bool {
        matches!(self.0, BodyKind::Stream(_))
    }

    pub(crate) fn into_stream(self) -> Option<Box<StreamBody>> {
        match self.0 {
            BodyKind::Stream(stream) => Some(stream),
            BodyKind::Full(_) | BodyKind::Boxed(_) => None,
        }
    }
}

impl Default for PeerBody {
    fn default() -> Self {
        PeerBody::empty()
    }
}

impl From<Bytes> for PeerBody {
    fn from(bytes: Bytes) -> Self {
        PeerBody(BodyKind::Full((!bytes.is_empty()).then_some(bytes)))
    }
}

impl From<Vec<u8>> for PeerBody {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl From<String> for PeerBody {
    fn from(text: String) -> Self {
        Bytes::from(text).into()
    }
}

impl From<&'static str> for PeerBody {
    fn from(text: &'static str) -> Self {
        Bytes::from_static(text.as_bytes()).into()
    }
}

impl Body for PeerBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        match &mut self.0 {
            BodyKind::Full(bytes) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            BodyKind::Stream(stream) => {
                let chunk = match stream.next_buffer() {
                    Some(chunk) => Some(chunk),
                    None => match ready!(stream.poll_frame(cx, WriteLimit::All)) {
                        Some(_) => stream.next_buffer(),
                        None => None,
                    },
                };
                Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk))))
            }
            BodyKind::Boxed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match &self.0 {
            BodyKind::Full(bytes) => bytes.is_none(),
            BodyKind::Stream(_) => false,
            BodyKind::Boxed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.0 {
            BodyKind::Full(bytes) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            BodyKind::Stream(_) => SizeHint::default(),
            BodyKind::Boxed(body) => body.size_hint(),
        }
    }
}

impl fmt::Debug for PeerBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match &self.0 {
            BodyKind::Full(_) => "piece",
            BodyKind::Stream(_) => "stream",
            BodyKind::Boxed(_) => "boxed",
        };
        f.debug_tuple("PeerBody").field(&kind).finish()
    }
}
