//! The protocol for resumable snapshot transfers, an extension that etcd does not implement.
//!
//! The sender requests `GET /raft/transfer/<id>`, where the random ID identifies one open database. A receiver that
//! uses this transport responds with the number of bytes it already has. The sender then posts the message and the
//! remaining [blocks](transport_core::frame::block) to the same path. After any other response it falls back to etcd's
//! `POST /raft/snapshot`. Each request uses a new connection, because a proxy may close a connection after any
//! response.
//!
//! If the sender is re-elected during a transfer, it resumes the transfer with its new term in the snapshot message.

use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header::ACCEPT_ENCODING};

pub(crate) const PATH_PREFIX: &str = "/raft/transfer/";
/// GET response header: the number of database bytes that the receiver already has.
pub(crate) const OFFSET: HeaderName = HeaderName::from_static("x-snapshot-offset");
/// POST request header: the total size of the database.
pub(crate) const LENGTH: HeaderName = HeaderName::from_static("x-snapshot-length");
/// GET response header, present if the receiver supports decompression.
pub(crate) const ACCEPTS_ZSTD: (HeaderName, HeaderValue) =
    (ACCEPT_ENCODING, HeaderValue::from_static("zstd"));

/// GET response header, present if the receiver can continue a transfer in a later Raft term. Receivers from earlier
/// releases omit it, because they keep using the message from the transfer's first request.
pub(crate) const ACCEPTS_TERMS: (HeaderName, HeaderValue) = (
    HeaderName::from_static("x-snapshot-terms"),
    HeaderValue::from_static("any"),
);

/// The status for a POST that was too slow, truncated or corrupt. The transfer can resume.
pub(crate) const INTERRUPTED: StatusCode = StatusCode::REQUEST_TIMEOUT;

/// How long both sides wait without progress before giving up.
pub(crate) const RESUME_TIMEOUT: Duration = Duration::from_secs(60);

/// Parses a numeric header.
pub(crate) fn numeric_header(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}
