//! Snapshots over slow links and between members that pause, on an in-memory network with a paused clock.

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
    memory::{listen, start_member},
    raw, snapshot,
};

const NO_CONTENT: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";
const CHUNK_BYTES: usize = 256 << 10;
/// A pause that is longer than the read and write timeouts, and shorter than the deadline for a chunk.
const PAUSE: Duration = Duration::from_secs(25);

/// Accepts connections until one posts to `path`, and returns it with its head. The others stay open without a
/// response.
async fn accept_post(
    peer: &mut MemoryListener,
    path: &str,
    other_connections: &mut Vec<BoxIo>,
) -> (BoxIo, String) {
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
        other_connections.push(io);
    }
}

/// A snapshot message that contains the whole state.
fn large_snapshot() -> Message {
    let mut message = snapshot(1, 2, 9);
    if let Some(snapshot) = &mut message.snapshot {
        snapshot.data = Bytes::from(vec![7; 12 * CHUNK_BYTES]);
    }
    message
}

#[tokio::test(start_paused = true)]
async fn a_slow_snapshot_message_succeeds_while_it_makes_progress() {
    let net = MemoryNetwork::default();
    let mut a = start_member(&net, 1);
    let mut peer = listen(&net, 2);
    a.add_peer_at_port(2, 2);
    a.transport.send(vec![large_snapshot()]);
    let mut other_connections = Vec::new();
    let (mut io, head) = accept_post(&mut peer, "/raft", &mut other_connections).await;
    let (_, length) = head.split_once("Content-Length: ").unwrap();
    let length = length.split("\r\n").next().unwrap().parse().unwrap();
    let mut body = vec![0; length];
    for chunk in body.chunks_mut(CHUNK_BYTES) {
        sleep(Duration::from_secs(10)).await;
        io.read_exact(chunk).await.unwrap();
    }
    assert!(decode_message(body.into()).unwrap() == large_snapshot());
    // The receiver may also be slow to process the snapshot before it responds.
    sleep(Duration::from_secs(60)).await;
    io.write_all(NO_CONTENT).await.unwrap();
    a.expect_snapshot_report(2, SnapshotStatus::Finish).await;
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_snapshot_message_without_progress_fails_at_its_deadline() {
    let net = MemoryNetwork::default();
    let mut a = start_member(&net, 1);
    let mut peer = listen(&net, 2);
    a.add_peer_at_port(2, 2);
    a.transport.send(vec![large_snapshot()]);
    let mut other_connections = Vec::new();
    let _stalled_connection = accept_post(&mut peer, "/raft", &mut other_connections).await;
    let started = Instant::now();
    assert_eq!(a.next_report().await, Report::Unreachable(MemberId(2)));
    assert_eq!(started.elapsed().as_secs(), 15);
    a.expect_snapshot_report(2, SnapshotStatus::Failure).await;
    a.stop().await;
}

/// A database in memory that consists of zeros.
struct ZeroSource(u64);

impl SnapshotSource for ZeroSource {
    fn len(&self) -> u64 {
        12 * CHUNK_BYTES as u64
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = buffer.len().min((self.len() - self.0) as usize);
        self.0 += len as u64;
        Ok(len)
    }

    fn blocks(&self) -> bool {
        false
    }
}

/// A connector that records the `user_timeout` of each connection. A real network closes a connection that makes no
/// progress for that long.
struct RecordingConnector {
    net: MemoryNetwork,
    timeouts: Mutex<Vec<Duration>>,
}

impl Connector for RecordingConnector {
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
async fn a_database_upload_survives_a_receiver_stall() {
    let net = MemoryNetwork::default();
    let connector = Arc::new(RecordingConnector {
        net: net.clone(),
        timeouts: Mutex::default(),
    });
    let listener = listen(&net, 1);
    let mut peer = listen(&net, 2);
    let config_connector = Arc::clone(&connector);
    let a = Member::start_on(
        1,
        listener.local_addr(),
        listener,
        |config| config.connector = config_connector,
        Arc::new(NoSnapshots),
    );
    a.add_peer_at_port(2, 2);
    let (done, done_rx) = oneshot::channel();
    a.transport.send_snapshot(OutgoingSnapshot {
        message: snapshot(1, 2, 9),
        source: Box::new(ZeroSource(0)),
        done: Some(done),
    });
    let (mut io, _) = accept_post(&mut peer, "/raft/snapshot", &mut Vec::new()).await;
    let mut received = Vec::new();
    while !received.ends_with(b"\r\n0\r\n\r\n") {
        if received.len() < 3 {
            sleep(PAUSE).await;
        }
        assert!(io.read_buf(&mut received).await.unwrap() > 0);
    }
    io.write_all(NO_CONTENT).await.unwrap();
    assert!(done_rx.await.unwrap());
    let chunk_timeout = a.transport.config().limits.snapshot_chunk_timeout;
    assert!(PAUSE < chunk_timeout && connector.timeouts.lock().contains(&chunk_timeout));
    a.stop().await;
}

/// Counts the bytes of a received database.
#[derive(Default)]
struct CountingSink(u64);

impl SnapshotSink for CountingSink {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::<CountingSink>::default())
    }

    fn blocks(&self) -> bool {
        false
    }
}

impl SnapshotWriter for CountingSink {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.0 += chunk.len() as u64;
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        Ok(self.0)
    }
}

#[tokio::test(start_paused = true)]
async fn a_database_upload_survives_a_sender_stall() {
    let net = MemoryNetwork::default();
    let listener = listen(&net, 1);
    let address = listener.local_addr();
    let mut a = Member::start_on(
        1,
        address,
        listener,
        |_| {},
        Arc::new(CountingSink::default()),
    );
    let url = PeerUrl::parse("http://127.0.0.1:1").unwrap();
    let mut io = net.connect(&url, Duration::ZERO).await.unwrap();
    let envelope = encode_envelope(&snapshot(2, 1, 9));
    let length = (envelope.len() + 2 * CHUNK_BYTES).to_string();
    let head = raw::request("POST", "/raft/snapshot", &[("Content-Length", &length)]);
    io.write_all(head.as_bytes()).await.unwrap();
    io.write_all(&envelope).await.unwrap();
    for _ in 0..2 {
        sleep(PAUSE).await;
        io.write_all(&[0; CHUNK_BYTES]).await.unwrap();
    }
    let mut response = [0; 12];
    io.read_exact(&mut response).await.unwrap();
    assert_eq!(&response, b"HTTP/1.1 204");
    assert_eq!(a.next_message().await, snapshot(2, 1, 9));
    a.stop().await;
}
