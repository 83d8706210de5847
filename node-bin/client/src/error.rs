//! Why a call has failed.

use std::fmt::Display;

use tonic::Code;
use transport_http_net::UrlError;
use transport_http_tls_core::TlsError;

/// The result of a call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The error of a member that has no leader, for a call that asks for one.
pub(crate) const NO_LEADER: &str = "etcdserver: no leader";

/// The error for a revision that a member no longer has.
pub(crate) const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";

/// Why a call has failed. The texts are those of etcd's client where scripts look for them.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An endpoint is no valid URL, or there is none.
    #[error(transparent)]
    Endpoint(#[from] UrlError),
    /// The certificate files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The request did not reach a member.
    #[error("cannot connect to {endpoint}: {reason}")]
    Connect {
        /// The member.
        endpoint: String,
        /// The cause.
        reason: String,
    },
    /// The cluster refuses the user's name or password.
    #[error("{0}")]
    Login(String),
    /// The call has ended with this gRPC status.
    #[error("{message}")]
    Status {
        /// Its code.
        code: Code,
        /// Its text, such as `etcdserver: permission denied`.
        message: String,
    },
    /// The call has broken off. A write may have been applied.
    #[error("the connection to the member was closed: {0}")]
    Broken(String),
    /// The time for the call is over. A write may have been applied. The source is the error of the last attempt, such
    /// as a refused certificate. The text ends with it.
    #[error("context deadline exceeded{}", .0.as_ref().map(|last| format!(": {last}")).unwrap_or_default())]
    Timeout(#[source] Option<Box<Error>>),
    /// The lease of a lock or a candidate has ended, or its key is gone.
    #[error("session expired")]
    Expired,
    /// A watch has resumed at another cluster, or at one whose revision went back. Begin again with a new list.
    #[error("the watch cannot go on: {0}")]
    Diverged(String),
}

impl Error {
    /// The error of the last attempt after a [`Timeout`](Error::Timeout), or else this one.
    pub fn cause(&self) -> &Error {
        match self {
            Error::Timeout(Some(last)) => last,
            _ => self,
        }
    }

    /// Whether the last member that was asked has no leader.
    pub fn is_leaderless(&self) -> bool {
        self.cause().says(NO_LEADER)
    }

    /// Whether a read or a watch needs a revision that the cluster no longer has. Begin again with a new list.
    pub fn is_compacted(&self) -> bool {
        self.says(COMPACTED)
    }

    /// Whether a later attempt may succeed, because the trouble is with a member or the network.
    pub fn is_transient(&self) -> bool {
        match self {
            Error::Connect { .. } | Error::Broken(_) | Error::Timeout(_) => true,
            Error::Status { code, .. } => *code == Code::Unavailable,
            _ => false,
        }
    }

    pub(crate) fn says(&self, text: &str) -> bool {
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
