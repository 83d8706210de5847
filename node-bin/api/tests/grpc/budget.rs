//! Tests of the memory budget, with clients that send too much, send partial requests, or never read.

mod gateway;

use std::time::Duration;

use bytes::Bytes;
use h2::{
    Reason, RecvStream, SendStream,
    client::{ResponseFuture, SendRequest},
};
use kvstore::pb::etcdserverpb::{
    LeaseKeepAliveRequest, StatusRequest, StatusResponse, WatchCreateRequest,
};
use node_admission::in_flight::{InFlightOptions, Kind, Permit};
use node_api::grpc::frames;
use testkit::request;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::Semaphore,
    task::JoinSet,
    time::timeout,
};

use self::gateway::gateway_put;
use super::{LARGE_BYTES, Server, rejection, server_options, service_options, until};

const TIMEOUT: Duration = Duration::from_secs(30);
const SHORT_TIMEOUT: Duration = Duration::from_millis(120);
const NEVER: Duration = Duration::from_secs(3600);
const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";

/// A value of almost three times the narrow stream window. Eleven such requests fit in 1 MiB.
fn large_value() -> String {
    "v".repeat(90_000)
}

impl Server {
    /// A server with a budget of 8 MiB.
    pub(super) async fn with_small_budget(
        wait_timeout: Duration,
        stall_timeout: Duration,
    ) -> Server {
        let budget = InFlightOptions {
            bytes: 8 << 20,
            wait_timeout,
            stall: stall_timeout,
        };
        Server::with_budget("simple", service_options(), server_options(), budget).await
    }

    pub(super) fn in_flight(&self, metric: &str, kind: &str) -> usize {
        self.metric(&format!("node_bin_in_flight_{metric}{{kind=\"{kind}\"}}")) as usize
    }

    /// Exhausts the budget of one kind. That takes two accounts, because a single one cannot use all of it.
    pub(super) fn exhaust_budget(&self, kind: Kind) -> [Permit; 2] {
        [(); 2].map(|()| self.in_flight.local_account().charge(kind, 8 << 20))
    }

    /// Leaves 1 MiB for requests or responses.
    pub(super) fn reserve_most_of_budget(&self) -> Permit {
        self.in_flight
            .local_account()
            .charge(Kind::Retained, 4 << 20)
    }

    /// Waits until raft holds some of these large puts, and the others wait for memory.
    async fn wait_until_throttled(&self, puts: usize) {
        let waiting = || self.in_flight("waiting", "request");
        let admitted = || self.member.waiting() + self.in_flight("waiting", "proposal");
        until(|| waiting() > 0 && self.member.waiting() > 0 && admitted() + waiting() == puts)
            .await;
    }

    fn handled_total(&self, method: &str, code: &str) -> f64 {
        self.metric(&format!(
            "grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"{method}\",\
             grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}}"
        ))
    }

    pub(super) fn stalls(&self) -> f64 {
        self.metric("node_bin_in_flight_stalls_total")
    }

    fn hold_proposals(&self) {
        self.member.gate.forget_permits(Semaphore::MAX_PERMITS);
    }

    /// Waits until nothing is in flight, and stops.
    pub(super) async fn stop_when_drained(self) {
        for kind in ["arrived", "request", "proposal", "answer"] {
            until(|| self.in_flight("bytes", kind) + self.in_flight("waiting", kind) == 0).await;
        }
        self.stop().await;
    }

    /// Starts puts on one new connection.
    async fn spawn_puts(&self, count: usize, value: &str, rpcs: &mut JoinSet<Result<(), String>>) {
        let client = self.client().await;
        // A first request makes the client learn the server's flow control windows.
        client.get("k").await.unwrap();
        for _ in 0..count {
            let client = client.clone();
            let value = value.to_owned();
            rpcs.spawn(async move {
                let put = client.put("k", &value).await;
                put.map(drop).map_err(|status| status.message().into())
            });
        }
    }
}

/// An HTTP/2 client that sends and reads only when the test tells it to.
pub(super) struct RawClient(SendRequest<Bytes>);

impl RawClient {
    pub(super) async fn connect(server: &Server) -> RawClient {
        let socket = TcpStream::connect(server.address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        // By default, h2 closes the connection if a few hundred small responses are unread.
        let handshake = h2::client::Builder::new()
            .data_frame_budget(1 << 30)
            .handshake(socket);
        let (requests, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        RawClient(requests)
    }

    /// Starts an RPC and leaves its request stream open.
    pub(super) fn open(&mut self, path: &str, data: Bytes) -> (ResponseFuture, SendStream<Bytes>) {
        let request = http::Request::post(format!("http://server{path}"));
        let request = request.header("content-type", "application/grpc").body(());
        let (response, mut stream) = self.0.send_request(request.unwrap(), false).unwrap();
        stream.send_data(data, false).unwrap();
        (response, stream)
    }

    /// Watches `k`, and reads the confirmation.
    async fn watch(&mut self) -> (RecvStream, SendStream<Bytes>) {
        self.watch_with(request::watch("k", "", 0)).await
    }

    async fn watch_with(&mut self, request: WatchCreateRequest) -> (RecvStream, SendStream<Bytes>) {
        let request = request::create_watch(request);
        let (response, stream) = self.open(WATCH, frames::encode(&request));
        let mut events = response.await.unwrap().into_body();
        read(&mut events, 1).await.unwrap();
        (events, stream)
    }

    /// Starts three large puts, and sends half of each.
    fn start_half_sent_puts(&mut self) -> [(ResponseFuture, SendStream<Bytes>); 3] {
        let half = frames::encode(&request::put("k", large_value())).slice(..45_000);
        [(); 3].map(|()| self.open(PUT, half.clone()))
    }
}

/// Reads at least this many bytes.
async fn read(body: &mut RecvStream, mut bytes: usize) -> Result<(), h2::Error> {
    while bytes > 0 {
        let data = timeout(TIMEOUT, body.data()).await;
        let length = data.expect("nothing came").expect("the body ended")?.len();
        body.flow_control().release_capacity(length)?;
        bytes = bytes.saturating_sub(length);
    }
    Ok(())
}

async fn assert_all_succeed(rpcs: JoinSet<Result<(), String>>) {
    let outcomes = timeout(TIMEOUT, rpcs.join_all()).await.unwrap();
    outcomes.into_iter().for_each(Result::unwrap);
}

#[tokio::test]
async fn large_requests_wait_for_memory_while_small_ones_proceed() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let _reserved = server.reserve_most_of_budget();
    server.hold_proposals();
    let mut rpcs = JoinSet::new();
    server.spawn_puts(15, &large_value(), &mut rpcs).await;
    server.wait_until_throttled(15).await;
    let first_client_proposals = server.member.waiting();
    // The first client cannot take the entire budget.
    server.spawn_puts(5, &large_value(), &mut rpcs).await;
    server.wait_until_throttled(20).await;
    assert!(server.member.waiting() > first_client_proposals);
    assert!(server.in_flight("bytes", "request") < (1 << 20) + 100_000);
    server.client().await.get("k").await.unwrap();
    server.member.gate.add_permits(1);
    assert_all_succeed(rpcs).await;
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_request_is_rejected_when_its_wait_for_memory_times_out() {
    let server = Server::with_small_budget(SHORT_TIMEOUT, NEVER).await;
    let _reserved = server.exhaust_budget(Kind::Request);
    let client = server.client().await;
    assert_eq!(
        rejection(client.put("k", &large_value()).await).1,
        TOO_MANY_REQUESTS
    );
    assert_eq!(server.in_flight("refused_total", "request"), 1);
    assert_eq!(server.handled_total("Put", "Unknown"), 1.0);
    client.put("k", "small").await.unwrap();
    let response = gateway_put(&server, &large_value()).await;
    assert!(response.contains(TOO_MANY_REQUESTS), "{response}");
    assert!(gateway_put(&server, "smal").await.contains(" 200 OK"));
    server.stop().await;
}

#[tokio::test]
async fn half_sent_requests_time_out_when_others_wait_for_memory() {
    let server = Server::with_small_budget(NEVER, SHORT_TIMEOUT).await;
    let _reserved = server.reserve_most_of_budget();
    let mut half_sent = Vec::new();
    for _ in 0..5 {
        half_sent.extend(RawClient::connect(&server).await.start_half_sent_puts());
    }
    let mut rpcs = JoinSet::new();
    until(|| server.stalls() > 0.0).await;
    server.spawn_puts(10, &large_value(), &mut rpcs).await;
    for outcome in rpcs.join_all().await {
        // Under load, this client may itself exceed the test's short stall timeout.
        assert!(outcome.is_ok() || outcome.unwrap_err().contains("in time"));
    }
    let responses = half_sent.iter_mut().map(|(response, _)| response);
    let (first, ..) = futures_util::future::select_all(responses).await;
    assert_eq!(first.unwrap().headers()["grpc-status"], "4");
    drop(half_sent);
    server.stop_when_drained().await;
}

#[tokio::test]
async fn cancellation_frees_waiting_requests_but_not_in_flight_proposals() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let _reserved = server.reserve_most_of_budget();
    server.hold_proposals();
    let mut rpcs = JoinSet::new();
    server.spawn_puts(20, &large_value(), &mut rpcs).await;
    server.wait_until_throttled(20).await;
    rpcs.shutdown().await;
    for kind in ["arrived", "request"] {
        until(|| server.in_flight("bytes", kind) + server.in_flight("waiting", kind) == 0).await;
    }
    assert!(server.member.waiting() >= 3);
    assert!(server.in_flight("bytes", "proposal") >= 3 * 90_000 - (16 << 10));
    server.member.gate.add_permits(1);
    server.stop_when_drained().await;
}

#[tokio::test]
async fn the_in_flight_limit_delays_proposals_unless_urgent_or_from_an_idle_client() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    server.hold_proposals();
    let mut rpcs = JoinSet::new();
    for _ in 0..2 {
        server.spawn_puts(300, "v", &mut rpcs).await;
    }
    let waiting = || server.in_flight("waiting", "proposal");
    until(|| server.member.waiting() + waiting() == 600).await;
    let proposed = server.member.waiting();
    assert!((500..530).contains(&proposed), "{proposed}");
    server.spawn_puts(1, "quiet", &mut rpcs).await;
    let revoke_client = server.client().await;
    for _ in 0..20 {
        let client = revoke_client.clone();
        rpcs.spawn(async move {
            client
                .revoke(5)
                .await
                .map_or(Ok(()), |_| Err("found".into()))
        });
    }
    until(|| server.member.waiting() == proposed + 21).await;
    server.member.gate.add_permits(1);
    assert_all_succeed(rpcs).await;
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_client_with_a_full_wait_queue_is_rejected_except_for_urgent_rpcs() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let _reserved = server.reserve_most_of_budget();
    server.hold_proposals();
    let client = server.client().await;
    let mut rpcs = JoinSet::new();
    for _ in 0..800 {
        let client = client.clone();
        rpcs.spawn(async move { client.put("k", "v").await });
    }
    assert_eq!(
        rejection(rpcs.join_next().await.unwrap().unwrap()).1,
        TOO_MANY_REQUESTS
    );
    let status = client.call(StatusRequest::default());
    let _: StatusResponse = status.await.unwrap();
    server.client().await.get("k").await.unwrap();
    assert!(server.in_flight("bytes", "arrived") <= 3 << 20);
    server.member.gate.add_permits(1);
    let succeeded = rpcs.join_all().await.into_iter().flatten().count();
    assert!(succeeded > 400, "{succeeded}");
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_stalled_watch_stream_is_reset_only_when_others_wait_for_memory() {
    let server = Server::with_small_budget(NEVER, SHORT_TIMEOUT).await;
    let mut raw_client = RawClient::connect(&server).await;
    let (mut events, mut requests) = raw_client.watch().await;
    let client = server.client().await;
    client.put("k", &large_value()).await.unwrap();
    until(|| server.in_flight("bytes", "answer") > 0).await;
    tokio::time::sleep(3 * SHORT_TIMEOUT).await;
    read(&mut events, 90_000).await.unwrap();
    assert_eq!(server.stalls(), 0.0);

    client.put("k", &large_value()).await.unwrap();
    until(|| server.in_flight("bytes", "answer") > 0).await;
    let other_account = server.in_flight.local_account();
    let waiting = (
        server.exhaust_budget(Kind::Response),
        other_account.acquire(Kind::Response, 1 << 20),
    );
    let reset = timeout(TIMEOUT, std::future::poll_fn(|cx| requests.poll_reset(cx)));
    assert_eq!(reset.await.unwrap().unwrap(), Reason::INTERNAL_ERROR);
    drop((waiting, events, requests));
    // The connection stays open.
    drop((raw_client.watch().await, raw_client));
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_stalled_watcher_of_a_large_revision_holds_little_memory_and_delays_nobody() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let client = server.client().await;
    let mut watches = Vec::new();
    for (key, end) in [("a", "b"), ("b", "c")] {
        for number in 0..50 {
            client
                .put(&format!("{key}{number}"), &large_value())
                .await
                .unwrap();
        }
        let request = WatchCreateRequest {
            prev_kv: true,
            ..request::watch(key, end, 0)
        };
        watches.push(RawClient::connect(&server).await.watch_with(request).await);
        client.call(request::delete(key, end)).await.unwrap();
    }
    read(&mut watches[1].0, 50 * large_value().len())
        .await
        .unwrap();
    assert!(server.in_flight("bytes", "answer") < 1 << 20);
    read(&mut watches[0].0, 50 * large_value().len())
        .await
        .unwrap();
    drop(watches);
    server.stop_when_drained().await;
}

#[tokio::test]
async fn events_wait_for_memory_and_then_all_arrive() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let _reserved = server.reserve_most_of_budget();
    let mut watchers = Vec::new();
    for _ in 0..50 {
        watchers.push(RawClient::connect(&server).await.watch().await);
    }
    let client = server.client().await;
    client.put("k", &large_value()).await.unwrap();
    until(|| server.in_flight("waiting", "answer") >= 25).await;
    assert!(server.in_flight("bytes", "answer") < 3 << 19);
    client.get("other").await.unwrap();
    let reads = watchers.iter_mut().map(|(events, _)| read(events, 90_000));
    futures_util::future::try_join_all(reads).await.unwrap();
    drop(watchers);
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_client_with_many_small_unread_responses_is_throttled() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let _reserved = server.reserve_most_of_budget();
    let value = "v".repeat(10_000);
    server.client().await.put("k", &value).await.unwrap();
    let mut raw_client = RawClient::connect(&server).await;
    let gets = [(); 300].map(|()| {
        let (response, mut request) = raw_client.open(RANGE, frames::encode(&request::get("k")));
        request.send_data(Bytes::new(), true).unwrap();
        response
    });
    until(|| server.in_flight("waiting", "answer") > 100).await;
    assert!(server.in_flight("bytes", "answer") < 2 << 20);
    let read = async |get: ResponseFuture| read(get.await?.body_mut(), value.len()).await;
    futures_util::future::try_join_all(gets.map(&read))
        .await
        .unwrap();
    drop(raw_client);
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_stalled_socket_is_closed_when_others_wait_for_memory() {
    let http1: &[u8] = b"GET /large HTTP/1.1\r\nhost: a\r\n\r\n";
    // The preface, windows of 1 GiB for streams and for the connection, and the request.
    let http2: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\
        \0\0\x06\x04\0\0\0\0\0\0\x04\x40\0\0\0\
        \0\0\x04\x08\0\0\0\0\0\x40\0\0\0\
        \0\0\x0d\x01\x05\0\0\0\x01\x82\x86\x04\x06/large\x01\x01a";
    for request in [http1, http2] {
        let server = Server::with_small_budget(NEVER, SHORT_TIMEOUT).await;
        let mut socket = TcpStream::connect(server.address).await.unwrap();
        socket.write_all(request).await.unwrap();
        until(|| server.in_flight("bytes", "answer") >= LARGE_BYTES).await;
        let permit = (server.in_flight.local_account()).charge(Kind::Response, 1 << 20);
        let waiting = server
            .in_flight
            .local_account()
            .acquire(Kind::Response, 1 << 20);
        drop((timeout(TIMEOUT, waiting).await.unwrap().unwrap(), permit));
        server.stop_when_drained().await;
    }
}

#[tokio::test]
async fn idle_streams_do_not_reserve_flow_control_window() {
    let server = Server::start().await;
    let mut raw_client = RawClient::connect(&server).await;
    let mut idle = Vec::new();
    for _ in 0..100 {
        let (response, requests) = raw_client.open(WATCH, Bytes::new());
        idle.push((response.await.unwrap(), requests));
    }
    let request = http::Request::get("http://server/large").body(()).unwrap();
    let (response, _) = raw_client.0.send_request(request, true).unwrap();
    let mut body = response.await.unwrap().into_body();
    let mut window = 65_535;
    while window > 0 {
        let data = timeout(TIMEOUT, body.data()).await;
        window -= data.expect("the window is held").unwrap().unwrap().len();
    }
    drop((idle, body, raw_client));
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_client_with_100_000_waiting_renewals_keeps_its_connection() {
    const LEASES: usize = 100_000;
    // With the largest window, all renewals arrive while the responses to the first ones are unread.
    let budget = InFlightOptions {
        bytes: usize::MAX,
        ..InFlightOptions::default()
    };
    let server = Server::with_budget("simple", service_options(), server_options(), budget).await;
    let mut raw_client = RawClient::connect(&server).await;
    let renewal = frames::encode(&LeaseKeepAliveRequest { id: 5 });
    let (response, mut requests) =
        raw_client.open("/etcdserverpb.Lease/LeaseKeepAlive", renewal.clone());
    let mut responses = response.await.unwrap().into_body();
    let length = responses.data().await.unwrap().unwrap().len();
    for _ in 0..LEASES {
        requests.send_data(renewal.clone(), false).unwrap();
    }
    until(|| server.in_flight("bytes", "arrived") >= 512 << 10).await;
    read(&mut responses, LEASES * length).await.unwrap();
    drop((requests, responses, raw_client));
    server.stop_when_drained().await;
}

#[tokio::test]
async fn a_compressed_request_waits_for_the_memory_of_its_message() {
    let server = Server::with_small_budget(NEVER, NEVER).await;
    let reserved = server.exhaust_budget(Kind::Request);
    let raw_client = RawClient::connect(&server).await;
    let put = frames::encode(&request::put("k", large_value()));
    let mut frame = vec![1, 0, 0, 0, 0];
    let mut encoder = flate2::read::GzEncoder::new(&put[5..], flate2::Compression::fast());
    let length = std::io::Read::read_to_end(&mut encoder, &mut frame).unwrap() as u32;
    frame[1..5].copy_from_slice(&length.to_be_bytes());
    let request = http::Request::post(format!("http://server{PUT}"));
    let request = request.header("content-type", "application/grpc");
    let request = request.header("grpc-encoding", "gzip").body(()).unwrap();
    let (response, mut stream) = raw_client.0.clone().send_request(request, false).unwrap();
    stream.send_data(frame.into(), true).unwrap();
    until(|| server.in_flight("waiting", "request") == 1).await;
    drop(reserved);
    response.await.unwrap();
    let range_response = server.client().await.get("k").await.unwrap();
    assert!(range_response.kvs[0].value == large_value());
    drop((stream, raw_client));
    server.stop_when_drained().await;
}
