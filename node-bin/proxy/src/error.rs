//! Proxy startup errors.

use node_host::listen::ListenError;
use transport_http::{UrlError, tls::TlsError};

/// An error that prevents a proxy from starting.
#[derive(Debug, thiserror::Error)]
pub enum ProxyError {
    /// The proxy cannot listen on an address.
    #[error(transparent)]
    Listen(#[from] ListenError),
    /// An endpoint is not a valid URL.
    #[error(transparent)]
    Url(#[from] UrlError),
    /// The certificate files are invalid.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// Another flag is invalid.
    #[error("{0}")]
    Flag(String),
    /// The process could not be initialized.
    #[error("cannot start: {0}")]
    Start(String),
}
