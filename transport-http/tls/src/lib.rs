//! TLS by etcd's rules, for connections between members and for clients.
//!
//! This is [`transport_http_tls_core`] with all its features, so it accepts every certificate that etcd accepts. Users of
//! the transport find these items in `transport_http::tls`, and do not need this crate.

#![forbid(unsafe_code)]

#[doc(hidden)]
pub use transport_http_tls_core::resolv_conf;
#[doc(inline)]
pub use transport_http_tls_core::{
    SecureConnection, Tls, TlsAcceptor, TlsConnector, TlsError, TlsSettings, TlsVersion,
};
