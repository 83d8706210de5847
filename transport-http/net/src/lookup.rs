//! Forward and reverse host name lookups, for everything that dials, binds or checks a connection.
//!
//! Forward lookups normally go through the C library, which supports NSS modules. Static builds use musl, whose results
//! differ from etcd's: it skips the search list for names with at least `ndots` dots, and it queries all name servers at
//! once and accepts the first response. Builds with musl and the `dns` feature therefore use only the built-in resolver.

#[cfg(feature = "dns")]
mod address_order;
#[cfg(feature = "dns")]
pub(crate) mod builtin;
#[cfg(feature = "dns")]
pub(crate) mod fuzzing;
mod hosts;
#[cfg(feature = "dns")]
mod nsswitch;

use std::{
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs},
};

/// Resolves a host name to socket addresses. This call blocks.
pub(crate) fn lookup_host(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    #[cfg(feature = "dns")]
    if cfg!(target_env = "musl") {
        return builtin::addresses(host, port);
    }
    (host, port).to_socket_addrs().map(Iterator::collect)
}

/// Resolves a `host:port` string to socket addresses. This call blocks.
pub fn lookup(address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let (host, port) = split_address(address)?;
    lookup_host(host, port)
}

/// Splits a `host:port` string, and removes the brackets around an IPv6 address.
pub(crate) fn split_address(address: &str) -> io::Result<(&str, u16)> {
    let invalid = |reason| io::Error::new(io::ErrorKind::InvalidInput, reason);
    let (host, port) = address
        .rsplit_once(':')
        .ok_or_else(|| invalid("invalid socket address"))?;
    let port = port.parse().map_err(|_| invalid("invalid port value"))?;
    let bracketed = host.strip_circumfix('[', ']');
    Ok((bracketed.unwrap_or(host), port))
}

/// Returns the names of an address, if it has any. Without the `dns` feature, only `/etc/hosts` is consulted.
pub async fn reverse_lookup(address: IpAddr) -> io::Result<Vec<String>> {
    #[cfg(feature = "dns")]
    return builtin::names(address).await;
    #[cfg(not(feature = "dns"))]
    hosts::names(address).await
}
