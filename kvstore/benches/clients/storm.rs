//! Busy clients that ask for more than a member can give, by gRPC or through the JSON gateway.
//!
//! They keep nothing of an answer. After an error they pause and try again, on a new connection if necessary.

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
    Outcome,
    calls::{PUT, RANGE, put},
    connection::{Connection, framed},
    error_text,
    socket::{self, Socket},
};

/// The range of the keys that are read.
const FIRST: &str = "bench/";
const END: &str = "bench0";
/// How often one transaction reads all keys.
const READS_PER_TXN: usize = 100;
/// Pause after an error.
const PAUSE: Duration = Duration::from_millis(100);
/// Memory for the requests of all clients. Beyond it, clients put the same keys.
const REQUESTS_BYTES_MAX: usize = 64 << 20;

/// A crowd of clients at one member.
#[derive(Deserialize)]
pub(crate) struct Load {
    url: String,
    /// The local address of the connections, which tells these clients apart from others.
    source: Ipv4Addr,
    work: Work,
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
enum Work {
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
struct Call {
    path: &'static str,
    body: Bytes,
}

/// What all clients share.
struct Crowd {
    load: Load,
    /// The clients take turns at these.
    calls: Vec<Call>,
    received_bytes: Arc<AtomicU64>,
    done: AtomicU64,
    failed: AtomicU64,
    last_error: Mutex<String>,
}

/// Runs the clients. Returns their calls and the bytes that they have put or read.
pub(crate) async fn run(load: Load) -> Outcome<Value> {
    let clients = load.connections * load.clients_per_connection;
    let different = match load.work {
        Work::Put(bytes) => clients.min(REQUESTS_BYTES_MAX / bytes),
        _ => 1,
    };
    let encode = if load.gateway { as_json } else { as_protobuf };
    let crowd = Arc::new(Crowd {
        calls: (0..different).map(|key| encode(load.work, key)).collect(),
        load,
        received_bytes: Arc::default(),
        done: AtomicU64::new(0),
        failed: AtomicU64::new(0),
        last_error: Mutex::default(),
    });
    let load = &crowd.load;
    let mut connections = JoinSet::new();
    println!("measuring");
    let begun = Instant::now();
    for number in 0..if load.gateway {
        clients
    } else {
        load.connections
    } {
        connections.spawn(Arc::clone(&crowd).stay_connected(number));
    }
    sleep(Duration::from_millis(load.length_ms)).await;
    let done = crowd.done.load(Relaxed);
    let bytes = match load.work {
        Work::Put(bytes) => done * bytes as u64,
        _ => crowd.received_bytes.load(Relaxed),
    };
    Ok(json!({
        "seconds": begun.elapsed().as_secs_f64(),
        "bytes": bytes,
        "done": done,
        "failed": crowd.failed.load(Relaxed),
        "last_error": *crowd.last_error.lock().map_err(error_text)?,
    }))
}

impl Crowd {
    async fn stay_connected(self: Arc<Crowd>, number: usize) {
        loop {
            let ended = match self.load.gateway {
                true => self.call_gateway(number).await,
                false => self.call_grpc(number).await,
            };
            if let Err(error) = ended {
                self.count(Err(error)).await;
            }
        }
    }

    async fn connect(&self) -> Outcome<Socket> {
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

    /// Runs the clients of one connection until it ends.
    async fn call_grpc(self: &Arc<Crowd>, number: usize) -> Outcome {
        let connection = Connection::over(&self.load.url, self.connect().await?).await?;
        let each = self.load.clients_per_connection;
        let mut clients = JoinSet::new();
        for client in number * each..(number + 1) * each {
            let crowd = Arc::clone(self);
            let connection = connection.clone();
            let Call { path, body } = self.calls[client % self.calls.len()].clone();
            let is_last = !matches!(self.load.work, Work::Watch);
            clients.spawn(async move {
                while connection.probe().await {
                    let answer = connection.exchange(path, body.clone(), is_last).await;
                    crowd.count(answer).await;
                }
            });
        }
        clients.join_all().await;
        Err("the member has closed a connection".into())
    }

    /// Runs one client until its connection ends.
    async fn call_gateway(&self, client: usize) -> Outcome {
        let handshake = http1::handshake(TokioIo::new(self.connect().await?));
        let (mut sender, connection) = handshake.await.map_err(error_text)?;
        // It ends with the sender.
        tokio::spawn(connection);
        let Call { path, body } = &self.calls[client % self.calls.len()];
        loop {
            let request = Request::post(*path).header(HOST, self.address());
            let request = request.body(Full::new(body.clone())).map_err(error_text)?;
            sender.ready().await.map_err(error_text)?;
            let response = sender.send_request(request).await.map_err(error_text)?;
            let (head, mut answer) = response.into_parts();
            if head.status.is_success() {
                while answer
                    .frame()
                    .await
                    .transpose()
                    .map_err(error_text)?
                    .is_some()
                {}
                self.count(Ok(())).await;
            } else {
                let reason = answer.collect().await.map_err(error_text)?.to_bytes();
                self.count(Err(String::from_utf8_lossy(&reason).into()))
                    .await;
            }
        }
    }

    async fn count(&self, answer: Outcome) {
        let Err(error) = answer else {
            self.done.fetch_add(1, Relaxed);
            return;
        };
        self.failed.fetch_add(1, Relaxed);
        if let Ok(mut last) = self.last_error.lock() {
            *last = error;
        }
        sleep(PAUSE).await;
    }
}

fn as_protobuf(work: Work, key: usize) -> Call {
    let list = request::range(FIRST, END);
    let (path, body) = match work {
        Work::List => (RANGE, framed(&list)),
        Work::Txn => {
            let txn = request::txn(vec![list; READS_PER_TXN]);
            ("/etcdserverpb.KV/Txn", framed(&txn))
        }
        Work::Put(bytes) => (
            PUT,
            put(format!("busy/{key}").into(), vec![b'v'; bytes].into()),
        ),
        Work::Watch => {
            let create = request::create(request::watch(FIRST, END, 1));
            ("/etcdserverpb.Watch/Watch", framed(&create))
        }
    };
    Call { path, body }
}

fn as_json(work: Work, key: usize) -> Call {
    let text = |bytes: &str| BASE64_STANDARD.encode(bytes);
    let mut list = json!({ "key": text(FIRST), "range_end": text(END) });
    let (path, body) = match work {
        Work::List => ("/v3/kv/range", list),
        Work::Txn => {
            let reads = vec![json!({ "request_range": list }); READS_PER_TXN];
            ("/v3/kv/txn", json!({ "success": reads }))
        }
        Work::Put(bytes) => {
            let key = text(&format!("busy/{key}"));
            let value = text(&"v".repeat(bytes));
            ("/v3/kv/put", json!({ "key": key, "value": value }))
        }
        Work::Watch => {
            list["start_revision"] = 1.into();
            ("/v3/watch", json!({ "create_request": list }))
        }
    };
    let body = body.to_string().into();
    Call { path, body }
}
