//! Interprets responses from peers.
//!
//! etcd: rafthttp/stream.go, `streamReader.dial` and `checkStreamSupport`; rafthttp/util.go,
//! `checkPostResponse`.

use http::{HeaderMap, StatusCode};

use super::{Headers, StreamKind, Verdict, Version};

/// The outcome of a stream request. For anything other than [`DialVerdict::Accepted`], the dialer retries later with
/// the peer's next URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DialVerdict {
    /// The peer accepted the request, and the response body is the stream.
    Accepted,
    /// The peer is too old to support this stream, or its version cannot be parsed. It is still considered active.
    Unsupported,
    /// The local member has been removed from the cluster and must shut down.
    Removed,
    /// The peer does not recognize the local member or the path.
    NotFound,
    /// The peer rejected the local member's version.
    IncompatibleVersion,
    /// The peer belongs to a different cluster.
    ClusterIdMismatch,
    /// Status 412 for any other reason. This usually means that the URL points to a different member.
    PreconditionFailed,
    /// Any other status.
    Unexpected(StatusCode),
}

impl DialVerdict {
    /// Interprets a response. The version is checked before the status, and `body` is only used for status 412.
    pub fn read(
        local: Version,
        kind: StreamKind,
        status: StatusCode,
        headers: &HeaderMap,
        body: &[u8],
    ) -> DialVerdict {
        let Ok(remote) = Headers::new(headers).server_version() else {
            return DialVerdict::Unsupported;
        };
        if remote.major_minor() < local.major_minor() && !supports_stream(local, remote, kind) {
            return DialVerdict::Unsupported;
        }
        match status {
            StatusCode::OK => DialVerdict::Accepted,
            StatusCode::GONE => DialVerdict::Removed,
            StatusCode::NOT_FOUND => DialVerdict::NotFound,
            StatusCode::PRECONDITION_FAILED => match parse_rejection(body) {
                Some(Verdict::IncompatibleVersion) => DialVerdict::IncompatibleVersion,
                Some(Verdict::ClusterIdMismatch) => DialVerdict::ClusterIdMismatch,
                _ => DialVerdict::PreconditionFailed,
            },
            other => DialVerdict::Unexpected(other),
        }
    }

    /// Whether [`read`](Self::read) needs the body of a response with this status.
    pub fn needs_body(status: StatusCode) -> bool {
        status == StatusCode::PRECONDITION_FAILED
    }
}

/// Whether a member at version `remote` can serve this stream to a member at version `local`. Versions 2.1 to 2.3 and
/// 3.0 through `local` serve both streams; 2.0 serves neither. etcd hard-codes this as a table in each release.
pub fn supports_stream(local: Version, remote: Version, kind: StreamKind) -> bool {
    match kind {
        StreamKind::MsgAppV2 | StreamKind::Message => match remote.major_minor() {
            (2, minor) => (1..=3).contains(&minor),
            (3, _) => remote.major_minor() <= local.major_minor(),
            _ => false,
        },
    }
}

/// The outcome of posting a message or a snapshot. For anything other than [`PostVerdict::Delivered`], the sender
/// switches to the peer's next URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PostVerdict {
    /// The peer's Raft node accepted the message.
    Delivered,
    /// Status 403: the local member has been removed from the cluster and must shut down. etcd never sends this status,
    /// but it honors it when it receives one.
    Removed,
    /// The peer rejected the local member's version.
    IncompatibleVersion,
    /// The peer belongs to a different cluster.
    ClusterIdMismatch,
    /// Status 412 for any other reason.
    PreconditionFailed,
    /// Any other status, including 200 and 201.
    Unexpected(StatusCode),
}

impl PostVerdict {
    /// Interprets a response. `body` is only used for status 412.
    pub fn read(status: StatusCode, body: &[u8]) -> PostVerdict {
        match status {
            StatusCode::NO_CONTENT => PostVerdict::Delivered,
            StatusCode::FORBIDDEN => PostVerdict::Removed,
            StatusCode::PRECONDITION_FAILED => match parse_rejection(body) {
                Some(Verdict::IncompatibleVersion) => PostVerdict::IncompatibleVersion,
                Some(Verdict::ClusterIdMismatch) => PostVerdict::ClusterIdMismatch,
                _ => PostVerdict::PreconditionFailed,
            },
            other => PostVerdict::Unexpected(other),
        }
    }
}

/// Identifies a version or cluster ID mismatch from the response body, since both use status 412. A trailing newline is
/// ignored.
fn parse_rejection(body: &[u8]) -> Option<Verdict> {
    let text = body.trim_suffix(b"\n");
    [Verdict::IncompatibleVersion, Verdict::ClusterIdMismatch]
        .into_iter()
        .find(|verdict| verdict.text().as_bytes() == text)
}
