//! The built-in resolver, which consults `/etc/hosts` and DNS in the order that `/etc/nsswitch.conf` specifies.
//!
//! Invariant: it returns the same results and sends the same queries as Go's resolver without cgo, which etcd's releases
//! use. `cargo xtask interop dns` compares the two. The files are read for each lookup, because they may change.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    panic, thread,
};

use tokio::{runtime::Builder, task::spawn_blocking};

use super::{
    address_order, hosts,
    nsswitch::{self, Source},
};
use crate::{
    dns::{Dns, is_domain_name, no_such_host},
    system_files::parse_address,
};

/// Resolves a host name or IP address with the built-in resolver. The preferred address comes first. Blocks.
pub fn addresses(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Some(address) = parse_address(host, port) {
        return Ok(vec![address]);
    }
    let mut last_error = no_such_host();
    for source in nsswitch::sources() {
        let mut addresses = match source {
            // An I/O error must not let DNS override an entry in the file.
            Source::Files => hosts::addresses(host, port)?,
            Source::Dns => lookup_in_dns(host, port).unwrap_or_else(|error| {
                last_error = error;
                Vec::new()
            }),
        };
        if !addresses.is_empty() {
            address_order::sort(&mut addresses);
            return Ok(addresses);
        }
    }
    Err(io::Error::new(
        last_error.kind(),
        format!("lookup {host}: {last_error}"),
    ))
}

fn lookup_in_dns(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    let resolve = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let ips = runtime.block_on(Dns::system().addresses(host))?;
        Ok(ips.into_iter().map(|ip| (ip, port).into()).collect())
    };
    // Use a separate thread, because the caller may already be inside a tokio runtime, and runtimes cannot be nested.
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("dns".into());
        let join_result = thread.spawn_scoped(scope, resolve)?.join();
        join_result.unwrap_or_else(|cause| panic::resume_unwind(cause))
    })
}

/// Returns the valid names from the first source that knows `address`. Unlike a forward lookup, it does not continue
/// with the hosts file if the name servers fail.
pub(super) async fn names(address: IpAddr) -> io::Result<Vec<String>> {
    for source in spawn_blocking(nsswitch::sources).await? {
        let mut names = match source {
            Source::Files => hosts::names(address).await?,
            Source::Dns => spawn_blocking(Dns::system).await?.names(address).await?,
        };
        if !names.is_empty() {
            names.retain(|name| is_domain_name(name));
            return Ok(names);
        }
    }
    Ok(Vec::new())
}
