//! Opens and accepts the byte streams that `transport-http` runs on. This crate is independent of HTTP and TLS.
//!
//! A [`Connector`] opens a connection to a [`PeerUrl`], and an [`Acceptor`] accepts one. [`TcpConnector`] and tokio's
//! `TcpListener` provide plain TCP, and [`UnixSocket`] serves peers on the same machine. `transport-http-tls` adds TLS
//! to any of them. [`HandshakeFailures`] counts and logs connections that fail before their first request.
//!
//! These items are re-exported in `transport_http::net`, so applications do not need to depend on this crate.

#![forbid(unsafe_code)]

mod connector;
#[cfg(feature = "dns")]
mod dns;
mod error;
mod handshakes;
mod log_limiter;
mod lookup;
mod pin;
mod presented_identity;
mod race;
mod resolver;
mod system_files;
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

/// Internals shared with `transport-http`, `transport-http-tls` and the fuzz targets. They may change in any version.
#[doc(hidden)]
pub mod internal {
    #[cfg(feature = "dns")]
    pub use crate::{
        dns::{
            Dns,
            fuzzing::{parse_resolv_conf, parse_response},
        },
        lookup::{
            builtin::addresses as builtin_lookup,
            fuzzing::{hosts_addresses, hosts_names, nsswitch_source_count},
        },
    };
    pub use crate::{
        handshakes::{FAILURES, METRICS, Side},
        log_limiter::LogGate,
        lookup::{lookup, reverse_lookup},
        pin::{AddressPin, ReachedAddresses},
        presented_identity::Introduction,
        race::race,
        resolver::Resolver,
    };
}
