//! URL and handshake errors.

use go_fmt::quoted;

/// An invalid peer URL.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UrlError {
    /// The list of URLs is empty.
    #[error("at least one URL is required")]
    None,
    /// The scheme is not `http`, `https`, `unix` or `unixs`.
    #[error("invalid URL {}: the scheme must be http, https, unix or unixs", quoted(.0))]
    Scheme(String),
    /// The address is not of the form `host:port`.
    #[error("invalid URL {}: expected a host and port, as in http://10.0.0.1:2380", quoted(.0))]
    HostPort(String),
    /// A path or query follows the port. etcd rejects such peer URLs too.
    #[error("invalid URL {}: a path or query is not allowed", quoted(.0))]
    Path(String),
}

/// Why a connection failed before its first request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum HandshakeCause {
    /// The handshake took too long.
    Timeout,
    /// The other side closed the connection.
    Closed,
    /// The port reached its connection limit before this connection sent a request.
    Evicted,
    /// One side speaks TLS and the other does not.
    SchemeMismatch,
    /// The other side presented no certificate.
    NoCertificate,
    /// The other side's certificate is not signed by a trusted CA.
    UnknownAuthority,
    /// The other side's certificate is expired or not valid yet.
    Expired,
    /// The other side's certificate was revoked.
    Revoked,
    /// The other side's certificate is for another name or address.
    Name,
    /// The other side's certificate cannot be used for another reason.
    BadCertificate,
    /// The two sides have no TLS version or cipher suite in common.
    Incompatible,
    /// The other side rejected the handshake.
    Refused,
    /// Any other TLS protocol violation.
    Protocol,
}

impl HandshakeCause {
    /// All causes, in declaration order.
    pub const ALL: [HandshakeCause; 13] = [
        HandshakeCause::Timeout,
        HandshakeCause::Closed,
        HandshakeCause::Evicted,
        HandshakeCause::SchemeMismatch,
        HandshakeCause::NoCertificate,
        HandshakeCause::UnknownAuthority,
        HandshakeCause::Expired,
        HandshakeCause::Revoked,
        HandshakeCause::Name,
        HandshakeCause::BadCertificate,
        HandshakeCause::Incompatible,
        HandshakeCause::Refused,
        HandshakeCause::Protocol,
    ];

    /// The cause's name in metrics and logs.
    pub fn as_str(self) -> &'static str {
        match self {
            HandshakeCause::Timeout => "timeout",
            HandshakeCause::Closed => "closed",
            HandshakeCause::Evicted => "evicted",
            HandshakeCause::SchemeMismatch => "scheme_mismatch",
            HandshakeCause::NoCertificate => "no_certificate",
            HandshakeCause::UnknownAuthority => "unknown_authority",
            HandshakeCause::Expired => "expired",
            HandshakeCause::Revoked => "revoked",
            HandshakeCause::Name => "name",
            HandshakeCause::BadCertificate => "bad_certificate",
            HandshakeCause::Incompatible => "incompatible",
            HandshakeCause::Refused => "refused",
            HandshakeCause::Protocol => "protocol",
        }
    }
}

/// Why a connection failed before its first request, with a message for the log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct HandshakeError {
    /// The cause, which is used as the metric label.
    pub cause: HandshakeCause,
    /// The text for logs.
    pub message: String,
}

impl HandshakeError {
    /// Creates an error with the given cause and message.
    pub fn new(cause: HandshakeCause, message: impl Into<String>) -> Self {
        HandshakeError {
            cause,
            message: message.into(),
        }
    }
}
