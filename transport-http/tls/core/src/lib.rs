//! etcd-compatible TLS for peer and client connections.
//!
//! [`TlsSettings`] specifies the files, and [`Tls`] holds their loaded contents. [`TlsConnector`] and [`TlsAcceptor`]
//! add TLS to TCP or to any other [`Connector`](transport_http_net::Connector) and
//! [`Acceptor`](transport_http_net::Acceptor). A listener that is not part of a transport can call [`Tls::accept`]
//! directly.
//!
//! These items are re-exported in `transport_http::tls`, so applications do not need to depend on this crate. The `tls`
//! feature of `transport-http` enables all of the following features, and `tls-light` enables none:
//!
//! - `rare-keys`: RSA keys shorter than 2048 or longer than 8192 bits, and RSA private keys with unusual primes.
//! - `reverse-dns`: reverse DNS lookups of a client's address, which are needed to check a certificate that has only
//!   wildcard names.
//! - `self-signed`: `TlsSettings::with_self_signed`.
//!
//! etcd: client/pkg/transport/listener.go, listener_tls.go.

#![forbid(unsafe_code)]

mod alert;
mod algorithms;
mod authorities;
#[cfg(feature = "self-signed")]
mod auto;
mod certificate;
mod chain;
mod connection;
mod constraints;
mod crl;
mod ecdsa_key;
mod elements;
mod end_entity;
mod error;
mod fields;
mod files;
#[doc(hidden)]
pub mod internal;
mod key_exchange;
mod open_connections;
mod origin;
mod pem;
mod policies;
mod private_key;
#[cfg(feature = "rare-keys")]
mod rare_rsa;
mod read;
mod rejection;
mod reload;
mod revocation;
mod sessions;
mod settings;
mod signature_id;
#[cfg(feature = "rare-keys")]
mod signing;
mod syntax;
mod validity;
mod verify;

pub use self::validity::ValidityPeriod;
pub use self::{
    connection::{SecureConnection, TlsAcceptor, TlsConnector},
    error::TlsError,
    reload::Tls,
    settings::{TlsSettings, TlsVersion},
};
