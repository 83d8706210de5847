//! Host name lookup for everything that dials or binds a socket.
//!
//! The C library normally does this. musl, which static builds use, resolves fewer names than etcd: it skips the search
//! list for names with `ndots` dots, and it accepts "no such host" from whichever server responds first. With musl and
//! the feature `dns`, the lookup therefore uses this crate's DNS client, and musl only as a fallback.

#[cfg(feature = "dns")]
mod builtin;

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs},
};

/// The addresses of a host. Blocks.
pub(crate) fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let system = || (host, port).to_socket_addrs().map(Iterator::collect);
    #[cfg(feature = "dns")]
    if cfg!(target_env = "musl") && builtin::is_name(host) {
        return builtin::lookup(host, port, system);
    }
    system()
}

/// The addresses of `host:port`. Blocks.
pub fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    let parts = address.rsplit_once(':');
    match parts.map(|(host, port)| (host, port.parse())) {
        Some((host, Ok(port))) if !host.starts_with('[') => lookup_host(host, port),
        // An IPv6 address, or invalid input for which the standard library provides the error.
        _ => address.to_socket_addrs().map(Iterator::collect),
    }
}
