//! Connections between members: sockets, URLs, and HTTP requests to peers.
//!
//! The transport opens and accepts connections through [`Connector`] and [`Acceptor`]. [`TcpConnector`] and tokio's
//! `TcpListener` are plain TCP, [`UnixSocket`] is for peers on the same machine, and [`crate::tls`] adds TLS to any of
//! them. With the feature `test-util`, `memory` connects the transports of one process for tests.

pub mod client;
pub(crate) mod connection_limit;
pub(crate) mod dialer;
pub(crate) mod http_connection;
#[cfg(feature = "test-util")]
pub mod memory;
pub(crate) mod url_picker;
pub(crate) mod write_deadline;

// This crate only enables the features of `transport-http-tls-core` that the `tls` feature promises.
#[cfg(feature = "tls")]
use transport_http_tls as _;

#[cfg(test)]
mod tests;

#[cfg(unix)]
pub use transport_http_net::UnixSocket;
pub use transport_http_net::{
    Accepted, Acceptor, BoxFuture, BoxIo, Connector, Dialled, Io, PeerUrl, TcpConnector,
};
