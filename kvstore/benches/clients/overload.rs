//! Clients that overload a member, over gRPC or through the JSON gateway.
//!
//! They discard all responses. After an error they back off and retry, on a new connection if necessary.

use std::{
    net::Ipv4Addr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Request, header::HOST};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::{Value, json};
use testkit::request;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    BenchResult,
    connection::{Connection, framed},
    error_text,
    rpcs::{PUT, RANGE, put},
    socket::{self, Socket},
};

/// The range of the keys that are read.
const FIRST_KEY: &str = "bench/";
const END_KEY: &str = "bench0";
/// The number of times that one transaction reads all keys.
const READS_PER_TXN: usize = 100;
/// Delay after an error.
const ERROR_BACKOFF: Duration = Duration::from_millis(100);
/// Memory budget for the requests of all clients. If it would be exceeded, several clients put the same key.
const MAX_REQUESTS_BYTES: usize = 64 << 20;

/// A group of clients that target one member.
#[derive(Deserialize)]
pub(crate) struct Load {
    url: String,
    /// The local address of the connections, which tells these clients apart from others.
    source: Ipv4Addr,
    work: Workload,
    /// With the gateway, each client has a connection of its own.
    gateway: bool,
    /// Whether each connection reads only 1 MB a second.
    slow: bool,
    connections: usize,
    clients_per_connection: usize,
    length_ms: u64,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Workload {
    /// Reads all keys.
    List,
    /// Reads all keys many times in one transaction.
    Txn,
    /// Puts a value of this size.
    Put(usize),
    /// Watches all keys from the first revision on.
    Watch,
}

/// A request, encoded.
#[derive(Clone)]
struct EncodedRequest {
    path: &'static str,
    body: Bytes,
}

/// State shared by all clients.
struct ClientGroup {
    load: Load,
    /// The requests, which are assigned to the clients round-robin.
    requests: Vec<EncodedRequest>,
    received_bytes: Arc<AtomicU64>,
    done: AtomicU64,
    failed: AtomicU64,
    last_error: Mutex<String>,
}

/// Runs the clients. Returns their request counts and the bytes that they have put or read.
pub(crate) async fn run(load: Load) -> BenchResult<Value> {
    let clients = load.connections * load.clients_per_connection;
    let distinct_requests = match load.work {
        Workload::Put(bytes) => clients.min(MAX_REQUESTS_BYTES / bytes),
        _ => 1,
    };
    let encode = if load.gateway {
        encode_json
    } else {
        encode_protobuf
    };
    let group = Arc::new(ClientGroup {
        requests: (0..distinct_requests)
            .map(|key| encode(load.work, key))
            .collect(),
        load,
        received_bytes: Arc::default(),
        done: AtomicU64::new(0),
        failed: AtomicU64::new(0),
        last_error: Mutex::default(),
    });
    let load = &group.load;
    let mut connections = JoinSet::new();
    println!("measuring");
    let started = Instant::now();
    for number in 0..if load.gateway {
        clients
    } else {
        load.connections
    } {
        connections.spawn(Arc::clone(&group).stay_connected(number));
    }
    sleep(Duration::from_millis(load.length_ms)).await;
    let done = group.done.load(Relaxed);
    let bytes = match load.work {
        Workload::Put(bytes) => done * bytes as u64,
        _ => group.received_bytes.load(Relaxed),
    };
    Ok(json!({
        "seconds": started.elapsed().as_secs_f64(),
        "bytes": bytes,
        "done": done,
        "failed": group.failed.load(Relaxed),
        "last_error": *group.last_error.lock().map_err(error_text)?,
    }))
}

impl ClientGroup {
    async fn stay_connected(self: Arc<ClientGroup>, number: usize) {
        loop {
            let result = if self.load.gateway {
                self.run_gateway_client(number).await
            } else {
                self.run_grpc_clients(number).await
            };
            if let Err(error) = result {
                self.record_result(Err(error)).await;
            }
        }
    }

    async fn connect(&self) -> BenchResult<Socket> {
        let received_bytes = Arc::clone(&self.received_bytes);
        socket::connect(
            self.load.source,
            self.address(),
            self.load.slow,
            received_bytes,
        )
        .await
    }

    fn address(&self) -> &str {
        self.load.url.trim_start_matches("http://")
    }

    /// Runs the clients of one connection until the connection closes.
    async fn run_grpc_clients(self: &Arc<ClientGroup>, number: usize) -> BenchResult {
        let connection = Connection::from_socket(&self.load.url, self.connect().await?).await?;
        let per_connection = self.load.clients_per_connection;
        let mut clients = JoinSet::new();
        for client in number * per_connection..(number + 1) * per_connection {
            let group = Arc::clone(self);
            let connection = connection.clone();
            let EncodedRequest { path, body } = self.requests[client % self.requests.len()].clone();
            let end_of_stream = !matches!(self.load.work, Workload::Watch);
            clients.spawn(async move {
                while connection.is_ready().await {
                    let result = connection.exchange(path, body.clone(), end_of_stream).await;
                    group.record_result(result).await;
                }
            });
        }
        clients.join_all().await;
        Err("the member has closed a connection".into())
    }

    /// Runs one client until its connection ends.
    async fn run_gateway_client(&self, client: usize) -> BenchResult {
        let handshake = http1::handshake(TokioIo::new(self.connect().await?));
        let (mut sender, connection) = handshake.await.map_err(error_text)?;
        // The task exits when the sender is dropped.
        tokio::spawn(connection);
        let EncodedRequest { path, body } = &self.requests[client % self.requests.len()];
        loop {
            let request = Request::post(*path).header(HOST, self.address());
            let request = request.body(Full::new(body.clone())).map_err(error_text)?;
            sender.ready().await.map_err(error_text)?;
            let response = sender.send_request(request).await.map_err(error_text)?;
            let (head, mut response_body) = response.into_parts();
            if head.status.is_success() {
                while response_body
                    .frame()
                    .await
                    .transpose()
                    .map_err(error_text)?
                    .is_some()
                {}
                self.record_result(Ok(())).await;
            } else {
                let reason = response_body
                    .collect()
                    .await
                    .map_err(error_text)?
                    .to_bytes();
                self.record_result(Err(String::from_utf8_lossy(&reason).into()))
                    .await;
            }
        }
    }

    async fn record_result(&self, result: BenchResult) {
        let Err(error) = result else {
            self.done.fetch_add(1, Relaxed);
            return;
        };
        self.failed.fetch_add(1, Relaxed);
        if let Ok(mut last) = self.last_error.lock() {
            *last = error;
        }
        sleep(ERROR_BACKOFF).await;
    }
}

fn encode_protobuf(workload: Workload, key: usize) -> EncodedRequest {
    let list = request::range(FIRST_KEY, END_KEY);
    let (path, body) = match workload {
        Workload::List => (RANGE, framed(&list)),
        Workload::Txn => {
            let txn = request::txn(vec![list; READS_PER_TXN]);
            ("/etcdserverpb.KV/Txn", framed(&txn))
        }
        Workload::Put(bytes) => (
            PUT,
            put(format!("busy/{key}").into(), vec![b'v'; bytes].into()),
        ),
        Workload::Watch => {
            let create = request::create_watch(request::watch(FIRST_KEY, END_KEY, 1));
            ("/etcdserverpb.Watch/Watch", framed(&create))
        }
    };
    EncodedRequest { path, body }
}

fn encode_json(workload: Workload, key: usize) -> EncodedRequest {
    let base64 = |bytes: &str| BASE64_STANDARD.encode(bytes);
    let mut list = json!({ "key": base64(FIRST_KEY), "range_end": base64(END_KEY) });
    let (path, body) = match workload {
        Workload::List => ("/v3/kv/range", list),
        Workload::Txn => {
            let reads = vec![json!({ "request_range": list }); READS_PER_TXN];
            ("/v3/kv/txn", json!({ "success": reads }))
        }
        Workload::Put(bytes) => {
            let key = base64(&format!("busy/{key}"));
            let value = base64(&"v".repeat(bytes));
            ("/v3/kv/put", json!({ "key": key, "value": value }))
        }
        Workload::Watch => {
            list["start_revision"] = 1.into();
            ("/v3/watch", json!({ "create_request": list }))
        }
    };
    let body = body.to_string().into();
    EncodedRequest { path, body }
}
