//! The rules of admission control, with seeded mixes of clients at the real client port, in simulated time.
//!
//! Links are pipes in memory and all work runs on the test's runtime. So the clock moves only while everybody waits.

use std::{future::poll_fn, ops::Range, sync::atomic::Ordering::SeqCst, time::Duration};

use bytes::Bytes;
use h2::{RecvStream, client::SendRequest};
use kvstore::pb::etcdserverpb::RangeRequest;
use node_admission::{in_flight::InFlightOptions, offload::Offload};
use node_api::grpc::frames;
use node_host::listen::PeerListener;
use prost::Message;
use rand::{Rng, SeedableRng, rngs::StdRng};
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
const MEMORY: [&str; 4] = ["arrived", "request", "whole", "answer"];
const PUT: &str = "KV/Put";
const RANGE: &str = "KV/Range";
/// Bytes that a link has on its way.
const LINK_BYTES: usize = 16 << 10;
/// A small call waits at most this long.
const SMALL_WAIT: Duration = Duration::from_secs(1);
/// A large one waits for some rounds in which stalled calls lose their memory.
const LARGE_WAIT: Duration = Duration::from_secs(20);

struct Network {
    server: Server,
    connections: mpsc::Sender<Accepted>,
}

impl Network {
    /// A server with a list of 1.2 MB.
    fn start(bytes: usize) -> Network {
        let (connections, accepted) = mpsc::channel(1);
        let mut budget = InFlightOptions::default();
        budget.bytes = bytes;
        let server = Server::on(
            PeerListener::Given(accepted),
            |recorder| TestMember::on(Offload::on_current_runtime(), recorder, "simple"),
            (service_options(), server_options()),
            budget,
        );
        server.fill(120, "v");
        Network {
            server,
            connections,
        }
    }

    /// Connects over a link of this many bytes a second.
    async fn connect(&self, rate: u32) -> Connection {
        let (client, near) = duplex(LINK_BYTES);
        let (far, server) = duplex(LINK_BYTES);
        tokio::spawn(link(near, far, rate));
        let accepted = Accepted::ready(server, ([10, 0, 0, 1], 1).into());
        assert!(self.connections.send(accepted).await.is_ok());
        // As with grpc-go, a stream that is not read stops no other.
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
        MEMORY.into_iter().map(value).sum()
    }

    /// Checks that the budget is empty once the clients have gone.
    async fn stop(self) {
        sleep(SMALL_WAIT).await;
        assert_eq!(self.total("bytes") + self.total("waiting"), 0);
        self.server.stop().await;
    }
}

async fn link(near: DuplexStream, far: DuplexStream, rate: u32) {
    let near = split(near);
    let far = split(far);
    let pass = async |mut from: tokio::io::ReadHalf<_>, mut to: tokio::io::WriteHalf<_>| {
        let mut bytes = vec![0; LINK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut bytes).await
            && to.write_all(&bytes[..length]).await.is_ok()
        {
            sleep(Duration::from_secs(length as u64) / rate).await;
        }
    };
    tokio::select! {
        () = pass(near.0, far.1) => {}
        () = pass(far.0, near.1) => {}
    }
}

#[derive(Clone)]
struct Connection(SendRequest<Bytes>);

/// A call that stays open while this lives.
type Open = (h2::client::ResponseFuture, h2::SendStream<Bytes>);

impl Connection {
    fn open(&self, method: &str, sent: Bytes, is_all: bool) -> Open {
        let request = http::Request::post(format!("http://server/etcdserverpb.{method}"));
        let request = request.header("content-type", "application/grpc").body(());
        let mut call = (self.0.clone().send_request(request.unwrap(), false)).unwrap();
        call.1.send_data(sent, is_all).unwrap();
        call
    }

    /// Makes a call that must succeed, and pauses after each frame of its answer. Returns how long it took.
    async fn call(self, method: &str, request: impl Message, pause: Duration) -> Duration {
        let begun = Instant::now();
        let (response, _stream) = self.open(method, frames::encode(&request), true);
        let mut body = response.await.unwrap().into_body();
        while read(&mut body).await > 0 {
            sleep(pause).await;
        }
        let trailers = body.trailers().await.unwrap().expect("it was refused");
        assert_eq!(trailers["grpc-status"], "0");
        begun.elapsed()
    }

    /// Watches the key `w`, and reads the confirmation.
    async fn watch(&self) -> (RecvStream, h2::SendStream<Bytes>) {
        let request = request::create(request::watch("w", "", 0));
        let (response, stream) = self.open("Watch/Watch", frames::encode(&request), false);
        let mut events = response.await.unwrap().into_body();
        read(&mut events).await;
        (events, stream)
    }
}

/// Takes the next frame. Returns its length, or 0 at the end.
async fn read(body: &mut RecvStream) -> usize {
    let data = poll_fn(|cx| body.poll_data(cx)).await;
    let length = data.map_or(0, |data| data.expect("the call was reset").len());
    body.flow_control().release_capacity(length).unwrap();
    length
}

fn list() -> RangeRequest {
    request::range("k", "l")
}

/// Healthy and slow clients beside connections with a number of frozen calls each. Returns the largest use of the budget.
async fn mix(network: &Network, seed: u64, frozen_calls: Range<usize>) -> usize {
    println!("seed {seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let value = "v".repeat(90_000);
    let mut frozen = Vec::new();
    let mut frozen_watches = Vec::new();
    let mut shared = Vec::new();
    for _ in 0..random.random_range(2..=3) {
        let connection = network.connect(random.random_range(5..50) << 20).await;
        for _ in 0..random.random_range(frozen_calls.clone()) {
            match random.random_range(0..4) {
                0 => frozen_watches.push(connection.watch().await),
                1 => {
                    let half = frames::encode(&request::put("half", &value)).slice(..5000);
                    frozen.push(connection.open(PUT, half, false));
                }
                _ => frozen.push(connection.open(RANGE, frames::encode(&list()), true)),
            }
        }
        shared.push(connection);
    }
    sleep(Duration::from_secs(1)).await;
    let mut calls = JoinSet::new();
    let healthy = network.connect(20 << 20).await;
    let (mut events, _watch) = healthy.watch().await;
    calls.spawn(async move {
        let mut received = 0;
        while received < 3 * 90_000 {
            received += read(&mut events).await;
        }
    });
    calls.spawn(async move {
        for _ in 0..3 {
            let put = healthy
                .clone()
                .call(PUT, request::put("w", &value), Duration::ZERO);
            assert!(put.await < LARGE_WAIT);
            assert!(healthy.clone().call(RANGE, list(), Duration::ZERO).await < LARGE_WAIT);
        }
    });
    // One is behind a slow link, the other reads slowly. Both keep moving, so neither may be reset.
    for (rate, pause) in [(100 << 10, 0), (20 << 20, random.random_range(50..300))] {
        let slow = network.connect(rate).await;
        let listed = slow.call(RANGE, list(), Duration::from_millis(pause));
        calls.spawn(async { _ = listed.await });
    }
    for connection in shared {
        let pause = Duration::from_millis(random.random_range(100..900));
        calls.spawn(async move {
            for _ in 0..8 {
                sleep(pause).await;
                let put = connection
                    .clone()
                    .call(PUT, request::put("s", "v"), Duration::ZERO);
                assert!(put.await < SMALL_WAIT);
                let get = connection
                    .clone()
                    .call(RANGE, request::get("s"), Duration::ZERO);
                assert!(get.await < SMALL_WAIT);
            }
        });
    }
    let mut most = 0;
    let mut all = std::pin::pin!(timeout(6 * LARGE_WAIT, calls.join_all()));
    loop {
        most = most.max(network.total("bytes"));
        if let Ok(ended) = timeout(Duration::from_millis(500), &mut all).await {
            ended.expect("a client waits for ever");
            return most;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn within_a_quarter_of_the_budget_nothing_waits_and_nothing_is_reset() {
    for seed in 0..4 {
        let network = Network::start(BUDGET);
        assert!(mix(&network, seed, 1..4).await <= BUDGET / 4);
        assert_eq!(network.total("wait_duration_seconds_count"), 0);
        assert_eq!(network.total("refused_total"), 0);
        assert_eq!(network.server.stalls(), 0.0);
        network.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn frozen_calls_hold_nobody_up_and_stay_within_the_budget() {
    let mut stalls = 0.0;
    for seed in 0..4 {
        let network = Network::start(BUDGET);
        let most = mix(&network, seed, 100..200).await;
        assert!((BUDGET / 4..=BUDGET).contains(&most), "{most}");
        stalls += network.server.stalls();
        network.stop().await;
    }
    assert!(stalls > 0.0, "no mix has used up the budget");
}

/// The size of pieces changes while the unread lists wait for their turn at the store. They must not keep that turn.
#[tokio::test(start_paused = true)]
async fn unread_lists_beside_read_ones_keep_no_turn_at_the_store() {
    let network = Network::start(512 << 20);
    let shared = network.connect(1 << 30).await;
    let mut unread = Vec::new();
    let mut read = JoinSet::new();
    for number in 0..120 {
        match number % 6 {
            0 => _ = read.spawn(shared.clone().call(RANGE, list(), Duration::ZERO)),
            _ => unread.push(shared.open(RANGE, frames::encode(&list()), true)),
        }
    }
    timeout(LARGE_WAIT, read.join_all()).await.unwrap();
    sleep(SMALL_WAIT).await;
    assert_eq!(network.server.in_flight("bytes", "read"), 0);
    drop(unread);
    network.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_abandoned_without_a_leader_is_withdrawn() {
    let network = Network::start(BUDGET);
    let member = &network.server.member;
    let connection = network.connect(1 << 20).await;
    member.leader.store(0, SeqCst);
    member.gate.forget_permits(Semaphore::MAX_PERMITS);
    let applied = member.status_applied();
    let put = connection.call(PUT, request::put("old", "v"), Duration::ZERO);
    assert!(timeout(SMALL_WAIT, put).await.is_err());
    sleep(SMALL_WAIT).await;
    member.gate.add_permits(1);
    sleep(SMALL_WAIT).await;
    assert_eq!(member.status_applied(), applied);
    network.stop().await;
}
