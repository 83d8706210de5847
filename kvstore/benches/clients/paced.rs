//! Clients that put at a fixed rate until they are told to stop, even if the member restarts in between.

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use bytes::Bytes;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::{JoinSet, spawn_blocking};

use crate::{
    BenchResult,
    connection::Connection,
    error_text,
    rpcs::{PUT, put},
};

/// Each client waits for its response, so it keeps up as long as the mean latency is below 200 ms.
const PUTS_PER_CLIENT_PER_SECOND: u32 = 5;

#[derive(Deserialize)]
pub(crate) struct Load {
    url: String,
    puts_per_second: u32,
    value_bytes: usize,
}

/// Runs the load until another line arrives on stdin. Returns the rate of successful puts.
pub(crate) async fn run(load: Load) -> BenchResult<Value> {
    let connection = Connection::open(&load.url, None).await?;
    let value = Bytes::from(vec![b'w'; load.value_bytes]);
    let period = Duration::from_secs(1) / PUTS_PER_CLIENT_PER_SECOND;
    let client_count = load.puts_per_second / PUTS_PER_CLIENT_PER_SECOND;
    let successes = Arc::new(AtomicU64::new(0));
    let mut clients = JoinSet::<()>::new();
    println!("measuring");
    let started = Instant::now();
    for number in 0..client_count {
        let url = load.url.clone();
        let mut connection = connection.clone();
        let request = put(format!("writer/{number}").into(), value.clone());
        let mut ticks =
            tokio::time::interval_at((started + period * number / client_count).into(), period);
        let successes = successes.clone();
        clients.spawn(async move {
            loop {
                ticks.tick().await;
                if connection.unary(PUT, request.clone()).await.is_ok() {
                    successes.fetch_add(1, Relaxed);
                } else if let Ok(reopened) = Connection::open(&url, None).await {
                    connection = reopened;
                }
            }
        });
    }
    let stop = spawn_blocking(|| io::stdin().read_line(&mut String::new()));
    stop.await.map_err(error_text)?.map_err(error_text)?;
    let rate = successes.load(Relaxed) as f64 / started.elapsed().as_secs_f64();
    Ok(json!({ "puts_per_second": rate }))
}
