//! Traits for opening and accepting the transport's connections, which are plain byte streams.

use std::{
    future::Future,
    io,
    net::{IpAddr, SocketAddr},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncWrite};

use super::url::PeerUrl;
use crate::error::HandshakeError;

/// A byte stream to a peer.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// A type-erased byte stream to a peer.
pub type BoxIo = Box<dyn Io>;

/// A boxed future.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Opens connections to peers.
pub trait Connector: Send + Sync + 'static {
    /// Connects to the host and port of `url`. The caller sets the deadline and may drop the future.
    ///
    /// A connector without TLS must reject https URLs (see [`PeerUrl::require_plain`]). Where the network supports it,
    /// the connection is closed if sent data remains unacknowledged for `user_timeout`.
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>>;

    /// Like [`connect`](Connector::connect), but returns before any handshake, such as TLS. The caller applies a
    /// separate timeout to the handshake, which takes longer than connecting when the peer is busy.
    fn dial<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<Dialled<'a>>> {
        Box::pin(async move {
            let io = self.connect(url, user_timeout).await?;
            Ok(Box::pin(std::future::ready(Ok(io))) as Dialled<'a>)
        })
    }

    /// Whether connections need a runtime with an I/O driver, which simulations do not have. Defaults to true.
    fn uses_sockets(&self) -> bool {
        true
    }

    /// Returns a connector whose connections originate from the given local address, or `None` if this connector cannot
    /// choose its address.
    fn bound_to(&self, _local: IpAddr) -> Option<Arc<dyn Connector>> {
        None
    }
}

/// The pending handshake of a new connection. It resolves to the usable stream.
pub type Dialled<'a> = BoxFuture<'a, io::Result<BoxIo>>;

/// Accepts connections from peers.
pub trait Acceptor: Send + 'static {
    /// Accepts the next connection. `user_timeout` is the same as for a [`Connector`].
    ///
    /// Must be cancel-safe, and must not wait for bytes from the other side: [`Accepted::handshake`] does that.
    fn accept(
        &mut self,
        user_timeout: Duration,
    ) -> impl Future<Output = io::Result<Accepted>> + Send;

    /// Like [`accept`](Acceptor::accept), for a caller that layers another protocol, such as TLS, on the connection.
    /// Implementations must not check here whether the first bytes are HTTP.
    fn accept_to_wrap(
        &mut self,
        user_timeout: Duration,
    ) -> impl Future<Output = io::Result<Accepted>> + Send {
        self.accept(user_timeout)
    }
}

/// An accepted connection with a pending handshake.
pub struct Accepted {
    /// The remote address.
    pub remote: SocketAddr,
    /// Resolves to the usable stream. Await it in the connection's own task, with a timeout.
    pub handshake: BoxFuture<'static, Result<BoxIo, HandshakeError>>,
}

impl Accepted {
    /// Wraps a connection that needs no handshake.
    pub fn ready(io: impl Io + 'static, remote: SocketAddr) -> Accepted {
        Accepted {
            remote,
            handshake: Box::pin(std::future::ready(Ok(Box::new(io) as BoxIo))),
        }
    }
}
