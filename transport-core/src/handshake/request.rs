//! Validates incoming peer requests, running the checks in the same order as etcd.
//!
//! etcd: rafthttp/http.go, `streamHandler.ServeHTTP`, `pipelineHandler.ServeHTTP`,
//! `snapshotHandler.ServeHTTP`, `checkClusterCompatibilityFromHeader`.

use std::fmt;

use http::{HeaderMap, Method};

use super::{Headers, Identity, Introduction, STREAM_PATH, Verdict};
use crate::MemberId;

/// The two kinds of stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum StreamKind {
    /// Carries appends, framed by [`MsgAppEncoder`](crate::frame::MsgAppEncoder).
    MsgAppV2,
    /// Carries all other messages, framed by [`MessageEncoder`](crate::frame::MessageEncoder).
    Message,
}

impl StreamKind {
    /// Both kinds.
    pub const ALL: [StreamKind; 2] = [StreamKind::MsgAppV2, StreamKind::Message];

    /// Returns the path that the member `local` uses to request this stream from a peer.
    pub fn path(self, local: MemberId) -> String {
        format!("{STREAM_PATH}/{}/{local}", self.path_segment())
    }

    fn path_segment(self) -> &'static str {
        match self {
            StreamKind::MsgAppV2 => "msgapp",
            StreamKind::Message => "message",
        }
    }
}

/// Formats the stream kind with the name that etcd uses in its logs.
impl fmt::Display for StreamKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            StreamKind::MsgAppV2 => "stream MsgApp v2",
            StreamKind::Message => "stream Message",
        })
    }
}

/// The view of cluster membership that [`check_stream`] needs.
pub trait Membership {
    /// Whether the member has been removed from the cluster.
    fn is_removed(&self, id: MemberId) -> bool;
    /// Whether the member is a known peer of the local member.
    fn is_peer(&self, id: MemberId) -> bool;
}

/// A stream request that passed validation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamRequest {
    /// The kind of stream.
    pub kind: StreamKind,
    /// The peer that sent the request and will receive the stream.
    pub from: MemberId,
}

/// Validates a request to a path under `/raft/stream`.
///
/// If validation fails with a [`Verdict::SenderNotFound`] that contains an [`Introduction`], add the sender as a remote
/// (a member that is not yet a peer) before responding.
pub fn check_stream(
    local: &Identity,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
    members: &impl Membership,
) -> Result<StreamRequest, Verdict> {
    if method != Method::GET {
        return Err(Verdict::MethodNotAllowed { allow: "GET" });
    }
    let headers = Headers::new(headers);
    check_compatibility(local, headers)?;
    let (parent, last) = path.rsplit_once('/').unwrap_or_default();
    let segment = parent.strip_prefix(STREAM_PATH).unwrap_or_default();
    let kind = StreamKind::ALL
        .into_iter()
        .find(|kind| segment.strip_prefix('/') == Some(kind.path_segment()))
        .ok_or(Verdict::InvalidPath)?;
    let from: MemberId = last.parse().map_err(|_| Verdict::InvalidFrom)?;
    if members.is_removed(from) {
        return Err(Verdict::RemovedMember);
    }
    if !members.is_peer(from) {
        let urls = headers.peer_urls();
        let sender_info = (!urls.is_empty()).then_some(Introduction { id: from, urls });
        return Err(Verdict::SenderNotFound(sender_info));
    }
    if headers.raft_to() != Some(&local.id.to_string()) {
        return Err(Verdict::ToFieldMismatch);
    }
    Ok(StreamRequest { kind, from })
}

/// Validates the method and headers of a message or snapshot request. If the result contains an [`Introduction`], add
/// the sender as a remote (a member that is not yet a peer), unless it has been removed from the cluster.
pub fn check_post(
    local: &Identity,
    method: &Method,
    headers: &HeaderMap,
) -> Result<Option<Introduction>, Verdict> {
    if method != Method::POST {
        return Err(Verdict::MethodNotAllowed { allow: "POST" });
    }
    let headers = Headers::new(headers);
    check_compatibility(local, headers)?;
    let urls = headers.peer_urls();
    Ok(headers
        .server_from()
        .filter(|_| !urls.is_empty())
        .map(|id| Introduction { id, urls }))
}

/// Checks that the supported version ranges overlap and that the cluster IDs match. A version that cannot be parsed is
/// treated as incompatible, whereas etcd's handler panics.
fn check_compatibility(local: &Identity, headers: Headers<'_>) -> Result<(), Verdict> {
    let versions = (headers.server_version(), headers.min_cluster_version());
    let (Ok(server_version), Ok(min_cluster_version)) = versions else {
        return Err(Verdict::IncompatibleVersion);
    };
    if server_version.major_minor() < local.min_cluster_version.major_minor()
        || min_cluster_version.major_minor() > local.server_version.major_minor()
    {
        return Err(Verdict::IncompatibleVersion);
    }
    if headers.cluster_id() != Some(&local.cluster_id.to_string()) {
        return Err(Verdict::ClusterIdMismatch);
    }
    Ok(())
}
