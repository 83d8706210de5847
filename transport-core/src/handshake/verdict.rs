//! The answers to refused requests. They are the same as etcd's, because Go members compare the bodies.
//!
//! etcd: rafthttp/http.go.

use std::borrow::Cow;

use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{ALLOW, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS},
};

use super::{Identity, Introduction, SERVER_VERSION_HEADER, headers::value};

/// The three kinds of request under `/raft`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
    /// GET `/raft/stream/…`.
    Stream,
    /// POST `/raft`.
    Raft,
    /// POST `/raft/snapshot`.
    Snapshot,
}

/// Why a request is refused. A `cause` is text for the body of the answer.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(alias = "Rejection")]
pub enum Verdict {
    /// Any endpoint: the method is not `allow`.
    MethodNotAllowed {
        /// The only method of the endpoint.
        allow: &'static str,
    },
    /// Any endpoint: the versions do not overlap, or one is unreadable.
    IncompatibleVersion,
    /// Any endpoint: the sender belongs to another cluster.
    ClusterIdMismatch,
    /// Stream: the path is not one of the two stream paths.
    InvalidPath,
    /// Stream: the path does not end in a member id.
    InvalidFrom,
    /// Stream: the sender was removed from the cluster. A Go member then stops.
    RemovedMember,
    /// Stream: the sender is not a peer. With an introduction it can be added as a remote.
    SenderNotFound(Option<Introduction>),
    /// Stream: the request is for another member.
    ToFieldMismatch,
    /// Message: the body could not be read.
    MessageUnreadable,
    /// Message: the body is not a message.
    MessageMalformed,
    /// Message: raft refused it. See [`Verdict::aborts`].
    MessageRefused,
    /// Snapshot: the message before the database is too long, incomplete or malformed.
    SnapshotMalformed {
        /// Text of the [`FrameError`](crate::frame::FrameError).
        cause: String,
    },
    /// Snapshot: the message has another type.
    SnapshotWrongType,
    /// Snapshot: the database could not be stored, or was incomplete.
    SnapshotUnsaved {
        /// The error.
        cause: String,
    },
    /// Snapshot: raft refused the message.
    SnapshotRefused {
        /// Raft's error.
        cause: String,
    },
}

impl Verdict {
    /// The status of the answer. It is never 403, because a Go member takes that for its own removal and stops.
    pub fn status(&self) -> StatusCode {
        self.answer().0
    }

    /// The text of the answer.
    pub fn text(&self) -> Cow<'static, str> {
        let (_, text) = self.answer();
        match self {
            Verdict::SnapshotMalformed { cause }
            | Verdict::SnapshotUnsaved { cause }
            | Verdict::SnapshotRefused { cause } => format!("{text} ({cause})").into(),
            _ => text.into(),
        }
    }

    /// Status and text, without the cause.
    fn answer(&self) -> (StatusCode, &'static str) {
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

    /// The body of the answer: the text and a line feed. Send it with a length.
    pub fn body(&self) -> String {
        let mut body = self.text().into_owned();
        body.push('\n');
        body
    }

    /// The headers of the answer, except those for its length. Only the stream endpoint announces the version, and an
    /// answer to a wrong method contains no ids.
    pub fn headers(&self, local: &Identity, endpoint: Endpoint) -> HeaderMap {
        let mut headers = match self {
            Verdict::MethodNotAllowed { allow } => {
                HeaderMap::from_iter([(ALLOW, HeaderValue::from_static(allow))])
            }
            _ => local.cluster_headers(),
        };
        if endpoint == Endpoint::Stream && !matches!(self, Verdict::MethodNotAllowed { .. }) {
            headers.insert(SERVER_VERSION_HEADER, value(local.server_version));
        }
        let plain = HeaderValue::from_static("text/plain; charset=utf-8");
        headers.insert(CONTENT_TYPE, plain);
        headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
        headers
    }

    /// Whether a Go member closes the connection after this answer. Senders must expect that; receivers need not do the
    /// same.
    pub fn aborts(&self) -> bool {
        *self == Verdict::MessageRefused
    }
}
