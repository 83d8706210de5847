//! Plain TCP connections to and from peers.
//!
//! Invariant: every TCP socket has `TCP_NODELAY`, keepalive and, where supported, `TCP_USER_TIMEOUT` set, so that a
//! silent network failure cannot stall a connection for minutes.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use go_fmt::duration;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    time::timeout,
};

use super::{
    connector::{Accepted, Acceptor, BoxFuture, BoxIo, Connector},
    lookup::split_address,
    pin::PinnedAddresses,
    race::race,
    resolver::Resolver,
    url::PeerUrl,
};
use crate::error::{HandshakeCause, HandshakeError};

/// Idle time before TCP keepalive probes start (30 s, as in etcd).
const KEEP_ALIVE: Duration = Duration::from_secs(30);

/// Connects over plain TCP, or through a Unix socket if the URL names one.
///
/// A host's addresses are tried in order until one connects. Each attempt starts when the previous one fails or has run
/// for 250 ms. While a transport has a Raft stream open to the same host and port, the stream's address is tried
/// first, before any lookup. Clones share these addresses and the DNS cache.
#[derive(Clone, Debug, Default)]
pub struct TcpConnector {
    resolver: Arc<Resolver>,
    pinned: PinnedAddresses,
    /// The source address of TCP connections. By default, the kernel chooses one.
    local: Option<IpAddr>,
}

impl TcpConnector {
    /// Creates a connector that does not use the system's resolver, for tests.
    #[doc(hidden)]
    pub fn with_resolver(resolver: Resolver) -> Self {
        TcpConnector {
            resolver: Arc::new(resolver),
            ..TcpConnector::default()
        }
    }

    /// Connects to `host:port` in the same way as to a URL, but leaves the socket options to the caller. The caller sets
    /// the deadline.
    #[doc(hidden)]
    pub async fn connect_to_address(&self, address: &str) -> io::Result<TcpStream> {
        let (host, port) = split_address(address)?;
        let addresses = self.resolver.socket_addresses(host, port).await?;
        Ok(self.connect_any(&addresses).await?.0)
    }

    /// Connects to the pinned address of `url`, or else to the addresses of its host.
    ///
    /// A pinned address can stop accepting connections while its stream stays open, as a draining proxy does. The
    /// lookup therefore remains as a second attempt, which cannot delay the first.
    async fn connect_to_url(&self, url: &PeerUrl) -> io::Result<(TcpStream, SocketAddr)> {
        let attempt = async |pinned: Option<SocketAddr>| {
            let host = url.host_with_zone();
            let addresses = match pinned {
                Some(address) => vec![address],
                None => self.resolver.socket_addresses(&host, url.port()).await?,
            };
            self.connect_any(&addresses).await
        };
        let Some(pinned) = self
            .pinned
            .get(url)
            .filter(|address| self.can_reach(address.ip()))
        else {
            return attempt(None).await;
        };
        let attempts = vec![attempt(Some(pinned)), attempt(None)];
        race(attempts).await.unwrap_or_else(no_address)
    }

    async fn connect_any(&self, addresses: &[SocketAddr]) -> io::Result<(TcpStream, SocketAddr)> {
        let attempts = addresses
            .iter()
            .filter(|address| self.can_reach(address.ip()))
            .map(|&address| async move { Ok((self.connect_socket(address).await?, address)) });
        race(attempts.collect()).await.unwrap_or_else(no_address)
    }

    /// Whether `remote` has the same address family as the source address, if there is one.
    fn can_reach(&self, remote: IpAddr) -> bool {
        self.local
            .is_none_or(|local| local.is_ipv4() == remote.to_canonical().is_ipv4())
    }

    async fn connect_socket(&self, mut remote: SocketAddr) -> io::Result<TcpStream> {
        let Some(local) = self.local else {
            return TcpStream::connect(remote).await;
        };
        let socket = match local {
            IpAddr::V4(_) => TcpSocket::new_v4()?,
            IpAddr::V6(_) => TcpSocket::new_v6()?,
        };
        socket.bind((local, 0).into()).map_err(|error| {
            let message = format!("cannot bind to the local address {local}: {error}");
            io::Error::new(error.kind(), message)
        })?;
        remote.set_ip(remote.ip().to_canonical());
        socket.connect(remote).await
    }
}

/// The result of a dial without attempts. The resolver returns at least one address or an error, so this happens only
/// if [`TcpConnector::can_reach`] excludes them all.
fn no_address<T>() -> io::Result<T> {
    let message =
        "no suitable address found: the peer and the local address use different IP versions";
    Err(io::Error::new(io::ErrorKind::AddrNotAvailable, message))
}

impl Connector for TcpConnector {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            url.require_plain()?;
            #[cfg(unix)]
            if let Some(path) = url.socket() {
                return Ok(Box::new(tokio::net::UnixStream::connect(path).await?) as BoxIo);
            }
            let (stream, address) = self.connect_to_url(url).await?;
            self.pinned.record_reached(url, address);
            // Not every system supports all options, and the connection works without them.
            let _ = set_socket_options(&stream, user_timeout);
            Ok(Box::new(stream) as BoxIo)
        })
    }

    fn bound_to(&self, local: IpAddr) -> Option<Arc<dyn Connector>> {
        Some(Arc::new(TcpConnector {
            local: Some(local.to_canonical()),
            ..self.clone()
        }))
    }
}

impl Acceptor for TcpListener {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        let (stream, remote) = accept_with_options(self, user_timeout).await?;
        let handshake = Box::pin(plain_handshake(stream, user_timeout));
        Ok(Accepted { remote, handshake })
    }

    async fn accept_to_wrap(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        let (stream, remote) = accept_with_options(self, user_timeout).await?;
        Ok(Accepted::ready(stream, remote))
    }
}

async fn accept_with_options(
    listener: &TcpListener,
    user_timeout: Duration,
) -> io::Result<(TcpStream, SocketAddr)> {
    let (stream, mut remote) = listener.accept().await?;
    // An IPv6 socket shows IPv4 peers as `::ffff:10.0.0.1`, but certificates and URLs have `10.0.0.1`.
    remote.set_ip(remote.ip().to_canonical());
    // This fails if the peer has already closed the connection; the first read will notice.
    let _ = set_socket_options(&stream, user_timeout);
    Ok((stream, remote))
}

/// The first byte of every TLS connection: a record of type handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Waits for the first byte of a plain connection, and rejects a TLS client with an error that names the cause. Without
/// this check the log would only say that the bytes are not HTTP.
async fn plain_handshake(
    stream: TcpStream,
    read_timeout: Duration,
) -> Result<BoxIo, HandshakeError> {
    let closed = |message: String| HandshakeError::new(HandshakeCause::Closed, message);
    let mut first_byte = [0];
    match timeout(read_timeout, stream.peek(&mut first_byte)).await {
        Err(_) => Err(closed(format!(
            "received no data within {}",
            duration::format(read_timeout)
        ))),
        Ok(Err(error)) => Err(closed(error.to_string())),
        Ok(Ok(0)) => Err(closed(
            "the peer closed the connection without sending data".into(),
        )),
        Ok(Ok(_)) if first_byte[0] == TLS_HANDSHAKE => Err(HandshakeError::new(
            HandshakeCause::SchemeMismatch,
            "the peer connected with https, but this member's peer URL uses http; use the same scheme on both sides",
        )),
        Ok(Ok(_)) => Ok(Box::new(stream)),
    }
}

/// Sets the options of a peer socket.
fn set_socket_options(stream: &TcpStream, user_timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let socket = SockRef::from(stream);
    socket.set_tcp_keepalive(
        &TcpKeepalive::new()
            .with_time(KEEP_ALIVE)
            .with_interval(KEEP_ALIVE),
    )?;
    #[cfg(any(target_os = "android", target_os = "fuchsia", target_os = "linux"))]
    socket.set_tcp_user_timeout(Some(user_timeout))?;
    #[cfg(not(any(target_os = "android", target_os = "fuchsia", target_os = "linux")))]
    let _ = user_timeout;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_next_address_is_tried_when_one_refuses() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let addresses = ["127.0.0.2", "127.0.0.1"].map(|text| text.parse().unwrap());
        let connector = TcpConnector::with_resolver(Resolver::new(move |_| Ok(addresses.to_vec())));
        let url = PeerUrl::parse(&format!("http://host:{}", address.port())).unwrap();
        let result = connector.connect(&url, Duration::from_secs(5)).await;
        assert!(result.is_ok());
    }

    #[tokio::test]
    #[cfg(target_os = "linux")] // Other systems have only one loopback address.
    async fn a_bound_connector_uses_its_address_or_fails() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = PeerUrl::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        let connect_from = async |local: &str| {
            let connector = TcpConnector::default().bound_to(local.parse().unwrap());
            connector
                .unwrap()
                .connect(&url, Duration::from_secs(5))
                .await
        };
        let _connection = connect_from("127.0.0.7").await.unwrap();
        let (_, source) = listener.accept().await.unwrap();
        assert_eq!(source.ip().to_string(), "127.0.0.7");
        let error = connect_from("::1").await.err().unwrap();
        assert!(error.to_string().starts_with("no suitable address found"));
    }

    #[tokio::test]
    #[cfg(target_os = "linux")] // Other systems have only one loopback address.
    async fn an_address_that_drops_packets_does_not_block_the_next_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let working_address = listener.local_addr().unwrap();
        // A listener with a full backlog ignores further connection attempts.
        let silent_address = SocketAddr::from(([127, 0, 0, 2], working_address.port()));
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(silent_address).unwrap();
        let _full_listener = socket.listen(0).unwrap();
        let _queued_connection = TcpStream::connect(silent_address).await.unwrap();

        let resolver = Resolver::new(move |_| Ok(vec![silent_address.ip(), working_address.ip()]));
        let connector = TcpConnector::with_resolver(resolver);
        let address = format!("host:{}", working_address.port());
        let connect = timeout(
            Duration::from_secs(60),
            connector.connect_to_address(&address),
        );
        let stream = connect.await.unwrap().unwrap();
        assert_eq!(stream.peer_addr().unwrap(), working_address);
    }
}
