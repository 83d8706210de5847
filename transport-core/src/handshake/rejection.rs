//! Responses to rejected peer requests. They match etcd's exactly, because etcd members compare the response bodies.
//!
//! etcd: rafthttp/http.go.

use std::borrow::Cow;

use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS},
};

use super::{Identity, Introduction, SERVER_VERSION_HEADER, headers::header_value};

/// The three peer endpoints under `/raft`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
    /// GET `/raft/stream/…`.
    Stream,
    /// POST `/raft`.
    Raft,
    /// POST `/raft/snapshot`.
    Snapshot,
}

/// The reason a peer request was rejected. Where a variant has a `cause`, it is included in the response body.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "Rejection")]
pub enum Verdict {
    /// Any endpoint: the request used a method other than `allow`.
    MethodNotAllowed {
        /// The only method that the endpoint allows.
        allow: &'static str,
    },
    /// Any endpoint: the version ranges do not overlap, or a version cannot be parsed.
    IncompatibleVersion,
    /// Any endpoint: the sender belongs to a different cluster.
    ClusterIdMismatch,
    /// Stream: the path is not one of the two stream paths.
    InvalidPath,
    /// Stream: the path does not end in a member ID.
    InvalidFrom,
    /// Stream: the sender has been removed from the cluster. An etcd member shuts down when it receives this response.
    RemovedMember,
    /// Stream: the sender is not a known peer. If it supplied its peer URLs, it can be added as a remote.
    SenderNotFound(Option<Introduction>),
    /// Stream: the request is addressed to a different member.
    ToFieldMismatch,
    /// Message: the body could not be read.
    MessageUnreadable,
    /// Message: the body is not a valid Raft message.
    MessageMalformed,
    /// Message: Raft rejected the message. See [`Verdict::aborts`].
    MessageRefused,
    /// Snapshot: the message that precedes the database is too long, truncated or malformed.
    SnapshotMalformed {
        /// The [`FrameError`](crate::frame::FrameError), formatted as a string.
        cause: String,
    },
    /// Snapshot: the message is not a snapshot message.
    SnapshotWrongType,
    /// Snapshot: the database could not be stored, or was incomplete.
    SnapshotUnsaved {
        /// The error.
        cause: String,
    },
    /// Snapshot: Raft rejected the message.
    SnapshotRefused {
        /// Raft's error.
        cause: String,
    },
}

impl Verdict {
    /// The response status. It is never 403, because an etcd member that receives 403 concludes that it has been
    /// removed from the cluster and shuts down.
    pub fn status(&self) -> StatusCode {
        self.status_and_message().0
    }

    /// The error message to send in the response.
    pub fn text(&self) -> Cow<'static, str> {
        let (_, text) = self.status_and_message();
        match self {
            Verdict::SnapshotMalformed { cause }
            | Verdict::SnapshotUnsaved { cause }
            | Verdict::SnapshotRefused { cause } => format!("{text} ({cause})").into(),
            _ => text.into(),
        }
    }

    /// The status and the error message, without the cause.
    fn status_and_message(&self) -> (StatusCode, &'static str) {
        use StatusCode as S;
        match self {
            Verdict::MethodNotAllowed { .. } => (S::METHOD_NOT_ALLOWED, "Method Not Allowed"),
            Verdict::IncompatibleVersion => (S::PRECONDITION_FAILED, "incompatible version"),
            Verdict::ClusterIdMismatch => (S::PRECONDITION_FAILED, "cluster ID mismatch"),
            Verdict::InvalidPath => (S::NOT_FOUND, "invalid path"),
            Verdict::InvalidFrom => (S::NOT_FOUND, "invalid from"),
            Verdict::RemovedMember => (S::GONE, "removed member"),
            Verdict::SenderNotFound(_) => (S::NOT_FOUND, "error sender not found"),
            Verdict::ToFieldMismatch => (S::PRECONDITION_FAILED, "to field mismatch"),
            Verdict::MessageUnreadable => (S::BAD_REQUEST, "error reading raft message"),
            Verdict::MessageMalformed => (S::BAD_REQUEST, "error unmarshalling raft message"),
            Verdict::MessageRefused => (S::INTERNAL_SERVER_ERROR, "error processing raft message"),
            Verdict::SnapshotMalformed { .. } => (S::BAD_REQUEST, "failed to decode raft message"),
            Verdict::SnapshotWrongType => (S::BAD_REQUEST, "wrong raft message type"),
            Verdict::SnapshotUnsaved { .. } => {
                (S::INTERNAL_SERVER_ERROR, "failed to save KV snapshot")
            }
            Verdict::SnapshotRefused { .. } => {
                (S::INTERNAL_SERVER_ERROR, "failed to process raft message")
            }
        }
    }

    /// The response body: the error message followed by a newline. Send it with a `Content-Length` header.
    pub fn body(&self) -> String {
        let mut body = self.text().into_owned();
        body.push('\n');
        body
    }

    /// The response headers, except for `Content-Length`. Only the stream endpoint announces the server version, and a
    /// 405 response includes no IDs.
    pub fn headers(&self, local: &Identity, endpoint: Endpoint) -> HeaderMap {
        let mut headers = match self {
            Verdict::MethodNotAllowed { allow } => {
                HeaderMap::from_iter([(ALLOW, HeaderValue::from_static(allow))])
            }
            _ => local.cluster_headers(),
        };
        if endpoint == Endpoint::Stream && !matches!(self, Verdict::MethodNotAllowed { .. }) {
            headers.insert(SERVER_VERSION_HEADER, header_value(local.server_version));
        }
        let plain = HeaderValue::from_static("text/plain; charset=utf-8");
        headers.insert(CONTENT_TYPE, plain);
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers
    }

    /// Whether an etcd member closes the connection after sending this response. Senders must be prepared for that, but
    /// receivers are not required to do the same.
    pub fn aborts(&self) -> bool {
        *self == Verdict::MessageRefused
    }
}
