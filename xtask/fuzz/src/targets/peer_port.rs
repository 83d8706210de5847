//! Sends arbitrary bytes to the peer port's HTTP service.
//!
//! The clock is paused, so timeouts take no real time. Invariants: there is no panic and no 403 response, the
//! connection closes after the client has closed it, and a request alone never adds a peer.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use http::Response;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    runtime::{Builder, Runtime},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use transport_core::{ClusterId, MemberId, raftpb::Message};
use transport_http::{
    PeerBody, ProcessError, Raft, SnapshotSink, SnapshotStatus, SnapshotWriter, Transport,
    TransportConfig,
    net::{BoxFuture, BoxIo, Connector, PeerUrl},
    serve_connection,
};

/// The IDs that the target uses. The seeds contain these instead of the captured ones.
const LOCAL: MemberId = MemberId(2);
const PEER: MemberId = MemberId(1);
const CLUSTER: ClusterId = ClusterId(0xabc);
/// How long a stream is read, in virtual time. It is long enough for a link heartbeat.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the server may take to close a connection after the client has closed it, in virtual time.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

struct StubRaft;

impl Raft for StubRaft {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        match message.index % 2 {
            0 => Ok(()),
            _ => Err(ProcessError::Removed(MemberId(message.from))),
        }
    }

    fn is_id_removed(&self, id: MemberId) -> bool {
        id == MemberId(9)
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_snapshot(&self, _: MemberId, _: SnapshotStatus) {}
}

/// Accepts databases and discards them.
struct DiscardingSink;

struct CountingWriter(u64);

impl SnapshotSink for DiscardingSink {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Ok(Box::new(CountingWriter(0)))
    }
}

impl SnapshotWriter for CountingWriter {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.0 += chunk.len() as u64;
        Ok(())
    }

    fn commit(self: Box<Self>) -> io::Result<u64> {
        Ok(self.0)
    }
}

/// A connector that always fails.
struct FailingConnector;

impl Connector for FailingConnector {
    fn connect<'a>(&'a self, _: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) })
    }
}

/// Sends `data` to the peer port.
pub fn peer_port(data: &[u8]) {
    let runtime = runtime();
    runtime.block_on(async {
        let mut config = TransportConfig::new(LOCAL, CLUSTER);
        config.snapshot_sink = Arc::new(DiscardingSink);
        config.connector = Arc::new(FailingConnector);
        config.limits.post_body_bytes = 64 << 10;
        let transport =
            Transport::start(config, Arc::new(StubRaft)).expect("a valid configuration");
        transport
            .add_peer(PEER, &["http://127.0.0.1:1"].map(String::from))
            .expect("a valid URL");
        let (mut client_io, server_io) = tokio::io::duplex(256 << 10);
        let fallback = |_| async { Response::new(PeerBody::empty()) };
        let remote = SocketAddr::from(([127, 0, 0, 1], 1));
        let shutdown = CancellationToken::new();
        let server_task = tokio::spawn(serve_connection(
            Box::new(server_io),
            remote,
            transport.clone(),
            fallback,
            shutdown,
        ));
        let mut responses = Vec::new();
        // The service may close the connection before it has read all bytes.
        let _ = timeout(READ_TIMEOUT, client_io.write_all(data)).await;
        let _ = client_io.shutdown().await;
        let _ = timeout(READ_TIMEOUT, client_io.read_to_end(&mut responses)).await;
        drop(client_io);
        let join_result = timeout(CLOSE_TIMEOUT, server_task)
            .await
            .expect("it ends with its client");
        join_result.expect("it does not panic");
        assert!(
            !contains(&responses, b"HTTP/1.1 403"),
            "a Go member would stop"
        );
        assert_eq!(transport.peers(), [PEER]);
        timeout(CLOSE_TIMEOUT, transport.stop())
            .await
            .expect("it stops");
    });
}

fn contains(bytes: &[u8], pattern: &[u8]) -> bool {
    bytes.windows(pattern.len()).any(|window| window == pattern)
}

fn runtime() -> Runtime {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime without I/O needs nothing from the system")
}
