//! Test helpers: a mock Raft that records its calls, members on loopback sockets, and a raw HTTP client and server.

#![allow(dead_code, reason = "each test uses its part")]

pub(crate) mod memory;
pub(crate) mod raw;

use std::{
    future::Future,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use testkit::{raftpb, recorder::TestRecorder};
use tokio::{
    net::TcpListener,
    sync::{Semaphore, mpsc},
    task::JoinHandle,
};
use tokio_util::sync::CancellationToken;
use transport_core::{
    ClusterId, MemberId,
    raftpb::{Message, MessageType},
};
use transport_http::{
    NoSnapshots, PeerBody, ProcessError, Raft, SharedRecorder, SnapshotSink, SnapshotStatus,
    Transport, TransportConfig, net::Acceptor, serve_peers,
};

pub(crate) const CLUSTER: ClusterId = ClusterId(0x5d94_8785_6336_506b);
/// How long a test waits before it fails.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// Awaits the future, and panics after [`TIMEOUT`].
pub(crate) async fn with_timeout<F: Future>(description: &str, future: F) -> F::Output {
    match tokio::time::timeout(TIMEOUT, future).await {
        Ok(output) => output,
        Err(_) => panic!("waited in vain for {description}"),
    }
}

/// Sets the timeouts to an hour, so that a test fails if the transport waits for one.
pub(crate) fn long_timeouts(config: &mut TransportConfig) {
    const HOUR: Duration = Duration::from_secs(3600);
    config.read_timeout = HOUR;
    config.write_timeout = HOUR;
    config.limits.post_timeout = HOUR;
    config.limits.snapshot_chunk_timeout = HOUR;
}

/// A report from the transport to Raft.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Report {
    Unreachable(MemberId),
    Snapshot(MemberId, SnapshotStatus),
}

/// A mock Raft that forwards all calls to the test.
pub(crate) struct TestRaft {
    messages: mpsc::UnboundedSender<Message>,
    reports: mpsc::UnboundedSender<Report>,
    pub removed: Mutex<Vec<MemberId>>,
    /// The result of `process`.
    pub process_result: Mutex<Result<(), ProcessError>>,
    /// `process` waits until it can acquire a permit from this semaphore.
    pub gate: Semaphore,
    /// Number of upcoming calls that will panic.
    pub remaining_panics: AtomicUsize,
}

impl TestRaft {
    fn panic_if_requested(&self) {
        let decrement = |decrement: usize| decrement.checked_sub(1);
        if self
            .remaining_panics
            .try_update(SeqCst, SeqCst, decrement)
            .is_ok()
        {
            panic!("on purpose");
        }
    }
}

impl Raft for TestRaft {
    async fn process(&self, message: Message) -> Result<(), ProcessError> {
        self.panic_if_requested();
        let _permit = self.gate.acquire().await.unwrap();
        let _ = self.messages.send(message);
        self.process_result.lock().unwrap().clone()
    }

    fn is_id_removed(&self, id: MemberId) -> bool {
        self.removed.lock().unwrap().contains(&id)
    }

    fn report_unreachable(&self, id: MemberId) {
        self.panic_if_requested();
        let _ = self.reports.send(Report::Unreachable(id));
    }

    fn report_snapshot(&self, id: MemberId, status: SnapshotStatus) {
        self.panic_if_requested();
        let _ = self.reports.send(Report::Snapshot(id, status));
    }
}

/// A transport with its peer port.
pub(crate) struct Member {
    pub id: MemberId,
    pub address: SocketAddr,
    pub transport: Transport<TestRaft>,
    pub raft: Arc<TestRaft>,
    pub recorder: TestRecorder,
    pub messages: mpsc::UnboundedReceiver<Message>,
    pub reports: mpsc::UnboundedReceiver<Report>,
    shutdown: CancellationToken,
    server_task: Option<JoinHandle<()>>,
}

impl Member {
    pub(crate) async fn start(id: u64) -> Member {
        Member::start_with(id, |_| {}).await
    }

    pub(crate) async fn start_with(
        id: u64,
        configure: impl FnOnce(&mut TransportConfig),
    ) -> Member {
        Member::start_with_sink(id, configure, Arc::new(NoSnapshots)).await
    }

    pub(crate) async fn start_with_sink(
        id: u64,
        configure: impl FnOnce(&mut TransportConfig),
        sink: Arc<dyn SnapshotSink>,
    ) -> Member {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        Member::start_on(id, address, listener, configure, sink)
    }

    /// Starts a member on any network.
    pub(crate) fn start_on(
        id: u64,
        address: SocketAddr,
        acceptor: impl Acceptor,
        configure: impl FnOnce(&mut TransportConfig),
        sink: Arc<dyn SnapshotSink>,
    ) -> Member {
        let recorder = TestRecorder::default();
        let (messages, message_rx) = mpsc::unbounded_channel();
        let (reports, report_rx) = mpsc::unbounded_channel();
        let raft = Arc::new(TestRaft {
            messages,
            reports,
            removed: Mutex::default(),
            process_result: Mutex::new(Ok(())),
            gate: Semaphore::new(1000),
            remaining_panics: AtomicUsize::new(0),
        });
        let mut config = TransportConfig::new(MemberId(id), CLUSTER);
        config.recorder = SharedRecorder::new(recorder.clone());
        config.snapshot_sink = sink;
        config.advertise_urls = vec![format!("http://{address}")];
        configure(&mut config);
        let transport = Transport::start(config, Arc::clone(&raft)).unwrap();
        let shutdown = CancellationToken::new();
        let server_task = tokio::spawn(serve_peers(
            acceptor,
            transport.clone(),
            fallback,
            shutdown.clone(),
        ));
        Member {
            id: MemberId(id),
            address,
            transport,
            raft,
            recorder,
            messages: message_rx,
            reports: report_rx,
            shutdown,
            server_task: Some(server_task),
        }
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        vec![format!("http://{}", self.address)]
    }

    pub(crate) fn add_peer(&self, other: &Member) {
        self.transport.add_peer(other.id, &other.urls()).unwrap();
    }

    pub(crate) fn add_peer_at_port(&self, id: u64, port: u16) {
        let urls = [format!("http://127.0.0.1:{port}")];
        self.transport.add_peer(MemberId(id), &urls).unwrap();
    }

    /// Waits for the next message that is delivered to Raft.
    pub(crate) async fn next_message(&mut self) -> Message {
        with_timeout("a message", self.messages.recv())
            .await
            .unwrap()
    }

    /// Waits for the next report to Raft.
    pub(crate) async fn next_report(&mut self) -> Report {
        with_timeout("a report", self.reports.recv()).await.unwrap()
    }

    pub(crate) async fn expect_snapshot_report(&mut self, to: u64, status: SnapshotStatus) {
        assert_eq!(
            self.next_report().await,
            Report::Snapshot(MemberId(to), status)
        );
    }

    pub(crate) fn send(&self, message: Message) {
        self.transport.send(vec![message]);
    }

    pub(crate) async fn wait_for_metric(&self, name: &str, expected: f64) {
        self.recorder
            .wait_until(name, |value| value == expected)
            .await;
    }

    pub(crate) fn metric(&self, name: &str) -> f64 {
        self.recorder.value(name)
    }

    /// Waits for the first link heartbeat on both streams from each of `count` peers.
    pub(crate) async fn wait_for_streams(&self, count: usize) {
        // Each heartbeat counts as two bytes.
        let bytes = 2.0 * 2.0 * count as f64;
        self.recorder
            .wait_until("etcd_network_peer_received_bytes_total{From=0}", |value| {
                value >= bytes
            })
            .await;
    }

    pub(crate) async fn stop(mut self) {
        with_timeout("the transport to stop", self.transport.stop()).await;
        self.shutdown.cancel();
        with_timeout("the port to close", self.server_task.take().unwrap())
            .await
            .unwrap();
    }
}

/// Starts two members and waits for their streams.
pub(crate) async fn start_pair() -> (Member, Member) {
    let a = Member::start(1).await;
    let b = Member::start(2).await;
    a.add_peer(&b);
    b.add_peer(&a);
    a.wait_for_streams(1).await;
    b.wait_for_streams(1).await;
    (a, b)
}

async fn fallback(request: Request<Incoming>) -> Response<PeerBody> {
    let mut response = Response::new(PeerBody::from(format!(
        "fallback {}\n",
        request.uri().path()
    )));
    *response.status_mut() = StatusCode::IM_A_TEAPOT;
    response
}

pub(crate) fn message(kind: MessageType, from: u64, to: u64) -> Message {
    raftpb::message(kind, from, to, 5)
}

/// An append of one entry of `bytes` bytes at `index`.
pub(crate) fn append(from: u64, to: u64, index: u64, bytes: usize) -> Message {
    let entry = raftpb::entry(index, 5, vec![b'x'; bytes]);
    raftpb::append(from, to, index - 1, 5, vec![entry])
}

pub(crate) fn snapshot(from: u64, to: u64, index: u64) -> Message {
    let snapshot = raftpb::snapshot(index, 5, None, "{}");
    Message {
        snapshot: Some(Box::new(snapshot)),
        ..message(MessageType::Snapshot, from, to)
    }
}

/// Sets short timeouts, for tests that wait for them.
pub(crate) fn short_timeouts(config: &mut TransportConfig) {
    config.read_timeout = Duration::from_millis(600);
    config.write_timeout = Duration::from_millis(600);
    config.limits.snapshot_chunk_timeout = Duration::from_millis(600);
}
