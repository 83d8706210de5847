//! Tests of admission control, using seeded mixes of clients against the real client port in simulated time.
//!
//! Links are in-memory pipes and all work runs on the test's runtime, so the clock advances only while every task is
//! idle.

use std::{future::poll_fn, ops::Range, sync::atomic::Ordering::SeqCst, time::Duration};

use bytes::Bytes;
use h2::{RecvStream, client::SendRequest};
use kvstore::pb::etcdserverpb::RangeRequest;
use node_admission::{in_flight::InFlightOptions, offload::Offload};
use node_api::grpc::frames;
use node_host::listen::PeerListener;
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::StdRng};
use testkit::{request, scrape};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split},
    sync::{Semaphore, mpsc},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use transport_http::net::Accepted;

use super::{Server, backend::TestMember, server_options, service_options};

const BUDGET: usize = 16 << 20;
const MEMORY_KINDS: [&str; 4] = ["arrived", "request", "whole", "answer"];
const PUT: &str = "KV/Put";
const RANGE: &str = "KV/Range";
/// Number of bytes that a link can have in flight.
const LINK_BYTES: usize = 16 << 10;
/// Maximum time that a small RPC may wait.
const SMALL_RPC_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a large RPC may wait. It allows for several rounds in which stalled RPCs lose their memory.
const LARGE_RPC_TIMEOUT: Duration = Duration::from_secs(20);

struct Network {
    server: Server,
    connections: mpsc::Sender<Accepted>,
}

impl Network {
    /// Starts a server with a budget of `budget_bytes` and 1.2 MB of data to list.
    fn start(budget_bytes: usize) -> Network {
        let (connections, accepted_rx) = mpsc::channel(1);
        let budget = InFlightOptions {
            bytes: budget_bytes,
            ..InFlightOptions::default()
        };
        let server = Server::with_listener(
            PeerListener::Given(accepted_rx),
            |recorder| TestMember::with_offload(Offload::on_current_runtime(), recorder, "simple"),
            service_options(),
            server_options(),
            budget,
        );
        server.fill(120, "v");
        Network {
            server,
            connections,
        }
    }

    /// Connects over a link with a bandwidth of `rate` bytes per second.
    async fn connect(&self, rate: u32) -> Connection {
        let (client, client_side) = duplex(LINK_BYTES);
        let (server_side, server) = duplex(LINK_BYTES);
        tokio::spawn(link(client_side, server_side, rate));
        let accepted = Accepted::ready(server, ([10, 0, 0, 1], 1).into());
        assert!(self.connections.send(accepted).await.is_ok());
        // As with grpc-go, an unread stream does not block the others.
        let handshake = h2::client::Builder::new()
            .initial_connection_window_size(1 << 30)
            .handshake(client);
        let (requests, connection) = handshake.await.unwrap();
        tokio::spawn(connection);
        Connection(requests)
    }

    fn total(&self, metric: &str) -> usize {
        let text = self.server.metrics.render();
        let value = |kind| {
            let series = format!("node_bin_in_flight_{metric}{{kind=\"{kind}\"}}");
            let value = scrape::value(&text, &series);
            assert!(value >= 0.0, "{series} is {value}");
            value as usize
        };
        MEMORY_KINDS.into_iter().map(value).sum()
    }

    /// Checks that no memory is in use once the clients have disconnected.
    async fn stop(self) {
        sleep(SMALL_RPC_TIMEOUT).await;
        assert_eq!(self.total("bytes") + self.total("waiting"), 0);
        self.server.stop().await;
    }
}

async fn link(client_side: DuplexStream, server_side: DuplexStream, rate: u32) {
    let client_side = split(client_side);
    let server_side = split(server_side);
    let forward = async |mut from: tokio::io::ReadHalf<_>, mut to: tokio::io::WriteHalf<_>| {
        let mut bytes = vec![0; LINK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut bytes).await
            && to.write_all(&bytes[..length]).await.is_ok()
        {
            sleep(Duration::from_secs(length as u64) / rate).await;
        }
    };
    tokio::select! {
        () = forward(client_side.0, server_side.1) => {}
        () = forward(server_side.0, client_side.1) => {}
    }
}

#[derive(Clone)]
struct Connection(SendRequest<Bytes>);

/// An RPC that stays open until this is dropped.
type OpenRpc = (h2::client::ResponseFuture, h2::SendStream<Bytes>);

impl Connection {
    fn open(&self, method: &str, data: Bytes, end_of_stream: bool) -> OpenRpc {
        let request = http::Request::post(format!("http://server/etcdserverpb.{method}"));
        let request = request.header("content-type", "application/grpc").body(());
        let mut rpc = (self.0.clone().send_request(request.unwrap(), false)).unwrap();
        rpc.1.send_data(data, end_of_stream).unwrap();
        rpc
    }

    /// Makes an RPC that must succeed, sleeping for `delay` after each frame of the response. Returns how long it took.
    async fn call(self, method: &str, request: impl Message, delay: Duration) -> Duration {
        let started = Instant::now();
        let (response, _stream) = self.open(method, frames::encode(&request), true);
        let mut body = response.await.unwrap().into_body();
        while read_frame(&mut body).await > 0 {
            sleep(delay).await;
        }
        let trailers = body.trailers().await.unwrap().expect("it was refused");
        assert_eq!(trailers["grpc-status"], "0");
        started.elapsed()
    }

    /// Watches the key `w`, and reads the confirmation.
    async fn watch(&self) -> (RecvStream, h2::SendStream<Bytes>) {
        let request = request::create_watch(request::watch("w", "", 0));
        let (response, stream) = self.open("Watch/Watch", frames::encode(&request), false);
        let mut events = response.await.unwrap().into_body();
        read_frame(&mut events).await;
        (events, stream)
    }
}

/// Reads the next frame. Returns its length, or 0 at the end of the stream.
async fn read_frame(body: &mut RecvStream) -> usize {
    let data = poll_fn(|cx| body.poll_data(cx)).await;
    let length = data.map_or(0, |data| data.expect("the call was reset").len());
    body.flow_control().release_capacity(length).unwrap();
    length
}

fn list_request() -> RangeRequest {
    request::range("k", "l")
}

/// Runs healthy and slow clients alongside connections that each have a number of stalled RPCs. Returns the peak usage
/// of the budget.
async fn run_client_mix(network: &Network, seed: u64, stalled_rpcs: Range<usize>) -> usize {
    println!("seed {seed}");
    let mut rng = StdRng::seed_from_u64(seed);
    let value = "v".repeat(90_000);
    let mut open_rpcs = Vec::new();
    let mut stalled_watches = Vec::new();
    let mut shared_connections = Vec::new();
    for _ in 0..rng.random_range(2..=3) {
        let connection = network.connect(rng.random_range(5..50) << 20).await;
        for _ in 0..rng.random_range(stalled_rpcs.clone()) {
            match rng.random_range(0..4) {
                0 => stalled_watches.push(connection.watch().await),
                1 => {
                    let partial_request =
                        frames::encode(&request::put("half", &value)).slice(..5000);
                    open_rpcs.push(connection.open(PUT, partial_request, false));
                }
                _ => open_rpcs.push(connection.open(RANGE, frames::encode(&list_request()), true)),
            }
        }
        shared_connections.push(connection);
    }
    sleep(Duration::from_secs(1)).await;
    let mut clients = JoinSet::new();
    let healthy_connection = network.connect(20 << 20).await;
    let (mut events, _watch) = healthy_connection.watch().await;
    clients.spawn(async move {
        let mut received_bytes = 0;
        while received_bytes < 3 * 90_000 {
            received_bytes += read_frame(&mut events).await;
        }
    });
    clients.spawn(async move {
        for _ in 0..3 {
            let put =
                healthy_connection
                    .clone()
                    .call(PUT, request::put("w", &value), Duration::ZERO);
            assert!(put.await < LARGE_RPC_TIMEOUT);
            assert!(
                healthy_connection
                    .clone()
                    .call(RANGE, list_request(), Duration::ZERO)
                    .await
                    < LARGE_RPC_TIMEOUT
            );
        }
    });
    // One client is behind a slow link, and the other reads slowly. Both keep making progress, so neither may be reset.
    for (rate, delay) in [(100 << 10, 0), (20 << 20, rng.random_range(50..300))] {
        let slow_connection = network.connect(rate).await;
        let list_rpc = slow_connection.call(RANGE, list_request(), Duration::from_millis(delay));
        clients.spawn(async { _ = list_rpc.await });
    }
    for connection in shared_connections {
        let delay = Duration::from_millis(rng.random_range(100..900));
        clients.spawn(async move {
            for _ in 0..8 {
                sleep(delay).await;
                let put = connection
                    .clone()
                    .call(PUT, request::put("s", "v"), Duration::ZERO);
                assert!(put.await < SMALL_RPC_TIMEOUT);
                let get = connection
                    .clone()
                    .call(RANGE, request::get("s"), Duration::ZERO);
                assert!(get.await < SMALL_RPC_TIMEOUT);
            }
        });
    }
    let mut peak_bytes = 0;
    let mut all_done = std::pin::pin!(timeout(6 * LARGE_RPC_TIMEOUT, clients.join_all()));
    loop {
        peak_bytes = peak_bytes.max(network.total("bytes"));
        if let Ok(result) = timeout(Duration::from_millis(500), &mut all_done).await {
            result.expect("a client waits for ever");
            return peak_bytes;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn no_rpc_waits_or_is_reset_below_a_quarter_of_the_memory_budget() {
    for seed in 0..4 {
        let network = Network::start(BUDGET);
        assert!(run_client_mix(&network, seed, 1..4).await <= BUDGET / 4);
        assert_eq!(network.total("wait_duration_seconds_count"), 0);
        assert_eq!(network.total("refused_total"), 0);
        assert_eq!(network.server.stalls(), 0.0);
        network.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn stalled_rpcs_do_not_block_other_clients_and_stay_within_the_budget() {
    let mut stalls = 0.0;
    for seed in 0..4 {
        let network = Network::start(BUDGET);
        let peak_bytes = run_client_mix(&network, seed, 100..200).await;
        assert!((BUDGET / 4..=BUDGET).contains(&peak_bytes), "{peak_bytes}");
        stalls += network.server.stalls();
        network.stop().await;
    }
    assert!(stalls > 0.0, "no mix has used up the budget");
}

/// The chunk size changes while the unread lists wait for a permit to read from the store. They must not keep that
/// permit.
#[tokio::test(start_paused = true)]
async fn unread_range_responses_do_not_hold_store_read_permits() {
    let network = Network::start(512 << 20);
    let connection = network.connect(1 << 30).await;
    let mut unread_rpcs = Vec::new();
    let mut readers = JoinSet::new();
    for number in 0..120 {
        match number % 6 {
            0 => {
                _ = readers.spawn(
                    connection
                        .clone()
                        .call(RANGE, list_request(), Duration::ZERO),
                )
            }
            _ => unread_rpcs.push(connection.open(RANGE, frames::encode(&list_request()), true)),
        }
    }
    timeout(LARGE_RPC_TIMEOUT, readers.join_all())
        .await
        .unwrap();
    sleep(SMALL_RPC_TIMEOUT).await;
    assert_eq!(network.server.in_flight("bytes", "read"), 0);
    drop(unread_rpcs);
    network.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_canceled_while_there_is_no_leader_is_not_applied_later() {
    let network = Network::start(BUDGET);
    let member = &network.server.member;
    let connection = network.connect(1 << 20).await;
    member.leader.store(0, SeqCst);
    member.gate.forget_permits(Semaphore::MAX_PERMITS);
    let applied_index = member.applied_index();
    let put = connection.call(PUT, request::put("old", "v"), Duration::ZERO);
    assert!(timeout(SMALL_RPC_TIMEOUT, put).await.is_err());
    sleep(SMALL_RPC_TIMEOUT).await;
    member.gate.add_permits(1);
    sleep(SMALL_RPC_TIMEOUT).await;
    assert_eq!(member.applied_index(), applied_index);
    network.stop().await;
}
