//! Snapshots over slow links and between members that pause, on a network in memory with a paused clock.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::oneshot,
    time::{Instant, sleep},
};
use transport_core::{
    MemberId,
    frame::snapshot::encode_envelope,
    raftpb::{Message, decode_message},
};
use transport_http::{
    NoSnapshots, OutgoingSnapshot, SnapshotSink, SnapshotSource, SnapshotStatus, SnapshotWriter,
    net::{
        Acceptor, BoxFuture, BoxIo, Connector, PeerUrl,
        memory::{MemoryListener, MemoryNetwork},
    },
};

use crate::common::{
    Member, Report,
    memory::{listen, member},
    raw, snapshot,
};

const DELIVERED: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";
const PIECE_BYTES: usize = 256 << 10;
/// A pause that is longer than the read and write timeouts, and shorter than the deadline for a chunk.
const PAUSE: Duration = Duration::from_secs(25);

/// Accepts connections until one posts to `path`, and returns it with its head. The others stay open without an answer.
async fn posted(peer: &mut MemoryListener, path: &str, others: &mut Vec<BoxIo>) -> (BoxIo, String) {
    loop {
        let accepted = peer.accept(Duration::ZERO).await.unwrap();
        let mut io = accepted.handshake.await.unwrap();
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(io.read_u8().await.unwrap());
        }
        let head = String::from_utf8(head).unwrap();
        if head.starts_with(&format!("POST {path} ")) {
            return (io, head);
        }
        others.push(io);
    }
}

/// A snapshot message that contains the whole state.
fn large_snapshot() -> Message {
    let mut message = snapshot(1, 2, 9);
    if let Some(snapshot) = &mut message.snapshot {
        snapshot.data = Bytes::from(vec![7; 12 * PIECE_BYTES]);
    }
    message
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_message_may_take_long_if_it_makes_progress() {
    let net = MemoryNetwork::default();
    let mut a = member(&net, 1);
    let mut peer = listen(&net, 2);
    a.add_at_port(2, 2);
    a.transport.send(vec![large_snapshot()]);
    let mut others = Vec::new();
    let (mut io, head) = posted(&mut peer, "/raft", &mut others).await;
    let (_, length) = head.split_once("Content-Length: ").unwrap();
    let length = length.split("\r\n").next().unwrap().parse().unwrap();
    let mut body = vec![0; length];
    for piece in body.chunks_mut(PIECE_BYTES) {
        sleep(Duration::from_secs(10)).await;
        io.read_exact(piece).await.unwrap();
    }
    assert!(decode_message(body.into()).unwrap() == large_snapshot());
    // The receiver may need time for the snapshot, too.
    sleep(Duration::from_secs(60)).await;
    io.write_all(DELIVERED).await.unwrap();
    a.expect_snapshot_report(2, SnapshotStatus::Finish).await;
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_message_without_progress_fails_at_its_deadline() {
    let net = MemoryNetwork::default();
    let mut a = member(&net, 1);
    let mut peer = listen(&net, 2);
    a.add_at_port(2, 2);
    a.transport.send(vec![large_snapshot()]);
    let mut others = Vec::new();
    let _unread = posted(&mut peer, "/raft", &mut others).await;
    let begun = Instant::now();
    assert_eq!(a.report().await, Report::Unreachable(MemberId(2)));
    assert_eq!(begun.elapsed().as_secs(), 15);
    a.expect_snapshot_report(2, SnapshotStatus::Failure).await;
    a.stop().await;
}

/// A database in memory that consists of zeros.
struct Zeros(u64);

impl SnapshotSource for Zeros {
    fn len(&self) -> u64 {
        12 * PIECE_BYTES as u64
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let read = buffer.len().min((self.len() - self.0) as usize);
        self.0 += read as u64;
        Ok(read)
    }

    fn blocks(&self) -> bool {
        false
    }
}

/// A network that records the `user_timeout` of each connection. A real one closes a connection that makes no progress
/// for this long.
struct Recording {
    net: MemoryNetwork,
    timeouts: Mutex<Vec<Duration>>,
}

impl Connector for Recording {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        self.timeouts.lock().push(user_timeout);
        self.net.connect(url, user_timeout)
    }
}

#[tokio::test(start_paused = true)]
async fn a_database_continues_after_the_receiver_has_paused() {
    let net = MemoryNetwork::default();
    let connector = Arc::new(Recording {
        net: net.clone(),
        timeouts: Mutex::default(),
    });
    let listener = listen(&net, 1);
    let mut peer = listen(&net, 2);
    let through = Arc::clone(&connector);
    let a = Member::start_on(
        1,
        listener.local_addr(),
        listener,
        |config| config.connector = through,
        Arc::new(NoSnapshots),
    );
    a.add_at_port(2, 2);
    let (done, accepted) = oneshot::channel();
    a.transport.send_snapshot(OutgoingSnapshot {
        message: snapshot(1, 2, 9),
        source: Box::new(Zeros(0)),
        done: Some(done),
    });
    let (mut io, _) = posted(&mut peer, "/raft/snapshot", &mut Vec::new()).await;
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n0\r\n\r\n") {
        if received.len() < 3 {
            sleep(PAUSE).await;
        }
        assert!(io.read_buf(&mut received).await.unwrap() > 0);
    }
    io.write_all(DELIVERED).await.unwrap();
    assert!(accepted.await.unwrap());
    let chunk_timeout = a.transport.config().limits.snapshot_chunk_timeout;
    assert!(PAUSE < chunk_timeout && connector.timeouts.lock().contains(&chunk_timeout));
    a.stop().await;
}

/// Counts the bytes of a received database.
#[derive(Default)]
struct Counted(u64);

impl SnapshotSink for Counted {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::<Counted>::default())
    }

    fn blocks(&self) -> bool {
        false
    }
}

impl SnapshotWriter for Counted {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.0 += chunk.len() as u64;
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        Ok(self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn a_database_is_received_though_the_sender_has_paused() {
    let net = MemoryNetwork::default();
    let listener = listen(&net, 1);
    let address = listener.local_addr();
    let mut a = Member::start_on(1, address, listener, |_| {}, Arc::new(Counted::default()));
    let url = PeerUrl::parse("http://127.0.0.1:1").unwrap();
    let mut io = net.connect(&url, Duration::ZERO).await.unwrap();
    let envelope = encode_envelope(&snapshot(2, 1, 9));
    let length = (envelope.len() + 2 * PIECE_BYTES).to_string();
    let head = raw::request("POST", "/raft/snapshot", &[("Content-Length", &length)]);
    io.write_all(head.as_bytes()).await.unwrap();
    io.write_all(&envelope).await.unwrap();
    for _ in 0..2 {
        sleep(PAUSE).await;
        io.write_all(&[0; PIECE_BYTES]).await.unwrap();
    }
    let mut answer = [0; 12];
    io.read_exact(&mut answer).await.unwrap();
    assert_eq!(&answer, b"HTTP/1.1 204");
    assert_eq!(a.message().await, snapshot(2, 1, 9));
    a.stop().await;
}
