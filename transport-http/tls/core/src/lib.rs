//! TLS by etcd's rules, for connections between members and for clients.
//!
//! [`TlsSettings`] name the files, and [`Tls`] holds their contents. [`TlsConnector`] and [`TlsAcceptor`] add TLS to
//! the connections of TCP or of any other [`Connector`](transport_http_net::Connector) and
//! [`Acceptor`](transport_http_net::Acceptor). A port that does not belong to a transport calls [`Tls::accept`].
//!
//! Users of the transport find these items in `transport_http::tls`, and do not need this crate. Its feature `tls-light`
//! turns on none of the features here, and `tls` turns on all:
//!
//! - `rare-keys`: ECDSA on P-521 or with SHA-512, RSA of less than 2048 or more than 8192 bits, and an own RSA key with
//!   more than 4096 bits or more than two primes.
//! - `reverse-dns`: asks DNS for the names of a client's address. A certificate with only wildcard names needs that.
//! - `self-signed`: `TlsSettings::with_self_signed`.
//!
//! etcd: client/pkg/transport/listener.go, listener_tls.go.

#![forbid(unsafe_code)]

mod alert;
#[cfg_attr(not(feature = "rare-keys"), path = "ring_only.rs")]
mod algorithms;
mod authorities;
#[cfg(feature = "self-signed")]
mod auto;
mod certificate;
mod chain;
mod connection;
mod constraints;
mod crl;
mod elements;
mod end_entity;
mod error;
mod fields;
mod files;
#[doc(hidden)]
pub mod internal;
mod lifetime;
mod origin;
mod pem;
mod policies;
mod private_key;
mod read;
mod refusal;
mod reload;
// For the server only: its result is a type of a dependency.
#[cfg(feature = "reverse-dns")]
#[doc(hidden)]
pub mod resolv_conf;
mod revocation;
mod settings;
mod signature_id;
#[cfg(feature = "rare-keys")]
mod signing;
mod syntax;
mod verify;

// For the server and its tools only.
#[doc(hidden)]
pub use self::lifetime::Lifetime;
pub use self::{
    connection::{SecureConnection, TlsAcceptor, TlsConnector},
    error::TlsError,
    reload::Tls,
    settings::{TlsSettings, TlsVersion},
};
