//! Host name resolution with a short-lived cache.
//!
//! Invariant: at most one thread per host runs a lookup, and at most [`MAX_HOSTS`] hosts are cached.

use std::{
    collections::HashMap,
    fmt, io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use futures_util::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::lookup::lookup_host;

/// How long a result is cached: long enough for concurrent dials to share it, and short enough to pick up address
/// changes quickly.
const CACHE_TTL: Duration = Duration::from_secs(1);
/// Maximum number of cached hosts. When the cache is full of pending lookups, a dial to a new host fails. A cluster has
/// only a handful of hosts, so the limit can only be reached through URLs that senders supply in request headers.
const MAX_HOSTS: usize = 256;

/// Asks the system for the addresses of a host. Blocks. The result has socket addresses with port 0, because an
/// [`IpAddr`] cannot hold the zone of a link-local IPv6 address.
type LookupFn = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

/// A pending or completed lookup. Clones resolve to the same result.
type Lookup = Shared<BoxFuture<'static, LookupOutcome>>;

/// A lookup's completion time and result.
type LookupOutcome = (Instant, Result<Arc<[SocketAddr]>, Arc<io::Error>>);

/// Resolves hosts with the system resolver, which blocks a thread and cannot be canceled. If a dial gives up, its
/// lookup keeps running, and the next dial to that host reuses it.
pub struct Resolver {
    hosts: Mutex<HashMap<String, Lookup>>,
    lookup_fn: Arc<LookupFn>,
}

impl Default for Resolver {
    fn default() -> Self {
        Resolver::with_zones(|host| lookup_host(host, 0))
    }
}

impl Resolver {
    /// A resolver that looks hosts up with `lookup_fn`, which may block.
    pub fn new(
        lookup_fn: impl Fn(&str) -> io::Result<Vec<IpAddr>> + Send + Sync + 'static,
    ) -> Self {
        Resolver::with_zones(move |host| {
            Ok(lookup_fn(host)?
                .into_iter()
                .map(|ip| (ip, 0).into())
                .collect())
        })
    }

    fn with_zones(
        lookup_fn: impl Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync + 'static,
    ) -> Self {
        Resolver {
            hosts: Mutex::default(),
            lookup_fn: Arc::new(lookup_fn),
        }
    }

    /// The addresses of a host, in the order to try them: the system's order, with IPv4 and IPv6 alternating. An IP
    /// address needs no lookup. Cancel-safe.
    pub async fn resolve(&self, host: &str) -> io::Result<Arc<[IpAddr]>> {
        let addresses = self.socket_addresses(host, 0).await?;
        Ok(addresses.iter().map(SocketAddr::ip).collect())
    }

    /// Like [`resolve`](Self::resolve), but adds a port and keeps IPv6 zones.
    pub(crate) async fn socket_addresses(
        &self,
        host: &str,
        port: u16,
    ) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![(address, port).into()]);
        }
        let (_, resolved) = self.lookup(host)?.await;
        let mut addresses = resolved
            .map_err(|error| io::Error::new(error.kind(), error))?
            .to_vec();
        for address in &mut addresses {
            address.set_port(port);
        }
        Ok(addresses)
    }

    /// Returns the pending or cached lookup for `host`. Starts a new lookup if there is none or its result has expired.
    fn lookup(&self, host: &str) -> io::Result<Lookup> {
        let mut hosts = self.hosts.lock();
        let is_expired = |lookup: &Lookup| {
            lookup
                .peek()
                .is_some_and(|(resolved_at, _)| resolved_at.elapsed() >= CACHE_TTL)
        };
        if let Some(lookup) = hosts.get(host).filter(|lookup| !is_expired(lookup)) {
            return Ok(lookup.clone());
        }
        if hosts.len() >= MAX_HOSTS {
            hosts.retain(|_, lookup| lookup.peek().is_none());
        }
        if hosts.len() >= MAX_HOSTS {
            return Err(io::Error::other("too many hosts are being looked up"));
        }
        let lookup_fn = Arc::clone(&self.lookup_fn);
        let name = host.to_owned();
        let task = tokio::task::spawn_blocking(move || lookup_fn(&name));
        let lookup = async move {
            let result = task.await.unwrap_or_else(|error| Err(error.into()));
            let resolved = match result {
                Ok(addresses) if addresses.is_empty() => {
                    let kind = io::ErrorKind::NotFound;
                    Err(io::Error::new(kind, "the host has no address"))
                }
                result => result.map(alternate_families),
            };
            (Instant::now(), resolved.map_err(Arc::new))
        };
        let lookup = lookup.boxed().shared();
        hosts.insert(host.to_owned(), lookup.clone());
        Ok(lookup)
    }
}

/// Interleaves IPv4 and IPv6 addresses, so that a broken address family delays the dial once rather than once per
/// address.
fn alternate_families(addresses: Vec<SocketAddr>) -> Arc<[SocketAddr]> {
    let first_is_v6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (first, second): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| address.is_ipv6() == first_is_v6);
    let mut second = second.into_iter();
    let mut interleaved = Vec::new();
    for address in first {
        interleaved.push(address);
        interleaved.extend(second.next());
    }
    interleaved.extend(second);
    interleaved.into()
}

impl fmt::Debug for Resolver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Resolver")
            .field("hosts", &self.hosts.lock().len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        atomic::{AtomicUsize, Ordering},
        mpsc,
    };

    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    #[tokio::test]
    async fn canceled_dials_share_one_lookup() {
        let lookups = Arc::new(AtomicUsize::new(0));
        let (response_tx, response_rx) = mpsc::channel();
        let response_rx = Mutex::new(response_rx);
        let counter = Arc::clone(&lookups);
        let resolver = Resolver::new(move |_| {
            counter.fetch_add(1, Ordering::SeqCst);
            response_rx.lock().recv().map_err(io::Error::other)
        });
        for _ in 0..5 {
            let attempt = tokio::time::timeout(Duration::from_millis(1), resolver.resolve("a"));
            assert!(attempt.await.is_err());
        }
        response_tx.send(vec![ip("10.0.0.1")]).unwrap();
        let results = tokio::join!(resolver.resolve("a"), resolver.resolve("a"));
        assert_eq!(*results.0.unwrap(), [ip("10.0.0.1")]);
        assert_eq!(*results.1.unwrap(), [ip("10.0.0.1")]);
        assert_eq!(lookups.load(Ordering::SeqCst), 1);
        tokio::time::pause();
        tokio::time::advance(CACHE_TTL).await;
        tokio::time::resume();
        response_tx.send(vec![]).unwrap();
        let error = resolver.resolve("a").await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
        assert_eq!(lookups.load(Ordering::SeqCst), 2);
    }

    #[tokio::test]
    async fn ip_addresses_skip_the_lookup_and_the_host_cache_is_bounded() {
        let resolver = Resolver::new(|host| match host {
            "known" => Ok(vec![ip("127.0.0.1")]),
            _ => Err(io::ErrorKind::NotFound.into()),
        });
        assert_eq!(*resolver.resolve("::1").await.unwrap(), [ip("::1")]);
        assert!(resolver.hosts.lock().is_empty());
        for number in 0..MAX_HOSTS + 10 {
            resolver.resolve(&format!("h{number}")).await.unwrap_err();
        }
        assert!(resolver.hosts.lock().len() <= MAX_HOSTS);
        assert!(resolver.resolve("known").await.is_ok());
    }

    #[test]
    fn address_families_alternate() {
        let ip = |text| SocketAddr::new(ip(text), 0);
        let sorted = ["::1", "::2", "::3", "1.1.1.1", "2.2.2.2"].map(ip);
        let expected = ["::1", "1.1.1.1", "::2", "2.2.2.2", "::3"].map(ip);
        assert_eq!(*alternate_families(sorted.to_vec()), expected);
        let ipv4_first = ["1.1.1.1", "::1"].map(ip);
        assert_eq!(*alternate_families(ipv4_first.to_vec()), ipv4_first);
    }

    #[tokio::test]
    async fn the_zone_of_an_address_is_kept() {
        let stub_resolver = Resolver::with_zones(|_| Ok(vec!["[fe80::1%7]:0".parse().unwrap()]));
        for (resolver, host) in [(stub_resolver, "name"), (Resolver::default(), "fe80::1%7")] {
            let addresses = resolver.socket_addresses(host, 2380).await.unwrap();
            assert_eq!(addresses, ["[fe80::1%7]:2380".parse().unwrap()]);
        }
    }
}
