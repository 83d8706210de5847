//! The errors of the public API.

use std::{io, time::Duration};

use go_fmt::duration;
use transport_core::{MemberId, http1::HttpError};
use transport_http_net::UrlError;

/// An error returned when starting a transport.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The transport was started outside a tokio runtime, which its tasks need.
    #[error("start the transport inside a tokio runtime: {0}")]
    NoRuntime(#[from] tokio::runtime::TryCurrentError),
    /// The local member ID is 0, which means "no member" in Raft.
    #[error("the local member ID must not be 0")]
    NoMemberId,
    /// The named setting is zero.
    #[error("{0} must be greater than zero")]
    Zero(&'static str),
    /// A [custom header](crate::TransportConfig::set_request_header) has a name that the protocol uses.
    #[error("the request header {0} is reserved for the transport; choose another name")]
    ReservedHeader(String),
}

/// A fatal error. The application must stop the member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CriticalError {
    /// A peer responded that this member has been removed from the cluster.
    #[error("the member has been permanently removed from the cluster (reported by {by})")]
    Removed {
        /// The peer that reported the removal.
        by: MemberId,
    },
}

/// An error from a request to another member.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The URL cannot be used.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// No connection could be opened.
    #[error("cannot connect to {url}: {source}")]
    Connect {
        /// The member's URL.
        url: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// A step of the request took too long.
    #[error("{url}: no {what} within {}", duration::format(*.after))]
    Deadline {
        /// The member's URL.
        url: String,
        /// The step that did not finish.
        what: &'static str,
        /// The timeout that expired.
        after: Duration,
    },
    /// Any other hyper error, such as an unsolicited response.
    #[error("{url}: {source}")]
    Http {
        /// The member's URL.
        url: String,
        /// hyper's error.
        source: hyper::Error,
    },
    /// The connection broke.
    #[error("{url}: {source}")]
    Broken {
        /// The member's URL.
        url: String,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The response was not valid HTTP.
    #[error("{url}: {source}")]
    Protocol {
        /// The member's URL.
        url: String,
        /// The protocol violation.
        source: HttpError,
    },
    /// The response body exceeds the caller's size limit.
    #[error("{url}: the response exceeds {limit} bytes")]
    TooLong {
        /// The member's URL.
        url: String,
        /// The caller's limit, in bytes.
        limit: usize,
    },
    /// The request could not be built.
    #[error("cannot build the request to {url}: {source}")]
    Request {
        /// The member's URL.
        url: String,
        /// The part that is not valid HTTP.
        source: http::Error,
    },
}

/// The cause of a [`ClientError::Broken`] on a new TLS connection. A server verifies the client certificate only after
/// the client has finished its handshake, and may reject it without sending an alert.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}; the connection was closed right after the TLS handshake. Unless the peer is stopping or still waiting to \
     join, it has probably rejected this member's certificate, which must allow client authentication and list the \
     address that this member connects from; check the peer's log for the reason"
)]
pub(crate) struct ClosedAfterHandshake(pub(crate) io::Error);
