//! An in-memory network for tests, which connects transports in one process without sockets.
//!
//! With a paused tokio clock, hours pass in milliseconds. Tests can [`cut`](MemoryNetwork::cut) connections or let them
//! [`swallow`](MemoryNetwork::swallow) all data.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf},
    sync::mpsc,
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::{Accepted, Acceptor, BoxFuture, BoxIo, Connector, PeerUrl};

/// Maximum number of bytes in flight in each direction of a connection. At the limit, the writer waits.
pub const CONNECTION_BYTES_MAX: usize = 64 << 10;
/// Maximum number of unaccepted connections per listener. At the limit, a dial waits.
pub const BACKLOG_MAX: usize = 128;

/// An in-memory network. Clones refer to the same network.
///
/// As a [`Connector`] it connects to its own listeners, without TLS. For TLS on top of it, see
/// [`TlsConnector::over`](crate::tls::TlsConnector::over).
///
/// ```
/// # use std::{sync::Arc, time::Duration};
/// # use transport_http::{PeerBody, Transport, TransportConfig, net::memory::MemoryNetwork, serve_peers};
/// # use transport_core::{ClusterId, MemberId};
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// tokio::time::pause();
/// let network = MemoryNetwork::default();
/// for id in [1, 2] {
///     let listener = network.listen(([10, 0, 0, id], 2380).into())?;
///     let mut config = TransportConfig::new(MemberId(id.into()), ClusterId(7));
///     config.connector = Arc::new(network.clone());
///     let (transport, _) = Transport::start_with_events(config)?;
///     let peer = 3 - id;
///     transport.add_peer(MemberId(peer.into()), &[format!("http://10.0.0.{peer}:2380")])?;
///     let fallback = |_| async { http::Response::new(PeerBody::empty()) };
///     tokio::spawn(serve_peers(listener, transport, fallback, Default::default()));
/// }
/// // An hour later, each member still has its first three connections: two streams and a prober.
/// tokio::time::sleep(Duration::from_secs(3600)).await;
/// assert_eq!(network.opened(), 6);
/// // After a cut, all of them are opened again.
/// network.cut();
/// tokio::time::sleep(Duration::from_secs(5)).await;
/// assert_eq!(network.opened(), 12);
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Default)]
pub struct MemoryNetwork {
    shared: Arc<NetworkState>,
    /// Source address of the connections opened through this clone.
    local: Option<IpAddr>,
}

#[derive(Default)]
struct NetworkState {
    listeners: Mutex<BTreeMap<SocketAddr, mpsc::Sender<Accepted>>>,
    opened_count: AtomicUsize,
    /// Fault state assigned to newly opened connections.
    faults: Mutex<Arc<Faults>>,
}

/// Injected faults shared by a group of connections.
#[derive(Default)]
struct Faults {
    blackholed: AtomicBool,
    cut: CancellationToken,
}

impl MemoryNetwork {
    /// Listens on an address until the listener is dropped.
    pub fn listen(&self, address: SocketAddr) -> io::Result<MemoryListener> {
        let mut listeners = self.shared.listeners.lock();
        if listeners
            .get(&address)
            .is_some_and(|listener| !listener.is_closed())
        {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let (sender, backlog) = mpsc::channel(BACKLOG_MAX);
        listeners.insert(address, sender);
        Ok(MemoryListener { address, backlog })
    }

    /// A handle to the same network whose connections have `local` as their source address. By default the source
    /// address is the destination address.
    pub fn with_source_address(&self, local: IpAddr) -> MemoryNetwork {
        MemoryNetwork {
            local: Some(local),
            ..self.clone()
        }
    }

    /// Number of connections opened so far.
    pub fn opened(&self) -> usize {
        self.shared.opened_count.load(Ordering::SeqCst)
    }

    /// Resets all open connections, at both ends. New connections work.
    pub fn cut(&self) {
        self.replace_faults().cut.cancel();
    }

    /// Makes all open connections accept writes and deliver nothing, without closing them. New connections work.
    pub fn swallow(&self) {
        self.replace_faults()
            .blackholed
            .store(true, Ordering::SeqCst);
    }

    /// Returns the fault state shared by the open connections, and installs a fresh one for connections opened later.
    fn replace_faults(&self) -> Arc<Faults> {
        std::mem::take(&mut *self.shared.faults.lock())
    }
}

impl Connector for MemoryNetwork {
    fn connect<'a>(&'a self, url: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            url.require_plain()?;
            let refused = || io::Error::from(io::ErrorKind::ConnectionRefused);
            let address: SocketAddr = url.authority().parse().map_err(|_| refused())?;
            let registered = self.shared.listeners.lock().get(&address).cloned();
            let listener = registered.ok_or_else(refused)?;
            let (client, server) = tokio::io::duplex(CONNECTION_BYTES_MAX);
            let faults = Arc::clone(&self.shared.faults.lock());
            let client = MemoryIo::new(client, &faults);
            let from = self.local.map_or(address, |local| (local, 0).into());
            let accepted = Accepted::ready(MemoryIo::new(server, &faults), from);
            listener.send(accepted).await.map_err(|_| refused())?;
            self.shared.opened_count.fetch_add(1, Ordering::SeqCst);
            Ok(Box::new(client) as BoxIo)
        })
    }
}

/// Accepts the connections to one address of a [`MemoryNetwork`].
pub struct MemoryListener {
    address: SocketAddr,
    backlog: mpsc::Receiver<Accepted>,
}

impl MemoryListener {
    /// The address it listens on.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

impl Acceptor for MemoryListener {
    async fn accept(&mut self, _: Duration) -> io::Result<Accepted> {
        match self.backlog.recv().await {
            Some(accepted) => Ok(accepted),
            // All handles to the network have been dropped, so no connection can arrive.
            None => std::future::pending().await,
        }
    }
}

/// One end of a connection.
struct MemoryIo {
    io: DuplexStream,
    faults: Arc<Faults>,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl MemoryIo {
    fn new(io: DuplexStream, faults: &Arc<Faults>) -> Self {
        MemoryIo {
            io,
            faults: Arc::clone(faults),
            cut: Box::pin(faults.cut.clone().cancelled_owned()),
        }
    }

    fn check_reset(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.cut.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionReset.into()),
            Poll::Pending => Ok(()),
        }
    }

    fn is_blackholed(&self) -> bool {
        self.faults.blackholed.load(Ordering::SeqCst)
    }
}

impl AsyncRead for MemoryIo {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_reset(cx)?;
        Pin::new(&mut self.io).poll_read(cx, buf)
    }
}

impl AsyncWrite for MemoryIo {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.check_reset(cx)?;
        if self.is_blackholed() {
            return Poll::Ready(Ok(buf.len()));
        }
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check_reset(cx)?;
        if self.is_blackholed() {
            return Poll::Ready(Ok(bufs.iter().map(|buf| buf.len()).sum()));
        }
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_blackholed() {
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(5);

    async fn connection(network: &MemoryNetwork) -> (BoxIo, BoxIo) {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let mut listener = network.listen(address).unwrap();
        let url = PeerUrl::parse("http://127.0.0.1:1").unwrap();
        let client = network.connect(&url, TIMEOUT).await.unwrap();
        let accepted = listener.accept(TIMEOUT).await.unwrap();
        (client, accepted.handshake.await.unwrap())
    }

    #[tokio::test]
    async fn an_address_has_one_listener_until_that_is_dropped() {
        let network = MemoryNetwork::default();
        let url = PeerUrl::parse("http://127.0.0.1:1").unwrap();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let error = network.connect(&url, TIMEOUT).await.err().unwrap();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
        let listener = network.listen(address).unwrap();
        assert_eq!(listener.local_addr(), address);
        assert!(network.listen(address).is_err());
        drop(listener);
        assert!(network.connect(&url, TIMEOUT).await.is_err());
        assert!(network.listen(address).is_ok());
        assert_eq!(network.opened(), 0);
    }

    #[tokio::test]
    async fn cutting_the_network_resets_open_connections_but_allows_new_ones() {
        let network = MemoryNetwork::default();
        let (mut client, mut server) = connection(&network).await;
        client.write_all(b"ping").await.unwrap();
        let mut buf = [0; 4];
        server.read_exact(&mut buf).await.unwrap();
        let reader = tokio::spawn(async move { server.read_u8().await });
        tokio::task::yield_now().await;
        network.cut();
        let error = reader.await.unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        assert!(client.write_all(b"ping").await.is_err());
        let (mut client, mut server) = connection(&network).await;
        client.write_all(b"pong").await.unwrap();
        server.read_exact(&mut buf).await.unwrap();
        assert_eq!((&buf, network.opened()), (b"pong", 2));
    }

    #[tokio::test(start_paused = true)]
    async fn blackholed_bytes_are_accepted_and_never_arrive() {
        let network = MemoryNetwork::default();
        let (mut client, mut server) = connection(&network).await;
        network.swallow();
        client
            .write_all(&[0; 2 * CONNECTION_BYTES_MAX])
            .await
            .unwrap();
        client.shutdown().await.unwrap();
        let result = tokio::time::timeout(TIMEOUT, server.read_u8()).await;
        assert!(result.is_err());
    }
}
