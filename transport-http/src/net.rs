//! Connections between members: sockets, URLs, and HTTP requests to peers.
//!
//! The transport opens and accepts connections through [`Connector`] and [`Acceptor`]. [`TcpConnector`] and tokio's
//! `TcpListener` are plain TCP, [`UnixSocket`] is for peers on the same machine, and [`crate::tls`] adds TLS to any of
//! them. With the feature `test-util`, `memory` connects the transports of one process for tests.

pub mod client;
pub(crate) mod connection_limit;
pub(crate) mod connector;
pub(crate) mod dialer;
pub(crate) mod http_connection;
#[cfg(feature = "test-util")]
pub mod memory;
pub(crate) mod race;
// For the server only: its result is a type of a dependency.
#[cfg(feature = "tls")]
#[doc(hidden)]
pub mod resolv_conf;
pub(crate) mod resolver;
pub(crate) mod tcp;
#[cfg(unix)]
pub(crate) mod unix;
pub(crate) mod url;
pub(crate) mod url_picker;
pub(crate) mod write_deadline;

#[cfg(test)]
mod tests;

pub use connector::{Accepted, Acceptor, BoxFuture, BoxIo, Connector, Dialled, Io};
pub use tcp::TcpConnector;
#[cfg(unix)]
pub use unix::UnixSocket;
pub use url::PeerUrl;
