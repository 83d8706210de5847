//! Host name lookup for everything that dials or binds a socket.
//!
//! Lookups normally go through the C library. Static builds use musl, which fails to resolve some names that etcd
//! resolves: it skips the search list for names with at least `ndots` dots, and it accepts "no such host" from
//! whichever server responds first. Builds with musl and the `dns` feature therefore use this crate's DNS client, and
//! use musl only as a fallback.

#[cfg(feature = "dns")]
mod builtin;

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
};

/// Resolves a host name to socket addresses. This call blocks.
pub(crate) fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let system = || (host, port).to_socket_addrs().map(Iterator::collect);
    #[cfg(feature = "dns")]
    if cfg!(target_env = "musl") && builtin::is_name(host) {
        return builtin::lookup(host, port, system);
    }
    system()
}

/// Resolves a `host:port` string to socket addresses. This call blocks.
pub fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    let parts = address.rsplit_once(':');
    match parts.map(|(host, port)| (host, port.parse())) {
        Some((host, Ok(port))) if !host.starts_with('[') => lookup_host(host, port),
        // Leave IPv6 addresses to the standard library, which also produces the error for invalid input.
        _ => address.to_socket_addrs().map(Iterator::collect),
    }
}
