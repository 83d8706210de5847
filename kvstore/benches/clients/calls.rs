//! Clients that put or read as fast as the server responds.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use kvstore::pb::etcdserverpb::{PutRequest, RangeRequest};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::{
    Outcome, Span,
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
    /// PEM certificate of the servers' authority. Without it there is no TLS.
    authority: Option<String>,
    pub connections: usize,
    clients_per_connection: usize,
    value_bytes: usize,
    #[serde(flatten)]
    span: Span,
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

/// Runs the load. Returns the number and the latencies of the calls that ended during the measurement.
pub(crate) async fn run(load: Load) -> Outcome<Value> {
    let value = Bytes::from(vec![b'v'; load.value_bytes]);
    let range = framed(&RangeRequest {
        key: READ_KEY.into(),
        serializable: matches!(load.operation, Operation::SerializableRange),
        ..Default::default()
    });
    let mut clients = Clients::default();
    for (connection, url) in (0..load.connections).zip(load.urls.iter().cycle()) {
        let shared = Connection::open(url, load.authority.as_deref()).await?;
        if connection == 0 {
            let first = put(READ_KEY.into(), value.clone());
            shared.unary(PUT, first).await?;
        }
        for at in 0..load.clients_per_connection {
            let shared = shared.clone();
            let value = value.clone();
            let range = range.clone();
            if let Operation::Put = load.operation {
                let key = move |call| format!("bench/{connection}/{at}/{}", call % 1000);
                clients.put(shared, value, key);
            } else {
                clients.start(shared, RANGE, move |_| range.clone());
            }
        }
    }
    load.span.begin().await;
    let begun = Instant::now();
    load.span.pass().await;
    let ended = Instant::now();
    let mut calls = clients.stop().await?;
    calls.retain(|call| (begun..ended).contains(&call.ended));
    Ok(json!({
        "calls": calls.len(),
        "seconds": (ended - begun).as_secs_f64(),
        "latency_us": percentiles(calls.iter().map(|call| call.took).collect()),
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
pub(crate) async fn burst(load: Burst) -> Outcome<Value> {
    let mut connections = Vec::new();
    for url in load.urls.iter().cycle().take(load.connections) {
        connections.push(Connection::open(url, None).await?);
    }
    println!("measuring");
    let begun = Instant::now();
    let value = Bytes::from(vec![b'v'; load.value_bytes]);
    let mut clients = JoinSet::<Outcome>::new();
    for (connection, shared) in connections.iter().enumerate() {
        for at in 0..load.clients_per_connection {
            let shared = shared.clone();
            let value = value.clone();
            clients.spawn(async move {
                for call in 0..load.puts_per_client {
                    let key = format!("burst/{connection}/{at}/{}", call % load.keys_per_client);
                    shared.unary(PUT, put(key.into(), value.clone())).await?;
                }
                Ok(())
            });
        }
    }
    clients.join_all().await.into_iter().collect::<Outcome>()?;
    Ok(json!({ "seconds": begun.elapsed().as_secs_f64() }))
}

/// The request of a put.
pub(crate) fn put(key: Bytes, value: Bytes) -> Bytes {
    framed(&PutRequest {
        key,
        value,
        ..Default::default()
    })
}

/// A completed call.
pub(crate) struct Call {
    pub ended: Instant,
    took: Duration,
}

/// Clients that call until they are stopped.
#[derive(Default)]
pub(crate) struct Clients {
    stop: Arc<AtomicBool>,
    tasks: JoinSet<Outcome<Vec<Call>>>,
}

impl Clients {
    /// Starts a client that puts. `key` maps the number of a put to its key.
    pub(crate) fn put(
        &mut self,
        connection: Connection,
        value: Bytes,
        key: impl Fn(u64) -> String + Send + 'static,
    ) {
        self.start(connection, PUT, move |call| {
            put(key(call).into(), value.clone())
        });
    }

    /// Starts a client that waits for each response before the next call. `request` maps the number of a call to its
    /// message.
    fn start(
        &mut self,
        connection: Connection,
        path: &'static str,
        request: impl Fn(u64) -> Bytes + Send + 'static,
    ) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            let mut calls = Vec::new();
            for call in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let begun = Instant::now();
                connection.unary(path, request(call)).await?;
                let ended = Instant::now();
                let took = ended - begun;
                calls.push(Call { ended, took });
            }
            Ok(calls)
        });
    }

    /// Stops the clients after their last response. Returns all calls.
    pub(crate) async fn stop(mut self) -> Outcome<Vec<Call>> {
        self.stop.store(true, Ordering::Relaxed);
        let mut calls = Vec::new();
        while let Some(ended) = self.tasks.join_next().await {
            calls.append(&mut ended.map_err(error_text)??);
        }
        Ok(calls)
    }
}
