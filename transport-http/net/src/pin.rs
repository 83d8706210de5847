//! Address pinning: while a Raft stream to a peer is open, other connections to that peer reuse its address and need no
//! DNS lookup.
//!
//! Invariant: an address is pinned only while its [`AddressPin`] exists, and only for the host and port that were
//! dialed. An address that outlived its stream could belong to another cluster by then.

use std::{
    cell::RefCell,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::url::PeerUrl;

tokio::task_local! {
    /// Set while [`ReachedAddresses::record`] runs. A return value could not pass through the connectors that wrap
    /// TCP, such as TLS or an application's own.
    static REACHED_ADDRESSES: RefCell<ReachedAddresses>;
}

/// The addresses that one dial connected to. There can be several, because a dial races the URLs of a peer.
#[derive(Debug, Default)]
pub struct ReachedAddresses(Vec<(PinnedAddresses, Route)>);

impl ReachedAddresses {
    /// Runs `dial`, and records the TCP connections that it opens to host names.
    pub async fn record<T>(dial: impl Future<Output = T>) -> (T, ReachedAddresses) {
        let recording = async { (dial.await, REACHED_ADDRESSES.with(RefCell::take)) };
        REACHED_ADDRESSES.scope(RefCell::default(), recording).await
    }

    /// Makes the connector that reached `url` prefer the same address for it. Returns `None` if the host of `url` was
    /// never resolved, as with an IP address, a Unix socket or a connector that tunnels through a proxy.
    pub fn pin(self, url: &PeerUrl) -> Option<AddressPin> {
        let (pinned, route) = self.0.into_iter().find(|(_, route)| route.matches(url))?;
        let route = Arc::new(route);
        let mut routes = pinned.0.lock();
        routes.retain(|route| route.strong_count() > 0);
        routes.push(Arc::downgrade(&route));
        Some(AddressPin { _route: route })
    }
}

/// Keeps an address pinned until it is dropped.
#[derive(Debug)]
pub struct AddressPin {
    _route: Arc<Route>,
}

/// The pinned addresses of a connector, oldest first. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PinnedAddresses(Arc<Mutex<Vec<Weak<Route>>>>);

impl PinnedAddresses {
    /// Returns the address that was pinned last for `url`. If the peer has moved, an older pin may belong to a dead
    /// stream that has not timed out yet.
    pub(crate) fn get(&self, url: &PeerUrl) -> Option<SocketAddr> {
        let routes = self.0.lock();
        let mut live = routes.iter().filter_map(Weak::upgrade);
        let route = live.rfind(|route| route.matches(url))?;
        Some(route.address)
    }

    /// Offers `address` for pinning. Does nothing outside [`ReachedAddresses::record`].
    pub(crate) fn record_reached(&self, url: &PeerUrl, address: SocketAddr) {
        if url.host().parse::<IpAddr>().is_ok() {
            return;
        }
        let _ = REACHED_ADDRESSES.try_with(|reached| {
            let route = Route {
                host: url.host().to_owned(),
                port: url.port(),
                address,
            };
            reached.borrow_mut().0.push((self.clone(), route));
        });
    }
}

/// The address at which a host accepted a connection on a port.
#[derive(Debug)]
struct Route {
    host: String,
    port: u16,
    address: SocketAddr,
}

impl Route {
    /// Ignores the scheme, because TLS passes its URLs on without it.
    fn matches(&self, url: &PeerUrl) -> bool {
        url.socket().is_none() && self.host == url.host() && self.port == url.port()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn url(text: &str) -> PeerUrl {
        PeerUrl::parse(text).unwrap()
    }

    fn ip(last: u8) -> SocketAddr {
        ([10, 0, 0, last], 1).into()
    }

    /// Records a dial that reached each of `connected`, and pins `winner`.
    async fn pin(
        pinned: &PinnedAddresses,
        connected: &[(&str, SocketAddr)],
        winner: &str,
    ) -> Option<AddressPin> {
        let dial = async {
            for (text, address) in connected {
                pinned.record_reached(&url(text), *address);
            }
        };
        ReachedAddresses::record(dial).await.1.pin(&url(winner))
    }

    #[tokio::test]
    async fn an_ip_address_is_pinned_only_for_the_host_and_port_that_was_used() {
        let pinned = PinnedAddresses::default();
        let connected = [("http://a:1", ip(1)), ("http://b:1", ip(2))];
        let _pin = pin(&pinned, &connected, "https://b:1").await;
        assert_eq!(pinned.get(&url("http://b:1")), Some(ip(2)));
        assert_eq!(pinned.get(&url("http://b:2")), None);
        assert_eq!(pinned.get(&url("http://a:1")), None);
    }

    #[tokio::test]
    async fn proxies_and_ip_addresses_are_not_pinned() {
        let pinned = PinnedAddresses::default();
        for (connected, winner) in [
            ("http://proxy:1", "http://a:1"),
            ("http://10.0.0.1:1", "http://10.0.0.1:1"),
        ] {
            let pin = pin(&pinned, &[(connected, ip(1))], winner).await;
            assert!(pin.is_none(), "{connected}");
        }
    }

    #[tokio::test]
    async fn the_most_recently_pinned_address_is_used_until_its_pin_is_dropped() {
        const URL: &str = "http://a:1";
        let pinned = PinnedAddresses::default();
        let old = pin(&pinned, &[(URL, ip(1))], URL).await;
        let new = pin(&pinned, &[(URL, ip(2))], URL).await;
        assert_eq!(pinned.get(&url(URL)), Some(ip(2)));
        drop(new);
        assert_eq!(pinned.get(&url(URL)), Some(ip(1)));
        drop(old);
        assert_eq!(pinned.get(&url(URL)), None);
    }
}
