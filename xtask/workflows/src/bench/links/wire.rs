//! TCP relays with a rate and a delay. Each direction of a relay is one link, which its connections share.
//!
//! The kit's relay holds or drops the bytes of one connection. It has no queue in which bytes travel.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{
        TcpSocket, TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{Semaphore, mpsc, watch},
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

/// Most bytes of one read.
const PIECE_BYTES: usize = 64 << 10;
/// The socket buffer before a link. A large one would hide the link from the sender.
const BUFFER_BYTES: u32 = 128 << 10;
/// Most bytes on their way in one direction of a connection: what Linux lets a sender have by default.
const WINDOW_BYTES: usize = 4 << 20;
/// A timer may be so late without a loss of rate.
const SLACK: Duration = Duration::from_millis(5);

/// The properties of a link.
#[derive(Clone, Copy)]
pub struct Shape {
    pub bytes_per_second: f64,
    pub round_trip: Duration,
}

/// Relays of one shape. Dropping them closes their connections.
#[derive(Default)]
pub struct Wires {
    /// `None` while they are as fast as they can be.
    shape: watch::Sender<Option<Shape>>,
    carried: Arc<AtomicU64>,
    listeners: JoinSet<()>,
}

struct Link {
    shape: watch::Receiver<Option<Shape>>,
    carried: Arc<AtomicU64>,
    /// When it has sent all that it has taken.
    free_at: Mutex<Instant>,
}

impl Wires {
    /// Opens a relay to an address, and returns its own. Call it on the runtime.
    pub fn add(&mut self, to: SocketAddr) -> io::Result<SocketAddr> {
        let near = socket()?;
        near.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let listener = near.listen(128)?;
        let address = listener.local_addr()?;
        let links = Arc::new([(); 2].map(|()| Link {
            shape: self.shape.subscribe(),
            carried: self.carried.clone(),
            free_at: Mutex::new(Instant::now()),
        }));
        self.listeners.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((dialer, _)) = listener.accept().await {
                connections.spawn(relay(dialer, to, links.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(address)
    }

    pub fn set(&self, shape: Option<Shape>) {
        self.shape.send_replace(shape);
    }

    /// Bytes in both directions of all relays so far.
    pub fn carried(&self) -> u64 {
        self.carried.load(Relaxed)
    }
}

fn socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    Ok(socket)
}

async fn relay(mut dialer: TcpStream, to: SocketAddr, links: Arc<[Link; 2]>) -> io::Result<()> {
    let shape = *links[0].shape.borrow();
    // The handshake of TCP.
    sleep(shape.map_or(Duration::ZERO, |shape| shape.round_trip)).await;
    let mut target = socket()?.connect(to).await?;
    dialer.set_nodelay(true)?;
    target.set_nodelay(true)?;
    let (requests, to_dialer) = dialer.split();
    let (responses, to_target) = target.split();
    let forth = links[0].carry(requests, to_target);
    tokio::try_join!(forth, links[1].carry(responses, to_dialer)).map(drop)
}

impl Link {
    async fn carry(&self, mut source: ReadHalf<'_>, mut sink: WriteHalf<'_>) -> io::Result<()> {
        // The window bounds the channel.
        let window = Semaphore::new(WINDOW_BYTES);
        let (sent, mut arriving) = mpsc::unbounded_channel();
        let window = &window;
        let sending = async move {
            let mut buffer = vec![0; PIECE_BYTES];
            loop {
                let shape = *self.shape.borrow();
                // At most 10 ms, so that heartbeats get their turn.
                let most = shape.map_or(PIECE_BYTES, |it| it.bytes_per_second as usize / 100);
                let count = source.read(&mut buffer[..most.min(PIECE_BYTES)]).await?;
                let room = window.acquire_many(count as u32).await;
                let arrival = self.send(count).await;
                if count == 0
                    || sent
                        .send((arrival, buffer[..count].to_vec(), room))
                        .is_err()
                {
                    return Ok(());
                }
            }
        };
        let receiving = async {
            while let Some((arrival, bytes, _room)) = arriving.recv().await {
                until(arrival).await;
                sink.write_all(&bytes).await?;
            }
            sink.shutdown().await
        };
        tokio::try_join!(sending, receiving).map(drop)
    }

    /// Waits until the link has sent these bytes. Returns when they arrive.
    async fn send(&self, count: usize) -> Instant {
        self.carried.fetch_add(count as u64, Relaxed);
        let Some(shape) = *self.shape.borrow() else {
            return Instant::now();
        };
        let sent_at = {
            let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
            let takes = Duration::from_secs_f64(count as f64 / shape.bytes_per_second);
            *free_at = (*free_at).max(Instant::now() - SLACK) + takes;
            *free_at
        };
        until(sent_at).await;
        Instant::now() + shape.round_trip / 2
    }
}

/// tokio would round a time that has passed up to its next millisecond.
async fn until(time: Instant) {
    if time > Instant::now() {
        sleep_until(time).await;
    }
}
