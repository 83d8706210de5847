//! The part of HTTP/1.1 that a stream needs: one request, and one endless response.
//!
//! It is for users without an HTTP library. `transport-http` uses it only to write the responses of streams.
//!
//! Invariant: malformed input is an error and never a panic, and no memory is reserved for bytes that have not arrived.

pub mod body;
pub mod head;

/// Longest head of an answer, and most bytes of chunk extensions and trailers. Beyond it, the connection is closed.
pub const HEAD_BYTES_MAX: usize = 16 << 10;

/// Most headers of an answer. Beyond it, the connection is closed.
pub const HEADERS_MAX: usize = 100;

/// Why an answer is not valid HTTP/1.1.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HttpError {
    /// The head is malformed.
    #[error("malformed HTTP response: {0}")]
    Head(httparse::Error),
    /// The head is longer than [`HEAD_BYTES_MAX`].
    #[error("HTTP response head of more than {HEAD_BYTES_MAX} bytes")]
    HeadTooLong,
    /// The status is not valid.
    #[error("malformed HTTP status {0}")]
    Status(u16),
    /// The headers contain no valid length of the body.
    #[error("malformed HTTP body length")]
    Length,
    /// A chunk is malformed.
    #[error("malformed chunked encoding")]
    Chunk,
    /// Chunk extensions and trailers exceed [`HEAD_BYTES_MAX`].
    #[error("chunk lines of more than {HEAD_BYTES_MAX} bytes")]
    ChunkLines,
    /// The connection ended before the body did.
    #[error("unexpected EOF")]
    Truncated,
    /// An HTTP library has refused the answer with this text.
    #[error("malformed HTTP response: {0}")]
    Malformed(String),
}
