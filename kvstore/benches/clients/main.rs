//! The load generator for `cargo xtask bench`: clients that put, read and watch.
//!
//! It reads a [`Load`] as JSON from stdin, prints a line when the measurement starts, and prints the results as JSON
//! when it finishes. It is a separate binary so that it can be optimised: slow clients would hide the speed of the
//! server. It lives in this crate because it needs only the protobuf messages, which build quickly.

mod connection;
mod nodes;
mod overload;
mod paced;
mod rpcs;
mod socket;
mod watches;

use std::{
    io,
    time::{Duration, Instant},
};

use kvstore::pb::etcdserverpb::SnapshotRequest;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::runtime;

use connection::{Connection, drain_body, framed};

type BenchResult<T = ()> = Result<T, String>;

/// What the clients do.
#[derive(Deserialize)]
#[serde(tag = "load", rename_all = "snake_case")]
enum Load {
    /// Put or read as fast as the server responds.
    Calls(rpcs::Load),
    /// Put a fixed number of times.
    Burst(rpcs::Burst),
    /// Put at a fixed rate.
    Paced(paced::Load),
    /// Renew and watch Kubernetes node leases.
    Nodes(nodes::Load),
    /// Put a key and wait for the event, one after the other.
    PutToEvent(watches::PutToEvent),
    /// Watch one key with many watchers while others put it.
    FanOut(watches::FanOut),
    /// Overload the server.
    Storm(overload::Load),
    /// Receive one snapshot.
    Snapshot { url: String },
}

/// The time span of the measurement.
#[derive(Clone, Copy, Deserialize)]
struct MeasurementWindow {
    /// Warm-up before the measurement.
    warm_up_ms: u64,
    /// Length of the measurement.
    length_ms: u64,
}

impl MeasurementWindow {
    /// Waits until the measurement begins, and prints a line then.
    async fn warm_up(self) {
        tokio::time::sleep(Duration::from_millis(self.warm_up_ms)).await;
        println!("measuring");
    }

    /// Waits until the measurement ends.
    async fn wait_until_end(self) {
        tokio::time::sleep(Duration::from_millis(self.length_ms)).await;
    }
}

fn main() -> BenchResult {
    let mut line = String::new();
    io::stdin().read_line(&mut line).map_err(error_text)?;
    let load: Load = serde_json::from_str(&line).map_err(error_text)?;
    // For a single client, more threads would only wake each other.
    let mut runtime = match &load {
        Load::Calls(load) if load.connections > 1 => runtime::Builder::new_multi_thread(),
        Load::Storm(_) | Load::Burst(_) => runtime::Builder::new_multi_thread(),
        _ => runtime::Builder::new_current_thread(),
    };
    let runtime = runtime.enable_all().build().map_err(error_text)?;
    let results = runtime.block_on(async {
        match load {
            Load::Calls(load) => rpcs::run(load).await,
            Load::Burst(load) => rpcs::burst(load).await,
            Load::Paced(load) => paced::run(load).await,
            Load::Nodes(load) => nodes::run(load).await,
            Load::PutToEvent(load) => watches::put_to_event(load).await,
            Load::FanOut(load) => watches::fan_out(load).await,
            Load::Storm(load) => overload::run(load).await,
            Load::Snapshot { url } => snapshot(&url).await,
        }
    })?;
    println!("{results}");
    Ok(())
}

/// Receives a snapshot. Returns how long that took.
async fn snapshot(url: &str) -> BenchResult<Value> {
    let connection = Connection::open(url, None).await?;
    println!("measuring");
    let started = Instant::now();
    let (response, mut request) = connection
        .start_rpc("/etcdserverpb.Maintenance/Snapshot")
        .await?;
    request
        .send_data(framed(&SnapshotRequest {}), true)
        .map_err(error_text)?;
    let bytes = drain_body(response.await.map_err(error_text)?.into_body()).await?;
    Ok(json!({ "bytes": bytes, "seconds": started.elapsed().as_secs_f64() }))
}

/// Returns the median and the 99th percentile of the latencies, in microseconds.
fn percentiles(mut latencies: Vec<Duration>) -> Value {
    latencies.sort_unstable();
    let percentile = |fraction: f64| {
        let latency = latencies.get((latencies.len() as f64 * fraction) as usize);
        latency.map_or(0.0, |latency| latency.as_secs_f64() * 1e6)
    };
    json!({ "p50": percentile(0.5), "p99": percentile(0.99) })
}

fn error_text(error: impl ToString) -> String {
    error.to_string()
}
