//! The baseline for maximum throughput: sends the same frames over plain TCP, with one buffer for writes and one for
//! reads.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
};

use parking_lot::Mutex as SyncMutex;
use testkit::raftpb;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp::OwnedWriteHalf},
    sync::Mutex,
};
use transport_core::frame::MsgAppEncoder;

use bytes::{Bytes, BytesMut};

use crate::load::{BenchTransport, Load, MAX_BATCH};

/// Size of a write, and of the read buffer.
const CHUNK_BYTES: usize = 256 << 10;
/// Size of a response: a length prefix and a small message.
const RESPONSE_BYTES: usize = 22;

pub(crate) struct Tcp {
    shared: Arc<Shared>,
}

#[derive(Default)]
struct Shared {
    load: Load,
    frame_bytes: AtomicUsize,
    /// The frames of one batch.
    frames: SyncMutex<Bytes>,
    request_writer: Mutex<Option<OwnedWriteHalf>>,
}

impl Shared {
    async fn send(&self, messages: u64) -> io::Result<()> {
        let frames = self.frames.lock().clone();
        let bytes = &frames[..messages as usize * self.frame_bytes.load(SeqCst)];
        let mut request_writer = self.request_writer.lock().await;
        let request_writer = request_writer.as_mut().ok_or(io::ErrorKind::NotConnected)?;
        for chunk in bytes.chunks(CHUNK_BYTES) {
            request_writer.write_all(chunk).await?;
        }
        Ok(())
    }

    /// Counts received messages, and responds to them in round-trip mode.
    async fn receive(
        &self,
        mut request_reader: TcpStream,
        mut response_writer: TcpStream,
    ) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK_BYTES];
        let mut leftover_bytes = 0;
        loop {
            let bytes_read = request_reader.read(&mut buffer).await?;
            if bytes_read == 0 {
                return Ok(());
            }
            let frame_bytes = self.frame_bytes.load(SeqCst);
            let messages = (leftover_bytes + bytes_read) / frame_bytes;
            leftover_bytes = (leftover_bytes + bytes_read) % frame_bytes;
            if messages == 0 {
                continue;
            }
            self.load.record_received(messages as u64);
            if self.load.is_round_trip.load(SeqCst) {
                response_writer.write_all(&[0; RESPONSE_BYTES]).await?;
            }
        }
    }

    /// Sends the next message of a round trip.
    async fn send_on_response(&self, mut response_reader: TcpStream) -> io::Result<()> {
        let mut buffer = [0; RESPONSE_BYTES];
        loop {
            response_reader.read_exact(&mut buffer).await?;
            if self.load.record_response() {
                self.send(1).await?;
            }
        }
    }
}

impl Tcp {
    pub(crate) async fn start() -> io::Result<Tcp> {
        let (request_writer, request_reader) = connected_pair().await?;
        let (response_writer, response_reader) = connected_pair().await?;
        let shared = Arc::<Shared>::default();
        let (_, request_writer) = request_writer.into_split();
        *shared.request_writer.lock().await = Some(request_writer);
        let receiver = Arc::clone(&shared);
        tokio::spawn(async move { receiver.receive(request_reader, response_writer).await });
        let sender = Arc::clone(&shared);
        tokio::spawn(async move { sender.send_on_response(response_reader).await });
        Ok(Tcp { shared })
    }
}

async fn connected_pair() -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let client = TcpStream::connect(listener.local_addr()?).await?;
    let (server, _) = listener.accept().await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    Ok((client, server))
}

impl BenchTransport for Tcp {
    fn load(&self) -> &Load {
        &self.shared.load
    }

    fn prepare(&self, size: usize) {
        let mut frame = BytesMut::new();
        let mut encoder = MsgAppEncoder::new();
        for index in 0..2 {
            // The second frame is compact.
            frame.clear();
            let entry = raftpb::entry(1_000_001 + index, 1, vec![0; size]);
            let append = raftpb::append(0, 0, 1_000_000 + index, 1, vec![entry]);
            if let Err(error) = encoder.encode(&append, &mut frame) {
                panic!("an append cannot be encoded: {error}");
            }
        }
        self.shared.frame_bytes.store(frame.len(), SeqCst);
        *self.shared.frames.lock() = frame.repeat(MAX_BATCH as usize).into();
    }

    async fn send(&self, messages: u64) {
        if let Err(error) = self.shared.send(messages).await {
            panic!("the connection broke: {error}");
        }
    }

    fn harness_allocations(&self, _: u64, _: u64) -> u64 {
        0
    }
}
