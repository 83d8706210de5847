//! Clients that put or read as fast as the server responds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvstore::pb::etcdserverpb::{PutRequest, RangeRequest};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::{
    BenchResult,
    connection::{Connection, framed},
    error_text, percentiles,
};

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
/// The key that all ranges read.
const READ_KEY: &str = "bench/read";

/// The servers and the number of clients.
#[derive(Deserialize)]
pub(crate) struct Load {
    operation: Operation,
    /// URLs of the members. The connections are distributed over them.
    urls: Vec<String>,
    /// The servers' CA certificate in PEM format. Without it, TLS is not used.
    authority: Option<String>,
    pub connections: usize,
    clients_per_connection: usize,
    value_bytes: usize,
    /// The number of RPCs of all clients together. The first tenth is not measured.
    calls: usize,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Operation {
    /// Each client puts keys of its own.
    Put,
    /// All clients read one key.
    LinearizableRange,
    SerializableRange,
}

/// Runs the load. Returns the number and the latencies of the RPCs that completed during the measurement.
pub(crate) async fn run(load: Load) -> BenchResult<Value> {
    let value = Bytes::from(vec![b'v'; load.value_bytes]);
    let range = framed(&RangeRequest {
        key: READ_KEY.into(),
        serializable: matches!(load.operation, Operation::SerializableRange),
        ..Default::default()
    });
    let mut clients = Clients::default();
    for (connection_index, url) in (0..load.connections).zip(load.urls.iter().cycle()) {
        let connection = Connection::open(url, load.authority.as_deref()).await?;
        if connection_index == 0 {
            let initial_put = put(READ_KEY.into(), value.clone());
            connection.unary(PUT, initial_put).await?;
        }
        for client in 0..load.clients_per_connection {
            let connection = connection.clone();
            let value = value.clone();
            let range = range.clone();
            if let Operation::Put = load.operation {
                let key = move |sequence| {
                    format!("bench/{connection_index}/{client}/{}", sequence % 1000)
                };
                clients.put(connection, value, key);
            } else {
                clients.start(connection, RANGE, move |_| range.clone());
            }
        }
    }
    clients.wait_for(load.calls / 10).await;
    println!("measuring");
    let started = Instant::now();
    clients.wait_for(load.calls).await;
    let finished = Instant::now();
    let mut rpcs = clients.stop().await?;
    rpcs.retain(|rpc| (started..finished).contains(&rpc.finished_at));
    Ok(json!({
        "calls": rpcs.len(),
        "seconds": (finished - started).as_secs_f64(),
        "latency_us": percentiles(rpcs.iter().map(|rpc| rpc.latency).collect()),
    }))
}

/// Clients that put a fixed number of times, so that a faster server does not store more.
#[derive(Deserialize)]
pub(crate) struct Burst {
    /// URLs of the members. The connections are distributed over them.
    urls: Vec<String>,
    connections: usize,
    clients_per_connection: usize,
    puts_per_client: usize,
    keys_per_client: usize,
    value_bytes: usize,
}

/// Runs the burst. Returns how long it took.
pub(crate) async fn burst(load: Burst) -> BenchResult<Value> {
    let mut connections = Vec::new();
    for url in load.urls.iter().cycle().take(load.connections) {
        connections.push(Connection::open(url, None).await?);
    }
    println!("measuring");
    let started = Instant::now();
    let value = Bytes::from(vec![b'v'; load.value_bytes]);
    let mut clients = JoinSet::<BenchResult>::new();
    for (connection_index, connection) in connections.iter().enumerate() {
        for client in 0..load.clients_per_connection {
            let connection = connection.clone();
            let value = value.clone();
            clients.spawn(async move {
                for sequence in 0..load.puts_per_client {
                    let key = format!(
                        "burst/{connection_index}/{client}/{}",
                        sequence % load.keys_per_client
                    );
                    connection
                        .unary(PUT, put(key.into(), value.clone()))
                        .await?;
                }
                Ok(())
            });
        }
    }
    clients
        .join_all()
        .await
        .into_iter()
        .collect::<BenchResult>()?;
    Ok(json!({ "seconds": started.elapsed().as_secs_f64() }))
}

/// Returns a framed put request.
pub(crate) fn put(key: Bytes, value: Bytes) -> Bytes {
    framed(&PutRequest {
        key,
        value,
        ..Default::default()
    })
}

/// The completion time and latency of an RPC.
pub(crate) struct CompletedRpc {
    pub finished_at: Instant,
    latency: Duration,
}

/// Clients that send requests until they are stopped.
#[derive(Default)]
pub(crate) struct Clients {
    stop: Arc<AtomicBool>,
    completed: Arc<AtomicUsize>,
    tasks: JoinSet<BenchResult<Vec<CompletedRpc>>>,
}

impl Clients {
    /// Starts a client that puts. `key` maps the number of a put to its key.
    pub(crate) fn put(
        &mut self,
        connection: Connection,
        value: Bytes,
        key: impl Fn(u64) -> String + Send + 'static,
    ) {
        self.start(connection, PUT, move |sequence| {
            put(key(sequence).into(), value.clone())
        });
    }

    /// Starts a client that waits for each response before sending the next request. `request` maps the sequence number
    /// of a request to its message.
    fn start(
        &mut self,
        connection: Connection,
        path: &'static str,
        request: impl Fn(u64) -> Bytes + Send + 'static,
    ) {
        let (stop, completed) = (self.stop.clone(), self.completed.clone());
        self.tasks.spawn(async move {
            let mut rpcs = Vec::new();
            for sequence in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let started = Instant::now();
                connection.unary(path, request(sequence)).await?;
                completed.fetch_add(1, Ordering::Relaxed);
                let finished_at = Instant::now();
                let latency = finished_at - started;
                rpcs.push(CompletedRpc {
                    finished_at,
                    latency,
                });
            }
            Ok(rpcs)
        });
    }

    /// Waits until this many RPCs have completed, or a client has failed.
    async fn wait_for(&self, calls: usize) {
        // Each running client holds a reference to the counter.
        while self.completed.load(Ordering::Relaxed) < calls
            && Arc::strong_count(&self.completed) > self.tasks.len()
        {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    /// Stops the clients after their last response. Returns all completed RPCs.
    pub(crate) async fn stop(mut self) -> BenchResult<Vec<CompletedRpc>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut rpcs = Vec::new();
        while let Some(result) = self.tasks.join_next().await {
            rpcs.append(&mut result.map_err(error_text)??);
        }
        Ok(rpcs)
    }
}
