//! Opens and accepts the byte streams of `transport-http`. It knows neither HTTP nor TLS.
//!
//! A [`Connector`] opens a connection to a [`PeerUrl`], and an [`Acceptor`] accepts one. [`TcpConnector`] and tokio's
//! `TcpListener` are plain TCP, and [`UnixSocket`] is for the same machine. `transport-http-tls` adds TLS to any of
//! them. [`HandshakeFailures`] counts and logs the connections that fail before their first request.
//!
//! Users of the transport find these items in `transport_http::net`, and do not need this crate.

#![forbid(unsafe_code)]

mod connector;
#[cfg(feature = "dns")]
mod dns;
mod error;
mod handshakes;
mod introduction;
mod log_gate;
mod lookup;
mod race;
mod resolver;
mod tcp;
#[cfg(unix)]
mod unix;
mod url;

pub use connector::{Accepted, Acceptor, BoxFuture, BoxIo, Connector, Dialled, Io};
pub use error::{HandshakeCause, HandshakeError, UrlError};
pub use handshakes::HandshakeFailures;
pub use tcp::TcpConnector;
#[cfg(unix)]
pub use unix::UnixSocket;
pub use url::PeerUrl;

/// What `transport-http` and `transport-http-tls` share. It may change in any version.
#[doc(hidden)]
pub mod internal {
    #[cfg(feature = "dns")]
    pub use crate::dns::{Dns, system_settings};
    pub use crate::{
        handshakes::{FAILURES, METRICS, Side},
        introduction::Introduction,
        log_gate::LogGate,
        lookup::lookup,
        race::race,
        resolver::Resolver,
    };
}
