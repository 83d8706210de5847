//! The client's error type.

use std::fmt::Display;

use tonic::Code;
use transport_http_net::UrlError;
use transport_http_tls_core::TlsError;

/// The result of a client operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error that a member without a leader returns for a request that requires one.
pub(crate) const NO_LEADER: &str = "etcdserver: no leader";

/// The error for a revision that has been compacted.
pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// An error from a client operation. Messages that scripts are known to match on are the same as in etcd's Go client.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An endpoint is not a valid URL, or no endpoint was given.
    #[error(transparent)]
    Endpoint(#[from] UrlError),
    /// The certificate files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The request did not reach a member.
    #[error("cannot connect to {endpoint}: {reason}")]
    Connect {
        /// The endpoint that could not be reached.
        endpoint: String,
        /// The cause.
        reason: String,
    },
    /// The cluster rejected the user name or password.
    #[error("{0}")]
    Login(String),
    /// The RPC failed with a gRPC status.
    #[error("{message}")]
    Status {
        /// The status code.
        code: Code,
        /// The status message, such as `etcdserver: permission denied`.
        message: String,
    },
    /// The RPC was interrupted before it completed. A write may or may not have been applied.
    #[error("the connection to the member was closed: {0}")]
    Broken(String),
    /// The request timed out. A write may or may not have been applied. The error's source is the failure of the last
    /// attempt, such as a rejected certificate. That failure is also appended to the error message.
    #[error("context deadline exceeded{}", .0.as_ref().map(|last| format!(": {last}")).unwrap_or_default())]
    Timeout(#[source] Option<Box<Error>>),
    /// The lease of a lock or an election candidate has ended, or its key has been deleted.
    #[error("session expired")]
    Expired,
    /// A watch resumed on a different cluster, or on one whose revision has gone backwards. List the keys again and
    /// start a new watch.
    #[error("the watch cannot go on: {0}")]
    Diverged(String),
}

impl Error {
    /// Returns the last attempt's error for a [`Timeout`](Error::Timeout) that has one, and `self` otherwise.
    pub fn cause(&self) -> &Error {
        match self {
            Error::Timeout(Some(last)) => last,
            _ => self,
        }
    }

    /// Whether the last member that was tried had no leader.
    pub fn is_leaderless(&self) -> bool {
        self.cause().has_message(NO_LEADER)
    }

    /// Whether a read or watch needs a revision that has been compacted. To recover, list the keys again.
    pub fn is_compacted(&self) -> bool {
        self.has_message(COMPACTED)
    }

    /// Whether the error was caused by a member or the network, so that a later attempt may succeed.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Connect { .. } | Error::Broken(_) | Error::Timeout(_) => true,
            Error::Status { code, .. } => *code == Code::Unavailable,
            _ => false,
        }
    }

    pub(crate) fn has_message(&self, text: &str) -> bool {
        matches!(self, Error::Status { message, .. } if message == text)
    }

    pub(crate) fn status(code: Code, message: impl Into<String>) -> Error {
        let message = message.into();
        Error::Status { code, message }
    }

    pub(crate) fn malformed(error: impl Display) -> Error {
        Error::status(Code::Internal, format!("grpc: malformed response: {error}"))
    }
}
