//! The network between simulated members. Links can temporarily be blocked, slow, bandwidth-limited or lossy.
//!
//! Members see TCP, which hides lost packets: while a direction is closed, its bytes wait, and members notice it only by
//! their timeouts. Member 0 has the address 10.0.0.1:2380, member 1 has 10.0.0.2:2380, and so on.
//! Port 2379 is for clients, and all other ports of an address lead to the peer port.

use std::{
    collections::{BTreeMap, VecDeque},
    future::poll_fn,
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use node_embed::PeerNetwork;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
};
use transport_http::net::{Accepted, BoxFuture, BoxIo, Connector, PeerUrl};

use crate::{
    channel::{Receiver, Sender, Waiters, channel},
    system,
};

/// Maximum number of bytes in flight in one direction of a connection. Beyond that, the writer blocks.
const MAX_PIPE_BYTES: usize = 64 << 10;
/// Maximum number of a member's connections that are waiting to be accepted.
const MAX_BACKLOG: usize = 128;
/// Time until TCP retransmits a lost packet. It doubles with each further loss.
const RETRANSMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// Maximum number of times that one packet is lost.
const MAX_LOSSES: usize = 4;
const CLIENT_PORT: &str = "2379";

/// A network that members can join.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    links: BTreeMap<(usize, usize), Link>,
    /// Where new connections to a member arrive.
    listeners: BTreeMap<(usize, PortKind), Sender<Endpoint>>,
    /// Each direction of each connection, until nobody reads it any more.
    pipes: BTreeMap<usize, Pipe>,
    last_pipe_id: usize,
    /// For each link, the number of bytes written to it, and when it will have sent them all.
    traffic: BTreeMap<(usize, usize), (usize, Duration)>,
    /// Connection attempts that cannot proceed yet.
    connecting: Waiters,
}

/// What listens on a port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PortKind {
    Peers,
    Clients,
}

/// The state of one direction between two members.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct Link {
    /// No bytes are delivered.
    pub is_closed: bool,
    /// No connection can be opened in this direction.
    pub refuses_connections: bool,
    /// Like `refuses_connections`, but existing connections that were opened in this direction are also reset.
    pub resets_connections: bool,
    /// Maximum latency of a packet.
    pub max_latency: Duration,
    /// Fraction of packets that are lost.
    pub loss: f64,
    /// Its bandwidth in bytes per second, which all connections share.
    pub rate: Option<u64>,
}

impl Link {
    /// Returns the latency of the next packet.
    fn sample_latency(&self) -> Duration {
        let losses = (0..MAX_LOSSES).take_while(|_| rand::random_bool(self.loss));
        self.max_latency.mul_f64(rand::random()) + RETRANSMIT_TIMEOUT * ((1 << losses.count()) - 1)
    }
}

/// One direction of a connection.
struct Pipe {
    /// The members that write and read.
    link: (usize, usize),
    /// The members that opened and accepted the connection.
    endpoints: (usize, usize),
    /// The data in flight, with arrival times.
    chunks: VecDeque<(Duration, Vec<u8>)>,
    bytes: usize,
    /// Nothing more will be written.
    is_finished: bool,
    read_waiters: Waiters,
    write_waiters: Waiters,
}

impl Pipe {
    fn finish(&mut self) {
        self.is_finished = true;
        self.read_waiters.wake();
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.read_waiters.wake();
        self.write_waiters.wake();
    }
}

impl Network {
    /// Returns what a member needs to use the network. Call it on the member's runtime.
    pub fn join(&self, member: usize) -> PeerNetwork {
        PeerNetwork {
            connector: Arc::new(MemberConnector {
                network: self.clone(),
                member,
            }),
            accepted: Some(self.listen(member, PortKind::Peers)),
        }
    }

    /// Opens a port, replacing any previous listener. Call it on the member's runtime.
    pub fn listen(&self, member: usize, port_kind: PortKind) -> mpsc::Receiver<Accepted> {
        let (sender, connections) = channel();
        let previous = self.0.lock().listeners.insert((member, port_kind), sender);
        previous.iter().for_each(Sender::close);
        let (accepted_tx, receiver) = mpsc::channel(MAX_BACKLOG);
        tokio::spawn(accept(connections, accepted_tx));
        receiver
    }

    /// Closes all connections of a member, and refuses new ones until it joins again. Its last bytes still arrive.
    pub fn leave(&self, member: usize) {
        // Dropped without the lock, because it may hold connections.
        let _listeners = [PortKind::Peers, PortKind::Clients]
            .map(|port_kind| self.0.lock().listeners.remove(&(member, port_kind)));
        let pipes = &mut self.0.lock().pipes;
        pipes.retain(|_, pipe| pipe.link.1 != member);
        let outgoing = pipes.values_mut().filter(|pipe| pipe.link.0 == member);
        outgoing.for_each(Pipe::finish);
    }

    /// Resets all connections of a member. Bytes in flight are lost.
    pub fn reset(&self, member: usize) {
        let pipes = &mut self.0.lock().pipes;
        pipes.retain(|_, pipe| pipe.link.0 != member && pipe.link.1 != member);
    }

    /// The bytes that each link has carried.
    pub fn traffic(&self) -> BTreeMap<(usize, usize), usize> {
        let traffic = &self.0.lock().traffic;
        traffic
            .iter()
            .map(|(link, (bytes, _))| (*link, *bytes))
            .collect()
    }

    /// Sets the state of the link from one member to another.
    pub fn set_link(&self, from: usize, to: usize, link: Link) {
        let state = &mut *self.0.lock();
        if state.links.insert((from, to), link) == Some(link) {
            return;
        }
        state.connecting.wake();
        if link.resets_connections {
            state.pipes.retain(|_, pipe| pipe.endpoints != (from, to));
        }
        let pipes = state.pipes.values_mut();
        for pipe in pipes.filter(|pipe| pipe.link == (from, to)) {
            pipe.read_waiters.wake();
        }
    }
}

impl State {
    fn link(&self, from: usize, to: usize) -> Link {
        self.links.get(&(from, to)).copied().unwrap_or_default()
    }

    fn add_pipe(&mut self, link: (usize, usize), endpoints: (usize, usize)) -> usize {
        let pipe = Pipe {
            link,
            endpoints,
            chunks: VecDeque::new(),
            bytes: 0,
            is_finished: false,
            read_waiters: Waiters::default(),
            write_waiters: Waiters::default(),
        };
        self.last_pipe_id += 1;
        self.pipes.insert(self.last_pipe_id, pipe);
        self.last_pipe_id
    }
}

/// Forwards new connections to the member.
async fn accept(mut connections: Receiver<Endpoint>, accepted_tx: mpsc::Sender<Accepted>) {
    while let Some(connection) = connections.receive().await {
        let from = SocketAddr::from(([10, 0, 0, connection.peer as u8 + 1], 40_000));
        if accepted_tx
            .send(Accepted::ready(connection, from))
            .await
            .is_err()
        {
            return;
        }
    }
}

/// The first URL of a member.
pub fn url(member: usize) -> String {
    format!("http://{}2380", address_prefix(member))
}

/// The URL at which a self-healing member contacts another member.
pub fn client_url(member: usize) -> String {
    format!("http://{}{CLIENT_PORT}", address_prefix(member))
}

/// The URL of a member after an update.
pub fn second_url(member: usize) -> String {
    format!("http://{}2381", address_prefix(member))
}

/// The part that precedes the port in all URLs of a member.
pub fn address_prefix(member: usize) -> String {
    format!("10.0.0.{}:", member + 1)
}

/// Opens a member's outgoing connections.
struct MemberConnector {
    network: Network,
    member: usize,
}

impl Connector for MemberConnector {
    fn connect<'a>(&'a self, to: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(poll_fn(|cx| {
            let MemberConnector { network, member } = self;
            let mut state = network.0.lock();
            let refused_error = io::Error::from(io::ErrorKind::ConnectionRefused);
            let is_target = |(peer, port_kind): &(usize, PortKind)| {
                let port = to.authority().strip_prefix(&address_prefix(*peer));
                port.is_some_and(|port| (port == CLIENT_PORT) == (*port_kind == PortKind::Clients))
            };
            let Some((peer, port_kind)) = state.listeners.keys().copied().find(is_target) else {
                return Poll::Ready(Err(refused_error));
            };
            if state.link(*member, peer).refuses_connections
                || state.link(*member, peer).resets_connections
            {
                return Poll::Ready(Err(refused_error));
            } else if state.link(*member, peer).is_closed || state.link(peer, *member).is_closed {
                state.connecting.add(cx.waker());
                return Poll::Pending;
            }
            let outbound = state.add_pipe((*member, peer), (*member, peer));
            let inbound = state.add_pipe((peer, *member), (*member, peer));
            let endpoint = |peer, read_pipe, write_pipe| Endpoint {
                network: network.clone(),
                peer,
                read_pipe,
                write_pipe,
            };
            let listener = state.listeners[&(peer, port_kind)].clone();
            // A closed listener drops the connection, which takes the lock.
            drop(state);
            listener.send(endpoint(*member, outbound, inbound));
            Poll::Ready(Ok(Box::new(endpoint(peer, inbound, outbound)) as BoxIo))
        }))
    }

    fn uses_sockets(&self) -> bool {
        false
    }
}

/// One end of a connection.
struct Endpoint {
    network: Network,
    peer: usize,
    /// The pipes that this end reads and writes.
    read_pipe: usize,
    write_pipe: usize,
}

impl AsyncRead for Endpoint {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let State { pipes, links, .. } = &mut *self.network.0.lock();
        let Some(pipe) = pipes.get_mut(&self.read_pipe) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let is_closed = links.get(&pipe.link).is_some_and(|link| link.is_closed);
        if is_closed || (pipe.chunks.is_empty() && !pipe.is_finished) {
            pipe.read_waiters.add(cx.waker());
            return Poll::Pending;
        }
        let Some((arrival, chunk)) = pipe.chunks.front_mut() else {
            return Poll::Ready(Ok(()));
        };
        if system::now() < *arrival {
            pipe.read_waiters.add(cx.waker());
            pipe.read_waiters.wake_at(*arrival);
            return Poll::Pending;
        }
        let count = chunk.len().min(buffer.remaining());
        buffer.put_slice(&chunk[..count]);
        chunk.drain(..count);
        if chunk.is_empty() {
            pipe.chunks.pop_front();
        }
        pipe.bytes -= count;
        pipe.write_waiters.wake();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Endpoint {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let State {
            pipes,
            links,
            traffic,
            ..
        } = &mut *self.network.0.lock();
        let write_end = pipes.get_mut(&self.write_pipe);
        let Some(pipe) = write_end.filter(|pipe| !pipe.is_finished) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let count = bytes.len().min(MAX_PIPE_BYTES - pipe.bytes);
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        } else if count == 0 {
            pipe.write_waiters.add(cx.waker());
            return Poll::Pending;
        }
        system::record_output(&bytes[..count]);
        let link = links.get(&pipe.link).copied().unwrap_or_default();
        let (total_bytes, sent_at) = traffic.entry(pipe.link).or_default();
        *total_bytes += count;
        *sent_at = link.rate.map_or(system::now(), |rate| {
            system::now().max(*sent_at) + Duration::from_secs_f64(count as f64 / rate as f64)
        });
        let arrival = *sent_at + link.sample_latency();
        // Bytes stay in order.
        let last_arrival = pipe.chunks.back().map(|(arrival, _)| *arrival);
        let arrival = arrival.max(last_arrival.unwrap_or_default());
        pipe.chunks.push_back((arrival, bytes[..count].to_vec()));
        pipe.bytes += count;
        pipe.read_waiters.wake_at(arrival);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(pipe) = self.network.0.lock().pipes.get_mut(&self.write_pipe) {
            pipe.finish();
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for Endpoint {
    fn drop(&mut self) {
        let pipes = &mut self.network.0.lock().pipes;
        if let Some(pipe) = pipes.get_mut(&self.write_pipe) {
            pipe.finish();
        }
        pipes.remove(&self.read_pipe);
    }
}
