//! etcd-compatible TLS for peer and client connections.
//!
//! This crate is [`transport_http_tls_core`] with all features enabled, including support for uncommon key types. Its
//! items are re-exported in `transport_http::tls`, so applications do not need to depend on it.

#![forbid(unsafe_code)]

#[doc(inline)]
pub use transport_http_tls_core::{
    SecureConnection, Tls, TlsAcceptor, TlsConnector, TlsError, TlsSettings, TlsVersion,
};
