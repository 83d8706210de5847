//! Tests that client requests do not delay raft. They measure the gaps between the leader's messages to a follower
//! while clients send the most expensive requests of each type. They need otherwise idle CPU cores.

#[allow(unused, reason = "each test uses its part")]
#[path = "process/member.rs"]
mod member;

use std::{
    cell::Cell,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::{Buf, BufMut, Bytes};
use kvstore::pb::etcdserverpb::{
    HashKvRequest, MemberAddRequest, RangeRequest, RequestOp, TxnRequest, request_op::Request,
};
use parking_lot::Mutex;
use prost::Message;
use testkit::{
    relay::{Relay, Step},
    request::{self, txn},
};
use tonic::{
    Status,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use member::{MemberProcess, Ports, WAIT_TIMEOUT, command, url};

/// Heartbeat interval.
const HEARTBEAT_MS: u64 = 10;
/// Largest allowed gap between two raft messages. A debug build of the server is about ten times slower.
const MAX_GAP: Duration = Duration::from_millis(if cfg!(debug_assertions) { 500 } else { 50 });
/// Attempts per type of request, because other processes may use the cores during one of them.
const ATTEMPTS: usize = 4;

/// A proxy in front of a member's peer port that measures the gaps in raft's messages.
struct GapMeter {
    relay: Relay,
    tracker: Arc<Mutex<GapTracker>>,
}

struct GapTracker {
    last_message_at: Instant,
    max_gap: Duration,
}

impl GapTracker {
    fn new() -> GapTracker {
        GapTracker {
            last_message_at: Instant::now(),
            max_gap: Duration::ZERO,
        }
    }

    fn record_message(&mut self) {
        self.max_gap = self.max_gap.max(self.last_message_at.elapsed());
        self.last_message_at = Instant::now();
    }
}

impl GapMeter {
    fn in_front_of(peer_port: u16) -> GapMeter {
        let tracker = Arc::new(Mutex::new(GapTracker::new()));
        let shared_tracker = Arc::clone(&tracker);
        let gate = move |_| {
            let tracker = Arc::clone(&shared_tracker);
            let is_watched = Cell::new(false);
            async move |step: Step<'_>| {
                match step {
                    // Heartbeats use the message stream.
                    Step::Request(head) if head.starts_with(b"GET /raft/stream/message/") => {
                        is_watched.set(true)
                    }
                    Step::Response([_, ..]) if is_watched.get() => tracker.lock().record_message(),
                    _ => {}
                }
                true
            }
        };
        let relay = Relay::start(0, peer_port, gate).unwrap();
        GapMeter { relay, tracker }
    }

    /// The longest gap during `work`.
    fn max_gap_during(&self, work: impl FnOnce()) -> Duration {
        *self.tracker.lock() = GapTracker::new();
        work();
        let mut tracker = self.tracker.lock();
        tracker.record_message();
        tracker.max_gap
    }
}

/// A codec for pre-encoded requests. It discards the responses.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = ();
    type Encoder = RawCodec;
    type Decoder = RawCodec;

    fn encoder(&mut self) -> RawCodec {
        RawCodec
    }

    fn decoder(&mut self) -> RawCodec {
        RawCodec
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = ();
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<()>, Status> {
        buffer.advance(buffer.remaining());
        Ok(Some(()))
    }
}

/// A type of request, and the number of concurrent requests.
struct Load {
    name: &'static str,
    method: &'static str,
    request: Bytes,
    count: usize,
}

impl Load {
    fn new(name: &'static str, method: &'static str, request: &impl Message, count: usize) -> Load {
        Load {
            name,
            method,
            request: request.encode_to_vec().into(),
            count,
        }
    }

    /// Sends all requests concurrently and waits for the results.
    async fn send(&self, port: u16) {
        let mut rpcs = tokio::task::JoinSet::new();
        for _ in 0..self.count.min(CONNECTIONS) {
            let endpoint = tonic::transport::Endpoint::from_shared(url(port)).unwrap();
            let channel = endpoint.connect().await.unwrap();
            for _ in 0..self.count.div_ceil(CONNECTIONS) {
                let channel = channel.clone();
                let request = self.request.clone();
                let path = self.method.parse().unwrap();
                rpcs.spawn(async move {
                    let mut client =
                        tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
                    client.ready().await.unwrap();
                    let _ = client
                        .unary(tonic::Request::new(request), path, RawCodec)
                        .await;
                });
            }
        }
        let all_responses = tokio::time::timeout(4 * WAIT_TIMEOUT, rpcs.join_all());
        all_responses.await.expect("requests are not answered");
    }
}

/// Number of connections for the requests.
const CONNECTIONS: usize = 10;

/// A transaction with `levels` nested levels, followed by four branches of `width` levels. The innermost transactions
/// put one key each.
fn nested_txn(levels: usize, width: usize) -> TxnRequest {
    let mut keys = 0..;
    let mut level: Vec<Request> = (0..width.pow(4))
        .map(|_| {
            let key = format!("{:06x}", keys.next().unwrap());
            Request::RequestPut(request::put(key, ""))
        })
        .collect();
    for _ in 0..3 {
        let mut inner = level.into_iter();
        level = Vec::new();
        while inner.len() > 0 {
            level.push(Request::RequestTxn(txn(inner.by_ref().take(width))));
        }
    }
    (0..levels).fold(txn(level), |inner, _| txn([inner]))
}

fn range_all_keys() -> RangeRequest {
    request::serializable(request::all_keys())
}

/// Number of keys in the store, and the size of each value in bytes.
const DATASET: (usize, usize) = (5_000, 1_000);

fn loads() -> Vec<Load> {
    const TXN: &str = "/etcdserverpb.KV/Txn";
    const RANGE: &str = "/etcdserverpb.KV/Range";
    let sorted_range = RangeRequest {
        sort_target: 4,
        sort_order: 2,
        ..range_all_keys()
    };
    let ranges = txn(vec![range_all_keys(); 4]);
    let large_read = request::serializable(request::get("large"));
    let member_add = MemberAddRequest {
        peer_urls: (0..2_000)
            .map(|index| format!("http://m{index}:2380"))
            .collect(),
        is_learner: true,
    };
    let oversized_txn = nested_txn(40, 20);
    // Above the request limit, but below the message limit.
    assert!((1_572_865..=2_097_152).contains(&oversized_txn.encoded_len()));
    vec![
        Load::new("txns that are too large", TXN, &oversized_txn, 2),
        Load::new("deep txns", TXN, &nested_txn(40, 13), 2),
        Load::new("large txns", TXN, &nested_txn(40, 7), 30),
        Load::new("small txns", TXN, &nested_txn(40, 3), 300),
        Load::new(
            "txns of nothing",
            TXN,
            &txn(vec![RequestOp::default(); 600_000]),
            10,
        ),
        Load::new(
            "large puts",
            "/etcdserverpb.KV/Put",
            &request::put("large", vec![7; 1_500_000]),
            20,
        ),
        Load::new("large reads of one key", RANGE, &large_read, 40),
        Load::new("ranges", RANGE, &range_all_keys(), 20),
        Load::new("sorted ranges", RANGE, &sorted_range, 20),
        Load::new("txns of ranges", TXN, &ranges, 5),
        Load::new(
            "txns of large values",
            TXN,
            &txn(vec![large_read.clone(); 40]),
            10,
        ),
        Load::new(
            "hashes",
            "/etcdserverpb.Maintenance/HashKV",
            &HashKvRequest::default(),
            20,
        ),
        Load::new(
            "a member with many URLs",
            "/etcdserverpb.Cluster/MemberAdd",
            &member_add,
            2,
        ),
    ]
}

/// Starts one member of a two-member cluster. The other member reaches it through a relay.
fn spawn(
    index: usize,
    data_dir: &std::path::Path,
    ports: [Ports; 2],
    gap_meters: &[GapMeter; 2],
) -> MemberProcess {
    let mut command = command(
        &format!("n{index}"),
        &data_dir.join(index.to_string()),
        ports[index],
    );
    let peers =
        [0, 1].map(|index: usize| format!("n{index}={}", url(gap_meters[index].relay.port)));
    command.args([
        "--initial-advertise-peer-urls",
        &url(gap_meters[index].relay.port),
    ]);
    command.args(["--initial-cluster", &peers.join(",")]);
    command.arg(format!("--heartbeat-interval={HEARTBEAT_MS}"));
    command.args(["--election-timeout=5000", "--snapshot-count=100000"]);
    MemberProcess::spawn(command, ports[index])
}

#[test]
#[ignore = "needs idle cores"]
fn no_request_delays_heartbeats() {
    let data_dir = tempfile::tempdir().unwrap();
    let ports = [Ports::free(), Ports::free()];
    let gap_meters = ports.map(|ports| GapMeter::in_front_of(ports.peer));
    let members = [0, 1].map(|index| spawn(index, data_dir.path(), ports, &gap_meters));
    members.iter().for_each(MemberProcess::wait_healthy);
    let leader = usize::from(members[1].is_leader());
    let port = ports[leader].client;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();

    let (keys, value_bytes) = DATASET;
    for first in (0..keys).step_by(100) {
        let value = vec![7; value_bytes];
        let puts = (first..first + 100).map(|key| request::put(format!("k{key}"), &value));
        let fill = Load::new("", "/etcdserverpb.KV/Txn", &txn(puts), 1);
        runtime.block_on(fill.send(port));
    }

    let mut failures = Vec::new();
    for load in loads() {
        let attempt = |_| gap_meters[leader].max_gap_during(|| runtime.block_on(load.send(port)));
        let mut attempts = (0..ATTEMPTS).map(attempt);
        let mut gaps = Vec::new();
        while gaps.last().is_none_or(|gap| *gap > MAX_GAP) {
            match attempts.next() {
                Some(gap) => gaps.push(gap),
                None => {
                    failures.push(format!("{}: {gaps:?}", load.name));
                    break;
                }
            }
        }
        println!("{}: {gaps:?}", load.name);
    }
    assert!(failures.is_empty(), "raft was silent: {failures:#?}");
}
