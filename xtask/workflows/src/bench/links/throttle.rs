//! TCP relays that limit bandwidth and add latency. Each direction of a relay is one link, shared by all its
//! connections.
//!
//! The test kit's relay can only hold or drop the bytes of a connection. It does not model bytes in flight.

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

/// The maximum number of bytes per read.
const CHUNK_BYTES: usize = 64 << 10;
/// The size of the socket receive buffer in front of a link. A large buffer would hide the link's speed from the
/// sender.
const BUFFER_BYTES: u32 = 128 << 10;
/// The maximum number of bytes in flight in one direction of a connection. Bytes are released on delivery, which takes
/// half a round trip, so this is equivalent to a TCP window of twice the size.
const WINDOW_BYTES: usize = 4 << 20;
/// How late a timer may fire without reducing throughput.
const TIMER_SLACK: Duration = Duration::from_millis(5);

/// The properties of a link.
#[derive(Clone, Copy)]
pub struct LinkShape {
    pub bytes_per_second: f64,
    pub round_trip: Duration,
}

/// A set of relays with the same link shape. Dropping it closes their connections.
#[derive(Default)]
pub struct ThrottledRelays {
    /// `None` while the links are not throttled.
    shape: watch::Sender<Option<LinkShape>>,
    bytes_transferred: Arc<AtomicU64>,
    listeners: JoinSet<()>,
}

struct Link {
    shape: watch::Receiver<Option<LinkShape>>,
    bytes_transferred: Arc<AtomicU64>,
    /// When the link will have sent all the bytes that it has accepted.
    free_at: Mutex<Instant>,
}

impl ThrottledRelays {
    /// Opens a relay to `target_addr` and returns the relay's address. Must be called within the tokio runtime.
    pub fn add(&mut self, target_addr: SocketAddr) -> io::Result<SocketAddr> {
        let listen_socket = socket()?;
        listen_socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let listener = listen_socket.listen(128)?;
        let address = listener.local_addr()?;
        let links = Arc::new([(); 2].map(|()| Link {
            shape: self.shape.subscribe(),
            bytes_transferred: self.bytes_transferred.clone(),
            free_at: Mutex::new(Instant::now()),
        }));
        self.listeners.spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((dialer, _)) = listener.accept().await {
                connections.spawn(relay(dialer, target_addr, links.clone()));
                while connections.try_join_next().is_some() {}
            }
        });
        Ok(address)
    }

    pub fn set_shape(&self, shape: Option<LinkShape>) {
        self.shape.send_replace(shape);
    }

    /// Returns the total bytes transferred so far, in both directions of all relays.
    pub fn bytes_transferred(&self) -> u64 {
        self.bytes_transferred.load(Relaxed)
    }
}

fn socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_recv_buffer_size(BUFFER_BYTES)?;
    Ok(socket)
}

async fn relay(
    mut dialer: TcpStream,
    target_addr: SocketAddr,
    links: Arc<[Link; 2]>,
) -> io::Result<()> {
    let shape = *links[0].shape.borrow();
    // Simulate the TCP handshake.
    sleep(shape.map_or(Duration::ZERO, |shape| shape.round_trip)).await;
    let mut target = socket()?.connect(target_addr).await?;
    dialer.set_nodelay(true)?;
    target.set_nodelay(true)?;
    let (requests, to_dialer) = dialer.split();
    let (responses, to_target) = target.split();
    let forward_requests = links[0].forward(requests, to_target);
    tokio::try_join!(forward_requests, links[1].forward(responses, to_dialer)).map(drop)
}

impl Link {
    async fn forward(&self, mut source: ReadHalf<'_>, mut sink: WriteHalf<'_>) -> io::Result<()> {
        // The window bounds the channel.
        let window = Semaphore::new(WINDOW_BYTES);
        let (tx, mut rx) = mpsc::unbounded_channel();
        let window = &window;
        let read_loop = async move {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                let shape = *self.shape.borrow();
                // Read at most 10 ms worth of data, so that heartbeats on other connections are not starved.
                let max_len =
                    shape.map_or(CHUNK_BYTES, |shape| shape.bytes_per_second as usize / 100);
                let count = source.read(&mut buffer[..max_len.min(CHUNK_BYTES)]).await?;
                let permit = window.acquire_many(count as u32).await;
                let arrival = self.send(count).await;
                if count == 0
                    || tx
                        .send((arrival, buffer[..count].to_vec(), permit))
                        .is_err()
                {
                    return Ok(());
                }
            }
        };
        let write_loop = async {
            while let Some((arrival, bytes, _permit)) = rx.recv().await {
                sleep_if_future(arrival).await;
                sink.write_all(&bytes).await?;
            }
            sink.shutdown().await
        };
        tokio::try_join!(read_loop, write_loop).map(drop)
    }

    /// Waits until the link has sent `count` bytes. Returns their arrival time.
    async fn send(&self, count: usize) -> Instant {
        self.bytes_transferred.fetch_add(count as u64, Relaxed);
        let Some(shape) = *self.shape.borrow() else {
            return Instant::now();
        };
        let sent_at = {
            let mut free_at = self.free_at.lock().unwrap_or_else(PoisonError::into_inner);
            let send_time = Duration::from_secs_f64(count as f64 / shape.bytes_per_second);
            *free_at = (*free_at).max(Instant::now() - TIMER_SLACK) + send_time;
            *free_at
        };
        sleep_if_future(sent_at).await;
        Instant::now() + shape.round_trip / 2
    }
}

/// Sleeps until `time` unless it has passed, in which case tokio would still round up to the next millisecond.
async fn sleep_if_future(time: Instant) {
    if time > Instant::now() {
        sleep_until(time).await;
    }
}
