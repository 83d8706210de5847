//! How members agree on [wrapped](transport_core::raftpb::Message::is_wrapped) messages. Go's members know nothing of it.
//!
//! A member that takes them says so in its request for a stream, and in its answer to `GET /raft/wrapped`. They are posted
//! to that path, so a receiver that was replaced since the GET answers 404.
//!
//! Invariant: a wrapped message reaches only a raft that [takes it](crate::Raft::takes_wrapped).

use http::{HeaderMap, HeaderName, HeaderValue};

pub(crate) const PATH: &str = "/raft/wrapped";
/// The header of a member that takes wrapped messages.
pub(crate) const ACCEPTED: (HeaderName, HeaderValue) = (
    HeaderName::from_static("x-raft-wrapped"),
    HeaderValue::from_static("raft-rs"),
);

pub(crate) fn is_accepted(headers: &HeaderMap) -> bool {
    headers.get(ACCEPTED.0) == Some(&ACCEPTED.1)
}
