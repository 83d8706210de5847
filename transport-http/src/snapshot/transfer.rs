//! What both ends of a resumable transfer agree on. Go's members know nothing of it.
//!
//! The sender asks `GET /raft/transfer/<id>`; the id is random, and names one open database. A member of ours answers with
//! the number of bytes that it has. The sender posts the message and the remaining
//! [blocks](transport_core::frame::block) to the same path. After any other answer it posts to `/raft/snapshot` as Go
//! does. Each request has a connection of its own, because a proxy may close one after any answer.
//!
//! A sender that is elected again resumes with its new term in the message.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header::ACCEPT_ENCODING};

pub(crate) const PATH_PREFIX: &str = "/raft/transfer/";
/// In the answer to the GET: the bytes of the database that the receiver has.
pub(crate) const OFFSET: HeaderName = HeaderName::from_static("x-snapshot-offset");
/// In the POST: the size of the whole database.
pub(crate) const LENGTH: HeaderName = HeaderName::from_static("x-snapshot-length");
/// In the answer to the GET, if the receiver can decompress.
pub(crate) const ACCEPTS_ZSTD: (HeaderName, HeaderValue) =
    (ACCEPT_ENCODING, HeaderValue::from_static("zstd"));

/// In the answer to the GET, if the transfer may go on in a later term. Earlier releases keep the first message.
pub(crate) const ACCEPTS_TERMS: (HeaderName, HeaderValue) = (
    HeaderName::from_static("x-snapshot-terms"),
    HeaderValue::from_static("any"),
);

/// The answer to a POST that was too slow, cut short or damaged. The transfer can resume.
pub(crate) const INTERRUPTED: StatusCode = StatusCode::REQUEST_TIMEOUT;

/// Time without progress after which both ends give up.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// The number in a header.
pub(crate) fn number(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}
