//! The subset of HTTP/1.1 that a stream needs: a single request and a single long-lived response.
//!
//! This module is meant for applications without an HTTP library. `transport-http` uses it only to write stream
//! responses.
//!
//! Invariant: malformed input returns an error instead of panicking, and no memory is allocated for bytes that have not
//! arrived yet.

pub mod body;
pub mod head;

/// Maximum size of a response head, and also of a body's chunk extensions and trailers combined. If it is exceeded, the
/// connection is closed.
pub const HEAD_BYTES_MAX: usize = 16 << 10;

/// Maximum number of headers in a response. If it is exceeded, the connection is closed.
pub const HEADERS_MAX: usize = 100;

/// An error from parsing an HTTP/1.1 response.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HttpError {
    /// The status line or the headers are malformed.
    #[error("malformed HTTP response: {0}")]
    Head(httparse::Error),
    /// The head is longer than [`HEAD_BYTES_MAX`].
    #[error("the HTTP response headers have more than {HEAD_BYTES_MAX} bytes")]
    HeadTooLong,
    /// The status code is invalid.
    #[error("malformed HTTP status {0}")]
    Status(u16),
    /// The headers do not specify a valid body length.
    #[error("malformed HTTP body length")]
    Length,
    /// A chunk is malformed.
    #[error("malformed chunked encoding")]
    Chunk,
    /// Chunk extensions and trailers exceed [`HEAD_BYTES_MAX`].
    #[error(
        "the chunk headers or trailers of the HTTP response have more than {HEAD_BYTES_MAX} bytes"
    )]
    ChunkLines,
    /// The connection closed before the end of the body.
    #[error("unexpected EOF")]
    Truncated,
    /// An HTTP library rejected the response with this error message.
    #[error("malformed HTTP response: {0}")]
    Malformed(String),
}
