//! The traits by which the transport opens and accepts connections. It sees byte streams only.

use std::{future::Future, io, net::SocketAddr, pin::Pin, time::Duration};

use tokio::io::{AsyncRead, AsyncWrite};

use super::url::PeerUrl;
use crate::error::HandshakeError;

/// A byte stream to a peer.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Any byte stream to a peer.
pub type BoxIo = Box<dyn Io>;

/// A future on the heap.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Opens connections to peers.
pub trait Connector: Send + Sync + 'static {
    /// Connects to the host and port of `url`. The caller sets the deadline and may drop the future.
    ///
    /// A connector without TLS refuses an https URL ([`PeerUrl::require_plain`]). Where the network allows it, the
    /// connection is closed when the peer acknowledges nothing for `user_timeout`.
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>>;

    /// Like [`connect`](Connector::connect), but does not wait for the handshake of a protocol such as TLS. The caller
    /// gives the handshake a deadline of its own, because a busy peer takes longer for it than for the connection.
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

    /// Whether the connections need a runtime with an I/O driver. By default, true. A simulation has no such driver.
    fn uses_sockets(&self) -> bool {
        true
    }
}

/// A new connection whose handshake is still to be done. The future makes it usable.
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

    /// Like [`accept`](Acceptor::accept), for a caller that runs another protocol, such as TLS, on the connection. An
    /// acceptor that checks whether the first bytes are HTTP must not do so here.
    fn accept_to_wrap(
        &mut self,
        user_timeout: Duration,
    ) -> impl Future<Output = io::Result<Accepted>> + Send {
        self.accept(user_timeout)
    }
}

/// An accepted connection whose handshake is still to be done.
pub struct Accepted {
    /// The other side's address.
    pub remote: SocketAddr,
    /// Makes the connection usable. Await it in the connection's own task, under a deadline.
    pub handshake: BoxFuture<'static, Result<BoxIo, HandshakeError>>,
}

impl Accepted {
    /// A connection that needs no handshake.
    pub fn ready(io: impl Io + 'static, remote: SocketAddr) -> Accepted {
        Accepted {
            remote,
            handshake: Box::pin(std::future::ready(Ok(Box::new(io) as BoxIo))),
        }
    }
}
