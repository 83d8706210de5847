//! Tests that client requests do not delay raft. They measure the gaps between the leader's messages to a follower
//! while clients send the most expensive requests of each type. They need the cores for themselves.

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

use member::{DEADLINE, MemberProcess, Ports, command, url};

/// Heartbeat interval.
const HEARTBEAT_MS: u64 = 10;
/// Largest allowed gap between two raft messages. A debug build of the server is about ten times slower.
const GAP_MAX: Duration = Duration::from_millis(if cfg!(debug_assertions) { 500 } else { 50 });
/// Attempts per type of request, because other processes may use the cores during one of them.
const ATTEMPTS: usize = 4;

/// A proxy in front of a member's peer port that measures the gaps in raft's messages.
struct GapMeter {
    relay: Relay,
    silence: Arc<Mutex<Silence>>,
}

struct Silence {
    last: Instant,
    longest: Duration,
}

impl Silence {
    fn new() -> Silence {
        Silence {
            last: Instant::now(),
            longest: Duration::ZERO,
        }
    }

    fn heard(&mut self) {
        self.longest = self.longest.max(self.last.elapsed());
        self.last = Instant::now();
    }
}

impl GapMeter {
    fn before(to: u16) -> GapMeter {
        let silence = Arc::new(Mutex::new(Silence::new()));
        let shared = Arc::clone(&silence);
        let gate = move |_| {
            let silence = Arc::clone(&shared);
            let is_watched = Cell::new(false);
            async move |step: Step<'_>| {
                match step {
                    // Heartbeats use the message stream.
                    Step::Request(head) if head.starts_with(b"GET /raft/stream/message/") => {
                        is_watched.set(true)
                    }
                    Step::Response([_, ..]) if is_watched.get() => silence.lock().heard(),
                    _ => {}
                }
                true
            }
        };
        let relay = Relay::start(0, to, gate).unwrap();
        GapMeter { relay, silence }
    }

    /// The longest gap during `work`.
    fn longest_silence(&self, work: impl FnOnce()) -> Duration {
        *self.silence.lock() = Silence::new();
        work();
        let mut silence = self.silence.lock();
        silence.heard();
        silence.longest
    }
}

/// A codec for requests that are encoded already. It discards the responses.
#[derive(Clone, Copy, Default)]
struct Raw;

impl Codec for Raw {
    type Encode = Bytes;
    type Decode = ();
    type Encoder = Raw;
    type Decoder = Raw;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for Raw {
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

    /// Sends all requests at once and waits for the results.
    async fn send(&self, port: u16) {
        let mut calls = tokio::task::JoinSet::new();
        for _ in 0..self.count.min(CONNECTIONS) {
            let endpoint = tonic::transport::Endpoint::from_shared(url(port)).unwrap();
            let channel = endpoint.connect().await.unwrap();
            for _ in 0..self.count.div_ceil(CONNECTIONS) {
                let channel = channel.clone();
                let request = self.request.clone();
                let path = self.method.parse().unwrap();
                calls.spawn(async move {
                    let mut client =
                        tonic::client::Grpc::new(channel).max_decoding_message_size(usize::MAX);
                    client.ready().await.unwrap();
                    let _ = client.unary(tonic::Request::new(request), path, Raw).await;
                });
            }
        }
        let done = tokio::time::timeout(4 * DEADLINE, calls.join_all());
        done.await.expect("requests are not answered");
    }
}

/// Number of connections for the requests.
const CONNECTIONS: usize = 10;

/// A transaction with `levels` nested levels, followed by four branches of `width` levels. The innermost transactions
/// put one key each.
fn nested(levels: usize, width: usize) -> TxnRequest {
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

fn whole_store() -> RangeRequest {
    request::serializable(request::all_keys())
}

/// Number of keys in the store, and the size of each value in bytes.
const KEYS: (usize, usize) = (5_000, 1_000);

fn loads() -> Vec<Load> {
    const TXN: &str = "/etcdserverpb.KV/Txn";
    const RANGE: &str = "/etcdserverpb.KV/Range";
    let by_value = RangeRequest {
        sort_target: 4,
        sort_order: 2,
        ..whole_store()
    };
    let ranges = txn(vec![whole_store(); 4]);
    let values = request::serializable(request::get("large"));
    let urls = MemberAddRequest {
        peer_urls: (0..2_000).map(|at| format!("http://m{at}:2380")).collect(),
        is_learner: true,
    };
    let too_large = nested(40, 20);
    // Above the request limit, but below the message limit.
    assert!((1_572_865..=2_097_152).contains(&too_large.encoded_len()));
    vec![
        Load::new("txns that are too large", TXN, &too_large, 2),
        Load::new("deep txns", TXN, &nested(40, 13), 2),
        Load::new("large txns", TXN, &nested(40, 7), 30),
        Load::new("small txns", TXN, &nested(40, 3), 300),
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
        Load::new("large reads of one key", RANGE, &values, 40),
        Load::new("ranges", RANGE, &whole_store(), 20),
        Load::new("sorted ranges", RANGE, &by_value, 20),
        Load::new("txns of ranges", TXN, &ranges, 5),
        Load::new(
            "txns of large values",
            TXN,
            &txn(vec![values.clone(); 40]),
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
            &urls,
            2,
        ),
    ]
}

/// A member of a cluster of two that the other member reaches through a relay.
fn spawn(
    at: usize,
    data: &std::path::Path,
    ports: [Ports; 2],
    relays: &[GapMeter; 2],
) -> MemberProcess {
    let mut command = command(&format!("n{at}"), &data.join(at.to_string()), ports[at]);
    let peers = [0, 1].map(|at: usize| format!("n{at}={}", url(relays[at].relay.port)));
    command.args(["--initial-advertise-peer-urls", &url(relays[at].relay.port)]);
    command.args(["--initial-cluster", &peers.join(",")]);
    command.arg(format!("--heartbeat-interval={HEARTBEAT_MS}"));
    command.args(["--election-timeout=5000", "--snapshot-count=100000"]);
    MemberProcess::spawn(command, ports[at])
}

#[test]
#[ignore = "needs idle cores"]
fn no_request_delays_heartbeats() {
    let data = tempfile::tempdir().unwrap();
    let ports = [Ports::free(), Ports::free()];
    let relays = ports.map(|ports| GapMeter::before(ports.peer));
    let members = [0, 1].map(|at| spawn(at, data.path(), ports, &relays));
    members.iter().for_each(MemberProcess::wait_healthy);
    let leader = usize::from(members[1].leads());
    let port = ports[leader].client;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap();

    let (keys, value_bytes) = KEYS;
    for first in (0..keys).step_by(100) {
        let value = vec![7; value_bytes];
        let puts = (first..first + 100).map(|key| request::put(format!("k{key}"), &value));
        let fill = Load::new("", "/etcdserverpb.KV/Txn", &txn(puts), 1);
        runtime.block_on(fill.send(port));
    }

    let mut failures = Vec::new();
    for load in loads() {
        let attempt = |_| relays[leader].longest_silence(|| runtime.block_on(load.send(port)));
        let mut silences = (0..ATTEMPTS).map(attempt);
        let mut seen = Vec::new();
        while seen.last().is_none_or(|silence| *silence > GAP_MAX) {
            match silences.next() {
                Some(silence) => seen.push(silence),
                None => {
                    failures.push(format!("{}: {seen:?}", load.name));
                    break;
                }
            }
        }
        println!("{}: {seen:?}", load.name);
    }
    assert!(failures.is_empty(), "raft was silent: {failures:#?}");
}
