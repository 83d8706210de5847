//! The network between simulated members, whose links can be closed, slow, narrow or lossy for a time.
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

use node_bin::listen::PeerNetwork;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::mpsc,
};
use transport_http::net::{Accepted, BoxFuture, BoxIo, Connector, PeerUrl};

use crate::{
    channel::{Receiver, Sender, Waiting, channel},
    system,
};

/// Most bytes in flight in one direction of a connection. Beyond it, the writer waits.
const PIPE_BYTES_MAX: usize = 64 << 10;
/// Most connections of a member that wait to be accepted.
const BACKLOG_MAX: usize = 128;
/// Time until TCP sends a lost packet again. It doubles with each further loss.
const RESEND: Duration = Duration::from_millis(200);
/// Most losses of one packet.
const LOSSES_MAX: usize = 4;
const CLIENT_PORT: &str = "2379";

/// A network that members can join.
#[derive(Clone, Default)]
pub struct Network(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    links: BTreeMap<(usize, usize), Link>,
    /// Where new connections to a member arrive.
    listening: BTreeMap<(usize, Door), Sender<End>>,
    /// Each direction of each connection, until nobody reads it any more.
    pipes: BTreeMap<usize, Pipe>,
    pipes_ever: usize,
    /// For each link, the bytes that were written to it, and when it has sent them all.
    traffic: BTreeMap<(usize, usize), (usize, Duration)>,
    /// Connections that cannot begin yet.
    connecting: Waiting,
}

/// What listens on a port.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Door {
    Peers,
    Clients,
}

/// The state of one direction between two members.
#[derive(Clone, Copy, Default, PartialEq)]
pub struct Link {
    /// No byte arrives.
    pub is_closed: bool,
    /// No connection can be opened in this direction.
    pub refuses: bool,
    /// Like `refuses`, but the connections that were opened in this direction are also reset.
    pub rejects: bool,
    /// Longest time that a packet takes.
    pub delay: Duration,
    /// Share of the packets that are lost.
    pub loss: f64,
    /// Its bandwidth in bytes per second, which all connections share.
    pub rate: Option<u64>,
}

impl Link {
    /// The time that the next packet takes.
    fn time(&self) -> Duration {
        let losses = (0..LOSSES_MAX).take_while(|_| rand::random_bool(self.loss));
        self.delay.mul_f64(rand::random()) + RESEND * ((1 << losses.count()) - 1)
    }
}

/// One direction of a connection.
struct Pipe {
    /// The members that write and read.
    link: (usize, usize),
    /// The members that opened and accepted the connection.
    opened: (usize, usize),
    /// What is on the way, with the time of its arrival.
    chunks: VecDeque<(Duration, Vec<u8>)>,
    bytes: usize,
    /// Nothing more will be written.
    is_finished: bool,
    reader: Waiting,
    writer: Waiting,
}

impl Pipe {
    fn finish(&mut self) {
        self.is_finished = true;
        self.reader.wake();
    }
}

impl Drop for Pipe {
    fn drop(&mut self) {
        self.reader.wake();
        self.writer.wake();
    }
}

impl Network {
    /// What a member needs to take part. Call it on the member's runtime.
    pub fn join(&self, member: usize) -> PeerNetwork {
        PeerNetwork {
            connector: Arc::new(Port {
                network: self.clone(),
                member,
            }),
            accepted: Some(self.listen(member, Door::Peers)),
        }
    }

    /// Opens a port, in place of what has listened there. Call it on the member's runtime.
    pub fn listen(&self, member: usize, door: Door) -> mpsc::Receiver<Accepted> {
        let (sender, connections) = channel();
        let earlier = self.0.lock().listening.insert((member, door), sender);
        earlier.iter().for_each(Sender::close);
        let (accepted, receiver) = mpsc::channel(BACKLOG_MAX);
        tokio::spawn(accept(connections, accepted));
        receiver
    }

    /// Closes all connections of a member, and refuses new ones until it joins again. Its last bytes still arrive.
    pub fn leave(&self, member: usize) {
        // Dropped without the lock, because it may hold connections.
        let _listeners = [Door::Peers, Door::Clients]
            .map(|door| self.0.lock().listening.remove(&(member, door)));
        let pipes = &mut self.0.lock().pipes;
        pipes.retain(|_, pipe| pipe.link.1 != member);
        let written = pipes.values_mut().filter(|pipe| pipe.link.0 == member);
        written.for_each(Pipe::finish);
    }

    /// Breaks all connections of a member. Bytes on the way are lost.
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

    /// Changes the direction from one member to another.
    pub fn set_link(&self, from: usize, to: usize, link: Link) {
        let state = &mut *self.0.lock();
        if state.links.insert((from, to), link) == Some(link) {
            return;
        }
        state.connecting.wake();
        if link.rejects {
            state.pipes.retain(|_, pipe| pipe.opened != (from, to));
        }
        let pipes = state.pipes.values_mut();
        for pipe in pipes.filter(|pipe| pipe.link == (from, to)) {
            pipe.reader.wake();
        }
    }
}

impl State {
    fn link(&self, from: usize, to: usize) -> Link {
        self.links.get(&(from, to)).copied().unwrap_or_default()
    }

    fn add_pipe(&mut self, link: (usize, usize), opened: (usize, usize)) -> usize {
        let pipe = Pipe {
            link,
            opened,
            chunks: VecDeque::new(),
            bytes: 0,
            is_finished: false,
            reader: Waiting::default(),
            writer: Waiting::default(),
        };
        self.pipes_ever += 1;
        self.pipes.insert(self.pipes_ever, pipe);
        self.pipes_ever
    }
}

/// Hands new connections over to the member.
async fn accept(mut connections: Receiver<End>, accepted: mpsc::Sender<Accepted>) {
    while let Some(connection) = connections.receive().await {
        let from = SocketAddr::from(([10, 0, 0, connection.peer as u8 + 1], 40_000));
        if accepted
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
    format!("http://{}2380", address(member))
}

/// The URL at which a healing member calls another one.
pub fn client_url(member: usize) -> String {
    format!("http://{}{CLIENT_PORT}", address(member))
}

/// The URL of a member after an update.
pub fn second_url(member: usize) -> String {
    format!("http://{}2381", address(member))
}

/// What all URLs of a member have before the port.
pub fn address(member: usize) -> String {
    format!("10.0.0.{}:", member + 1)
}

/// Where a member opens its connections.
struct Port {
    network: Network,
    member: usize,
}

impl Connector for Port {
    fn connect<'a>(&'a self, to: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(poll_fn(|context| {
            let Port { network, member } = self;
            let mut state = network.0.lock();
            let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
            let is_asked = |(peer, door): &(usize, Door)| {
                let port = to.authority().strip_prefix(&address(*peer));
                port.is_some_and(|port| (port == CLIENT_PORT) == (*door == Door::Clients))
            };
            let Some((peer, door)) = state.listening.keys().copied().find(is_asked) else {
                return Poll::Ready(Err(refused));
            };
            if state.link(*member, peer).refuses || state.link(*member, peer).rejects {
                return Poll::Ready(Err(refused));
            } else if state.link(*member, peer).is_closed || state.link(peer, *member).is_closed {
                state.connecting.add(context.waker());
                return Poll::Pending;
            }
            let there = state.add_pipe((*member, peer), (*member, peer));
            let back = state.add_pipe((peer, *member), (*member, peer));
            let end = |peer, reads, writes| End {
                network: network.clone(),
                peer,
                reads,
                writes,
            };
            let listener = state.listening[&(peer, door)].clone();
            // A listener that has ended drops the connection, which needs the lock.
            drop(state);
            listener.send(end(*member, there, back));
            Poll::Ready(Ok(Box::new(end(peer, back, there)) as BoxIo))
        }))
    }

    fn uses_sockets(&self) -> bool {
        false
    }
}

/// One end of a connection.
struct End {
    network: Network,
    peer: usize,
    /// The pipes that this end reads and writes.
    reads: usize,
    writes: usize,
}

impl AsyncRead for End {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let State { pipes, links, .. } = &mut *self.network.0.lock();
        let Some(pipe) = pipes.get_mut(&self.reads) else {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        };
        let is_closed = links.get(&pipe.link).is_some_and(|link| link.is_closed);
        if is_closed || (pipe.chunks.is_empty() && !pipe.is_finished) {
            pipe.reader.add(context.waker());
            return Poll::Pending;
        }
        let Some((arrival, chunk)) = pipe.chunks.front_mut() else {
            return Poll::Ready(Ok(()));
        };
        if system::now() < *arrival {
            pipe.reader.add(context.waker());
            pipe.reader.wake_at(*arrival);
            return Poll::Pending;
        }
        let count = chunk.len().min(buffer.remaining());
        buffer.put_slice(&chunk[..count]);
        chunk.drain(..count);
        if chunk.is_empty() {
            pipe.chunks.pop_front();
        }
        pipe.bytes -= count;
        pipe.writer.wake();
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for End {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let State {
            pipes,
            links,
            traffic,
            ..
        } = &mut *self.network.0.lock();
        let open = pipes.get_mut(&self.writes);
        let Some(pipe) = open.filter(|pipe| !pipe.is_finished) else {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        };
        let count = bytes.len().min(PIPE_BYTES_MAX - pipe.bytes);
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        } else if count == 0 {
            pipe.writer.add(context.waker());
            return Poll::Pending;
        }
        system::output(&bytes[..count]);
        let link = links.get(&pipe.link).copied().unwrap_or_default();
        let (carried, sent_at) = traffic.entry(pipe.link).or_default();
        *carried += count;
        *sent_at = link.rate.map_or(system::now(), |rate| {
            system::now().max(*sent_at) + Duration::from_secs_f64(count as f64 / rate as f64)
        });
        let arrival = *sent_at + link.time();
        // Bytes stay in order.
        let last = pipe.chunks.back().map(|(arrival, _)| *arrival);
        let arrival = arrival.max(last.unwrap_or_default());
        pipe.chunks.push_back((arrival, bytes[..count].to_vec()));
        pipe.bytes += count;
        pipe.reader.wake_at(arrival);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        if let Some(pipe) = self.network.0.lock().pipes.get_mut(&self.writes) {
            pipe.finish();
        }
        Poll::Ready(Ok(()))
    }
}

impl Drop for End {
    fn drop(&mut self) {
        let pipes = &mut self.network.0.lock().pipes;
        if let Some(pipe) = pipes.get_mut(&self.writes) {
            pipe.finish();
        }
        pipes.remove(&self.reads);
    }
}
