//! The simulated sockets: turmoil's TCP behind the transport's connector and acceptor.
//!
//! turmoil delays, reorders, holds and drops segments. This module adds dials that wait while their SYN is lost, hosts
//! that are switched off, resets of open streams, and sockets that accept only a part of a write.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::Notify,
};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use transport_http::net::{Accepted, Acceptor, BoxFuture, BoxIo, Connector, PeerUrl};
use turmoil::net::{TcpListener, TcpStream};

use super::{MEMBERS, message::Id};

pub(crate) const PORT: u16 = 2380;
/// The maximum number of bytes that a socket accepts per write: unlimited, one TCP segment, or a small fraction of one.
/// The limits are assigned to connections round-robin.
const WRITE_LIMITS: [usize; 3] = [usize::MAX, 1460, 200];

pub(crate) fn host(id: Id) -> String {
    format!("m{id}")
}

pub(crate) fn url(id: Id, use_tls: bool) -> String {
    let scheme = if use_tls { "https" } else { "http" };
    format!("{scheme}://{}:{PORT}", host(id))
}

/// The state of the network, which all connectors share.
#[derive(Default)]
pub(crate) struct Network {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    /// Links that lose or hold packets. The two ends are in ascending order.
    blocked_links: BTreeSet<(Id, Id)>,
    /// Members whose port is closed.
    refusing_members: BTreeSet<Id>,
    /// Resets the open connections between two members, at the end of the first one.
    resets: BTreeMap<(Id, Id), CancellationToken>,
    connection_count: usize,
}

fn link_key(a: Id, b: Id) -> (Id, Id) {
    (a.min(b), a.max(b))
}

impl Network {
    /// Lets SYNs pass, or drops them.
    pub(crate) fn set_open(&self, a: Id, b: Id, open: bool) {
        let mut state = self.state.lock();
        if open {
            state.blocked_links.remove(&link_key(a, b));
        } else {
            state.blocked_links.insert(link_key(a, b));
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Whether connections to a member are refused.
    pub(crate) fn set_refusing(&self, id: Id, refusing: bool) {
        let mut state = self.state.lock();
        if refusing {
            state.refusing_members.insert(id);
        } else {
            state.refusing_members.remove(&id);
        }
    }

    /// Resets the connections of `local` to `remote`. turmoil decides how the other end notices.
    pub(crate) fn reset(&self, local: Id, remote: Id) {
        if let Some(reset_token) = self.state.lock().resets.remove(&(local, remote)) {
            reset_token.cancel();
        }
    }

    /// Waits until the link lets a SYN through. Fails if the target member refuses connections.
    async fn wait_until_reachable(&self, from: Id, to: Id) -> io::Result<()> {
        loop {
            let changed = self.changed.notified();
            {
                let state = self.state.lock();
                if !state.blocked_links.contains(&link_key(from, to)) {
                    if state.refusing_members.contains(&to) {
                        return Err(io::ErrorKind::ConnectionRefused.into());
                    }
                    return Ok(());
                }
            }
            changed.await;
        }
    }

    fn wrap(&self, stream: TcpStream, local: Id, remote: Id) -> Socket {
        let mut state = self.state.lock();
        let token = state.resets.entry((local, remote)).or_default().clone();
        state.connection_count += 1;
        Socket {
            stream,
            reset: Box::pin(token.cancelled_owned()),
            write_limit: WRITE_LIMITS[state.connection_count % WRITE_LIMITS.len()],
        }
    }
}

/// The connector of one member.
pub(crate) struct SimConnector {
    pub local: Id,
    pub network: Arc<Network>,
}

impl Connector for SimConnector {
    fn connect<'a>(&'a self, url: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            let remote = (1..=MEMBERS).find(|id| host(*id) == url.host());
            let remote = remote.ok_or(io::ErrorKind::NotFound)?;
            self.network
                .wait_until_reachable(self.local, remote)
                .await?;
            let stream = TcpStream::connect((url.host(), url.port())).await?;
            Ok(Box::new(self.network.wrap(stream, self.local, remote)) as BoxIo)
        })
    }
}

/// The acceptor of one member.
pub(crate) struct SimAcceptor {
    pub local: Id,
    pub listener: TcpListener,
    pub network: Arc<Network>,
}

impl Acceptor for SimAcceptor {
    async fn accept(&mut self, _: Duration) -> io::Result<Accepted> {
        let (stream, from) = self.listener.accept().await?;
        let name = turmoil::reverse_lookup(from.ip());
        let remote = (1..=MEMBERS).find(|id| Some(host(*id)) == name);
        let remote = remote.ok_or(io::ErrorKind::NotFound)?;
        let socket = self.network.wrap(stream, self.local, remote);
        Ok(Accepted::ready(socket, from))
    }
}

/// A simulated socket that can be reset.
struct Socket {
    stream: TcpStream,
    reset: Pin<Box<WaitForCancellationFutureOwned>>,
    write_limit: usize,
}

impl Socket {
    fn poll_reset(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.reset.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionReset.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_reset(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_reset(cx)?;
        let len = buf.len().min(self.write_limit);
        Pin::new(&mut self.stream).poll_write(cx, &buf[..len])
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
