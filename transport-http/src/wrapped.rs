//! Negotiation of [wrapped](transport_core::raftpb::Message::is_wrapped) messages, an extension that etcd does not
//! implement.
//!
//! A member advertises support in its stream requests and in its response to `GET /raft/wrapped`. Wrapped messages are
//! also posted to `/raft/wrapped`. If the receiver has since been replaced by a member without support, the POST
//! therefore fails with 404.
//!
//! Invariant: a wrapped message is delivered only to a Raft implementation that [accepts
//! it](crate::Raft::takes_wrapped).

use http::{HeaderMap, HeaderName, HeaderValue};

pub(crate) const PATH: &str = "/raft/wrapped";
/// The header that advertises support for wrapped messages.
pub(crate) const SUPPORT_HEADER: (HeaderName, HeaderValue) = (
    HeaderName::from_static("x-raft-wrapped"),
    HeaderValue::from_static("raft-rs"),
);

pub(crate) fn is_accepted(headers: &HeaderMap) -> bool {
    headers.get(SUPPORT_HEADER.0) == Some(&SUPPORT_HEADER.1)
}
