//! Why a proxy does not start.

use node_host::listen::ListenError;
use transport_http::{UrlError, tls::TlsError};

/// Why a proxy does not start.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// An address cannot be used.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// An endpoint is no valid URL.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The certificate files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Another flag is invalid.
    #[error("{0}")]
    Flag(String),
    /// The process lacks what it needs to run.
    #[error("cannot start: {0}")]
    Start(String),
}
