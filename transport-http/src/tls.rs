//! TLS for connections between members, and for clients.
//!
//! [`TlsSettings`] name the files, and [`Tls`] holds their contents. [`TlsConnector`] and [`TlsAcceptor`] add TLS to
//! the connections of TCP or of any other [`Connector`](crate::net::Connector) and [`Acceptor`](crate::net::Acceptor).
//! A port that does not belong to a transport calls [`Tls::accept`].
//!
//! etcd: client/pkg/transport/listener.go, listener_tls.go.

mod algorithms;
mod authorities;
mod auto;
mod certificate;
mod connection;
mod elements;
mod end_entity;
mod error;
mod fields;
mod files;
mod origin;
mod policies;
mod refusal;
mod reload;
mod settings;
mod signing;
mod syntax;
mod verify;

pub use self::{
    connection::{SecureConnection, TlsAcceptor, TlsConnector},
    error::TlsError,
    reload::Tls,
    settings::{TlsSettings, TlsVersion},
};
