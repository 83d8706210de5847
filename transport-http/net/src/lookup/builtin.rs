//! Looks up a host in `/etc/hosts` and DNS, using the C library only as a fallback.

use std::{
    fs, io,
    net::{IpAddr, SocketAddr},
    panic,
    pin::pin,
    thread,
    time::Duration,
};

use tokio::{runtime::Builder, time::timeout};

use crate::dns::Dns;

/// How long to wait for the built-in DNS client before also asking the C library. musl queries all servers in parallel,
/// so it responds well within the dial timeout even if the first server is down.
const FALLBACK_DELAY: Duration = Duration::from_secs(1);

/// Whether `host` is a host name rather than an IP address in any notation.
pub(super) fn is_name(host: &str) -> bool {
    !host.contains(':') && host.contains(|c: char| !c.is_ascii_digit() && c != '.')
}

/// Looks in `/etc/hosts`, and then in DNS. Blocks.
pub(super) fn lookup(
    host: &str,
    port: u16,
    system: impl FnOnce() -> io::Result<Vec<SocketAddr>> + Send,
) -> io::Result<Vec<SocketAddr>> {
    let hosts = fs::read("/etc/hosts").unwrap_or_default();
    let listed = addresses_in(&String::from_utf8_lossy(&hosts), host);
    if !listed.is_empty() {
        return Ok(with_port(listed, port));
    }
    let resolve = || {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(in_dns(&Dns::system(), host, port, system))
    };
    // Use a separate thread, because the caller may already be inside a tokio runtime, and runtimes cannot be nested.
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("dns".into());
        let joined = thread.spawn_scoped(scope, resolve)?.join();
        joined.unwrap_or_else(|cause| panic::resume_unwind(cause))
    })
}

/// Invariant: succeeds if either `dns` or `system` finds the host.
async fn in_dns(
    dns: &Dns,
    host: &str,
    port: u16,
    system: impl FnOnce() -> io::Result<Vec<SocketAddr>>,
) -> io::Result<Vec<SocketAddr>> {
    let mut lookup = pin!(dns.addresses(host));
    let found = match timeout(FALLBACK_DELAY, &mut lookup).await {
        Ok(Ok(found)) => Ok(found),
        unsuccessful => match (system(), unsuccessful) {
            (Ok(found), _) => return Ok(found),
            (Err(_), Ok(failed)) => failed,
            (Err(_), Err(_elapsed)) => lookup.await,
        },
    };
    let explain =
        |error: io::Error| io::Error::new(error.kind(), format!("lookup {host}: {error}"));
    Ok(with_port(found.map_err(explain)?, port))
}

fn with_port(addresses: Vec<IpAddr>, port: u16) -> Vec<SocketAddr> {
    addresses.into_iter().map(|ip| (ip, port).into()).collect()
}

/// Returns all addresses that the hosts file contents in `hosts` list for `host`.
fn addresses_in(hosts: &str, host: &str) -> Vec<IpAddr> {
    let host = host.trim_end_matches('.');
    let address_of = |line: &str| {
        let mut words = line.split('#').next()?.split_whitespace();
        let address = words.next()?.parse().ok()?;
        let is_host = |name: &str| name.trim_end_matches('.').eq_ignore_ascii_case(host);
        words.any(is_host).then_some(address)
    };
    hosts.lines().filter_map(address_of).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dns::tests::{Server, network};

    #[test]
    fn the_hosts_file_ignores_case_comments_and_a_final_dot() {
        let hosts = "10.0.0.7 m7 M7.example. # m8\n#10.0.0.8 m8\n::7\tm7.example\nbad m8\n";
        let found = |host| format!("{:?}", addresses_in(hosts, host));
        assert_eq!(found("m7.EXAMPLE"), "[10.0.0.7, ::7]");
        assert_eq!(found("m7."), "[10.0.0.7]");
        assert_eq!(found("m8"), "[]");
    }

    #[test]
    fn addresses_are_not_looked_up() {
        assert!(["a", "0.etcd", "1-2"].into_iter().all(is_name));
        assert!(!["", "127.1", "::1", "fe80::1%lo"].into_iter().any(is_name));
    }

    #[tokio::test]
    async fn a_host_is_found_if_either_resolver_knows_it() {
        let knows = Server::Knows(&[("a.test", "10.0.0.1")]);
        let missing = Server::Knows(&[]);
        for (servers, in_system, expected) in [
            (&[knows][..], false, "[10.0.0.1:1]"),
            (&[Server::Silent, knows], false, "[10.0.0.1:1]"),
            (&[missing], true, "[10.0.0.2:1]"),
            (&[Server::Silent], true, "[10.0.0.2:1]"),
            (&[missing], false, "lookup a.test: no such host"),
        ] {
            let (dns, _servers) = network(servers, "options timeout:2 attempts:5").await;
            let system = || {
                let found = in_system.then(|| vec![([10, 0, 0, 2], 1).into()]);
                found.ok_or(io::ErrorKind::NotFound.into())
            };
            let found = in_dns(&dns, "a.test", 1, system).await;
            let found = found.map_or_else(|error| error.to_string(), |all| format!("{all:?}"));
            assert_eq!(found, expected);
        }
    }
}
