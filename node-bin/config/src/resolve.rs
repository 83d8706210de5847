//! Compares URLs that may refer to the same host by different names (etcd: pkg/netutil/netutil.go).
//!
//! Invariant: identical URLs are never resolved, so a consistent configuration does not need DNS at startup.

use std::{
    collections::BTreeSet,
    io,
    net::SocketAddr,
    thread,
    time::{Duration, Instant},
};

use go_fmt::quoted;
use transport_http_net::internal::lookup;

use super::url::Url;

/// Timeout for name resolution when comparing URLs.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);

/// Delay between attempts to resolve a name.
const RESOLVE_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Resolves `host:port` to addresses. Blocking.
pub trait Resolver {
    /// Returns all addresses of a host.
    fn resolve(&self, host_port: &str) -> io::Result<BTreeSet<SocketAddr>>;
    /// Waits before the next attempt. Returns `false` once the timeout has expired.
    fn pause(&self) -> bool;
}

/// The resolver of the operating system, retried every second for 30 s.
#[derive(Debug)]
pub struct SystemResolver {
    deadline: Instant,
}

impl SystemResolver {
    /// Creates a resolver whose 30-second timeout starts now.
    pub fn start() -> SystemResolver {
        SystemResolver {
            deadline: Instant::now() + RESOLVE_TIMEOUT,
        }
    }

    /// Creates a resolver that does not retry.
    pub fn once() -> SystemResolver {
        let deadline = Instant::now();
        SystemResolver { deadline }
    }
}

impl Resolver for SystemResolver {
    fn resolve(&self, host_port: &str) -> io::Result<BTreeSet<SocketAddr>> {
        Ok(lookup(host_port)?.into_iter().collect())
    }

    fn pause(&self) -> bool {
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        thread::sleep(RESOLVE_RETRY_INTERVAL.min(remaining));
        !remaining.is_zero()
    }
}

/// Checks that two URL lists are equivalent: either the URLs are identical, or their hosts resolve to a common address.
/// The error describes the difference. May block (etcd: pkg/netutil, `URLStringsEqual`).
pub fn same_urls(a: &[String], b: &[String], resolver: &impl Resolver) -> Result<(), String> {
    if a.len() != b.len() {
        let format_list = |urls: &[String]| {
            let urls = urls.iter().map(quoted);
            urls.collect::<Vec<_>>().join(" ")
        };
        return Err(format!(
            "len([{}]) != len([{}])",
            format_list(a),
            format_list(b)
        ));
    }
    let sorted = |urls: &[String]| urls.iter().cloned().collect::<BTreeSet<_>>();
    if sorted(a) == sorted(b) {
        return Ok(());
    }
    let resolve_all = |urls: &[String]| {
        let addresses = urls.iter().map(|url| resolve_url(url, resolver));
        addresses.collect::<Result<Vec<_>, _>>()
    };
    let a = resolve_all(a)?;
    let mut b = resolve_all(b)?;
    for (url, addresses) in &a {
        let Some(index) = b
            .iter()
            .position(|(_, other)| !addresses.is_disjoint(other))
        else {
            let other = b.first().map(|(url, _)| url.as_str()).unwrap_or_default();
            return Err(format!(
                "resolved urls: {} != {}",
                quoted(url),
                quoted(other)
            ));
        };
        b.swap_remove(index);
    }
    Ok(())
}

/// Resolves a URL to its addresses, each with the scheme. `localhost` and Unix sockets are not resolved.
fn resolve_url(text: &str, resolver: &impl Resolver) -> Result<(String, BTreeSet<String>), String> {
    let url: Url = text
        .parse()
        .map_err(|_| format!("failed to parse string to URL: {}", quoted(text)))?;
    let skips_lookup = url.host_port().is_none_or(|(host, _)| host == "localhost");
    if skips_lookup {
        return Ok((url.to_string(), BTreeSet::from([url.to_string()])));
    }
    loop {
        let reason = match resolver.resolve(&node_go::url::unescape_zone(url.address())) {
            Ok(addresses) if !addresses.is_empty() => {
                let with_scheme = |address| format!("{}://{address}", url.scheme());
                return Ok((url.to_string(), addresses.iter().map(with_scheme).collect()));
            }
            Ok(_) => "no addresses".to_string(),
            Err(error) => error.to_string(),
        };
        let host = url.address();
        let retry_interval = node_go::duration::format(RESOLVE_RETRY_INTERVAL);
        tracing::warn!(
            url = text,
            host,
            retry_interval,
            error = reason,
            "failed to resolve URL Host"
        );
        if !resolver.pause() {
            tracing::warn!(
                url = text,
                host,
                retry_interval,
                error = reason,
                "failed to resolve URL Host; returning"
            );
            return Err(format!("failed to resolve {} ({reason})", quoted(text)));
        }
    }
}
