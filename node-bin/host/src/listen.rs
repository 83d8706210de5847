//! Binds the listening sockets for the configured URLs.
//!
//! Invariant: if an address is in use, the error names it and is reported before any other part of the member starts.
//!
//! As in Go, both `0.0.0.0` and `[::]` listen on all IPv4 and IPv6 addresses.

mod assigned_ports;
mod socket;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv6Addr, SocketAddr},
    sync::Arc,
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::{net::TcpListener, runtime::Handle, sync::mpsc};
use transport_http::net::{Accepted, Connector, TcpConnector, UnixSocket};

pub use self::socket::{ListeningSocket, PeerListener};
use node_config::{Config, Url};

/// Size of the listen backlog.
const BACKLOG: i32 = 4096;

/// An error from listening on a URL, worded like Go's.
#[derive(Debug, thiserror::Error)]
#[error("listen {network} {address}: {source}")]
pub struct ListenError {
    /// `tcp` or `unix`.
    pub network: &'static str,
    /// `host:port`, or the path of the socket.
    pub address: String,
    /// The error of the operating system.
    pub source: io::Error,
}

/// The network that carries peer traffic. The default is TCP.
pub struct PeerNetwork {
    /// Opens connections to other members. TLS is layered on top if the flags enable it.
    pub connector: Arc<dyn Connector>,
    /// If set, incoming peer connections are taken from this channel instead of listening on `--listen-peer-urls`.
    pub accepted: Option<mpsc::Receiver<Accepted>>,
}

impl Default for PeerNetwork {
    fn default() -> Self {
        PeerNetwork {
            connector: Arc::new(TcpConnector::default()),
            accepted: None,
        }
    }
}

/// The listening sockets of a member. They are bound first, so that a port in use is detected before the data directory
/// is changed.
pub struct Listeners {
    /// For `--listen-peer-urls`.
    pub peers: Vec<PeerListener>,
    /// For `--listen-client-urls`.
    pub clients: Vec<ClientListener>,
    /// For `--listen-client-http-urls`.
    pub client_http: Vec<ClientListener>,
    /// For `--listen-metrics-urls`.
    pub metrics: Vec<ClientListener>,
}

/// A socket for clients or probes.
pub struct ClientListener {
    /// The socket.
    pub socket: ListeningSocket,
    /// Whether a URL without TLS uses this address.
    pub is_plain: bool,
    /// Whether a TLS URL uses this address. Plain and TLS URLs can share one address.
    pub is_secure: bool,
}

impl Listeners {
    /// Binds all sockets, except for the peer sockets if `accepted` supplies those connections. Must be called inside a
    /// tokio runtime.
    pub fn bind(
        config: &Config,
        accepted: Option<mpsc::Receiver<Accepted>>,
    ) -> Result<Listeners, ListenError> {
        Listeners::bind_with_peers_on(&Handle::current(), config, accepted)
    }

    /// Like [`bind`](Self::bind), but registers the peer sockets with `runtime`.
    pub fn bind_with_peers_on(
        runtime: &Handle,
        config: &Config,
        accepted: Option<mpsc::Receiver<Accepted>>,
    ) -> Result<Listeners, ListenError> {
        let all_urls = [
            &config.listen_peer_urls,
            &config.listen_client_urls,
            &config.listen_client_http_urls,
            &config.listen_metrics_urls,
        ];
        let options = BindOptions {
            reuse_port: config.socket_reuse_port,
            ipv6_ports: ipv6_ports(all_urls.into_iter().flatten()),
        };
        let peers = config.listen_peer_urls.iter();
        let listen_for_peers = |url| {
            let _runtime_guard = runtime.enter();
            listen(url, &options).map(PeerListener::Socket)
        };
        Ok(Listeners {
            peers: match accepted {
                Some(accepted) => vec![PeerListener::Given(accepted)],
                None => peers.map(listen_for_peers).collect::<Result<_, _>>()?,
            },
            clients: listen_for_clients(&config.listen_client_urls, &options)?,
            client_http: listen_for_clients(&config.listen_client_http_urls, &options)?,
            metrics: listen_for_clients(&config.listen_metrics_urls, &options)?,
        })
    }
}

/// Options shared by all of a member's sockets.
#[derive(Default)]
struct BindOptions {
    /// Whether other processes may listen on the same addresses.
    reuse_port: bool,
    /// Ports that also have an IPv6 URL. On these, `0.0.0.0` binds IPv4 only, because the two sockets would otherwise
    /// conflict.
    ipv6_ports: BTreeSet<String>,
}

fn ipv6_ports<'a>(urls: impl Iterator<Item = &'a Url>) -> BTreeSet<String> {
    let hosts = urls.filter_map(Url::host_port);
    hosts
        .filter(|(host, _)| host.parse::<Ipv6Addr>().is_ok())
        .map(|(_, port)| port.to_owned())
        .collect()
}

/// Groups client URLs by the socket that serves them. An http and an https URL may share an address.
fn group_by_socket(urls: &[Url]) -> impl Iterator<Item = Vec<&Url>> {
    let mut sockets: BTreeMap<(bool, &str), Vec<&Url>> = BTreeMap::new();
    for url in urls {
        let socket = sockets.entry((url.is_unix(), url.address()));
        socket.or_default().push(url);
    }
    sockets.into_values()
}

/// Returns one listener for each group of [`group_by_socket`], in the same order.
fn listen_for_clients(
    urls: &[Url],
    options: &BindOptions,
) -> Result<Vec<ClientListener>, ListenError> {
    let bind_group = |urls: Vec<&Url>| {
        Ok(ClientListener {
            socket: listen(urls[0], options)?,
            is_plain: urls.iter().any(|url| !url.is_secure()),
            is_secure: urls.iter().any(|url| url.is_secure()),
        })
    };
    group_by_socket(urls).map(bind_group).collect()
}

/// Listens on `host:port`. Call it inside a tokio runtime.
pub fn listen_on(address: &str) -> Result<TcpListener, ListenError> {
    bind(address, &BindOptions::default()).map_err(|source| ListenError {
        network: "tcp",
        address: address.to_owned(),
        source,
    })
}

fn listen(url: &Url, options: &BindOptions) -> Result<ListeningSocket, ListenError> {
    let address = url.address();
    let (network, bind_result) = if url.is_unix() {
        let socket = UnixSocket::bind(address.as_ref());
        ("unix", socket.map(ListeningSocket::Unix))
    } else {
        ("tcp", bind(address, options).map(ListeningSocket::Tcp))
    };
    bind_result.map_err(|source| ListenError {
        network,
        address: address.to_owned(),
        source,
    })
}

fn bind(address: &str, options: &BindOptions) -> io::Result<TcpListener> {
    // If a name has IPv4 and IPv6 addresses, IPv4 is used, as in Go.
    let mut addresses = transport_http_net::internal::lookup(address)?;
    addresses.sort_by_key(SocketAddr::is_ipv6);
    let first = addresses
        .first()
        .ok_or_else(|| io::Error::other("no such host"))?;
    let is_any_ipv4 = first.is_ipv4() && first.ip().is_unspecified();
    if is_any_ipv4 && !options.ipv6_ports.contains(&first.port().to_string()) {
        let dual_stack_address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, first.port()));
        match bind_to(dual_stack_address, options.reuse_port) {
            Ok(listener) => return Ok(listener),
            // The machine has no IPv6, or another program uses the port there.
            Err(error) => tracing::info!(address, %error, "listening on IPv4 only"),
        }
    }
    bind_to(*first, options.reuse_port)
}

/// Binds one socket. The IPv6 address `[::]` accepts IPv4 connections too.
fn bind_to(address: SocketAddr, reuse_port: bool) -> io::Result<TcpListener> {
    let domain = Domain::for_address(address);
    let socket = Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        // Set this explicitly, because the default for `IPV6_V6ONLY` depends on the system's configuration.
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    // Allows a restart while connections of the previous process are still closing.
    socket.set_reuse_address(true)?;
    if reuse_port {
        socket.set_reuse_port(true)?;
    }
    socket.bind(&address.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

#[cfg(test)]
mod tests {
    use std::net::{IpAddr, Ipv4Addr};

    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn the_error_names_the_address_in_use() {
        let options = BindOptions::default();
        let first = listen(&Url::http("127.0.0.1:0"), &options).unwrap();
        let address = first.address();
        let error = listen(&Url::http(&address), &options)
            .unwrap_err()
            .to_string();
        assert!(
            error.starts_with(&format!("listen tcp {address}: Address already in use")),
            "{error}"
        );
    }

    #[tokio::test]
    async fn http_and_https_urls_may_share_an_address() {
        let urls = Url::parse_list("http://127.0.0.1:0,https://127.0.0.1:0").unwrap();
        let listeners = listen_for_clients(&urls, &BindOptions::default()).unwrap();
        let [listener] = &listeners[..] else {
            panic!("{} listeners", listeners.len());
        };
        assert!(listener.is_plain && listener.is_secure);
    }

    #[tokio::test]
    async fn a_unix_socket_may_have_two_schemes_and_one_listener() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("etcd.sock").display().to_string();
        let urls = format!("http://127.0.0.1:0,unix://{path},unixs://{path}");
        let listeners =
            listen_for_clients(&Url::parse_list(&urls).unwrap(), &BindOptions::default());
        let listeners = listeners.unwrap();
        let [tcp, unix] = &listeners[..] else {
            panic!("{} listeners", listeners.len());
        };
        assert!(tcp.is_plain && !tcp.is_secure && unix.is_plain && unix.is_secure);
        assert_eq!(unix.socket.address(), path);
        let error = listen(
            &format!("unix://{path}").parse().unwrap(),
            &BindOptions::default(),
        );
        let error = error.unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("listen unix {path}: ")),
            "{error}"
        );
    }

    /// Whether a connection to `port` of this loopback address is accepted.
    async fn accepts(listener: &TcpListener, loopback: IpAddr) -> bool {
        let port = listener.local_addr().unwrap().port();
        let is_connected = TcpStream::connect((loopback, port)).await.is_ok();
        is_connected && listener.accept().await.is_ok()
    }

    const IPV4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const IPV6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);

    #[tokio::test]
    async fn unspecified_addresses_accept_ipv4_and_ipv6() {
        let has_ipv6 = std::net::TcpListener::bind((IPV6, 0)).is_ok();
        let wildcard_addresses: &[&str] = if has_ipv6 {
            &["0.0.0.0:0", "[::]:0"]
        } else {
            &["0.0.0.0:0"]
        };
        for address in wildcard_addresses {
            let listener = bind(address, &BindOptions::default()).unwrap();
            assert!(accepts(&listener, IPV4).await, "{address}");
            assert_eq!(accepts(&listener, IPV6).await, has_ipv6, "{address}");
        }
    }

    #[tokio::test]
    #[ignore = "needs IPv6"]
    async fn falls_back_to_ipv4_if_the_ipv6_socket_cannot_be_bound() {
        let ipv6_socket = Socket::new(Domain::IPV6, Type::STREAM, None).unwrap();
        ipv6_socket.set_only_v6(true).unwrap();
        let wildcard_address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0));
        ipv6_socket.bind(&wildcard_address.into()).unwrap();
        ipv6_socket.listen(1).unwrap();
        let port = ipv6_socket
            .local_addr()
            .unwrap()
            .as_socket()
            .unwrap()
            .port();
        let listener = bind(&format!("0.0.0.0:{port}"), &BindOptions::default()).unwrap();
        assert!(accepts(&listener, IPV4).await);
    }

    #[test]
    fn an_ipv6_url_keeps_its_port_alongside_the_ipv4_wildcard() {
        let urls = Url::parse_list("http://0.0.0.0:1,http://[::1]:1,http://127.0.0.1:2").unwrap();
        assert_eq!(ipv6_ports(urls.iter()), BTreeSet::from(["1".to_owned()]));
    }
}
