//! `cargo xtask bench ranges`: how answers of many MiB slow down puts.
//!
//! Three members have 100 MiB of data. Readers repeatedly read all of it from one member, while one client puts at the
//! leader at a low rate. The figures are the latencies of the puts and of `/health`, leader changes and late heartbeats.
//! Readers do not decode the answers, so that they use little CPU time.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::RangeRequest;
use testkit::request;

use super::{
    figure::{
        Figure,
        Kind::{Detail, NoisyCost, Rate},
    },
    percentile,
    reading::{READ_DEADLINE, bytes},
    rounds::{Case, Server, once},
    writing::load,
};
use crate::{
    client::{Client, block_on},
    http_client,
    workers::Workers,
};

/// Number of keys.
const KEYS: u64 = 300_000;
/// Size of a value.
const VALUE_BYTES: usize = 300;
/// Number of clients that read all keys.
const READERS: usize = 4;
/// Length of a round.
const ROUND: Duration = Duration::from_secs(10);
/// Pause between two puts, and between two requests for `/health`.
const PUT_PAUSE: Duration = Duration::from_millis(20);
const HEALTH_PAUSE: Duration = Duration::from_millis(100);

pub const CASES: &[Case] = &[
    once("no reads", |server| round(server, 0, 0, true)),
    once("serializable reads from the leader", |server| {
        round(server, READERS, 0, true)
    }),
    once("linearizable reads from the leader", |server| {
        round(server, READERS, 0, false)
    }),
    once("linearizable reads from a follower", |server| {
        round(server, READERS, 1, false)
    }),
];

/// Runs readers at one member, which is the leader if `member` is 0. The first round writes the keys.
fn round(
    server: &Server,
    readers: usize,
    member: usize,
    serializable: bool,
) -> Result<Vec<Figure>> {
    let sum = |name: &str| {
        let members = server.members.iter();
        members
            .filter_map(|member| member.metric(name))
            .sum::<f64>()
    };
    let counters = || {
        let changes = sum("etcd_server_leader_changes_seen_total");
        (changes, sum("etcd_server_heartbeat_send_failures_total"))
    };
    let is_filled = block_on(Client::lazy(&server.endpoint)?.get("bench-filled"))?.is_some();
    if !is_filled {
        block_on(load(&server.endpoint, 0..KEYS, VALUE_BYTES))?;
        block_on(Client::lazy(&server.endpoint)?.put("bench-filled", ""))?;
    }
    let everything = RangeRequest {
        serializable,
        ..request::all_keys()
    };
    let before = counters();
    let (mut puts, mut healths, reads) = block_on(run(
        &server.endpoint,
        &server.endpoints[member],
        readers,
        everything,
    ))?;
    let after = counters();
    Ok(vec![
        NoisyCost.of("median put latency (ms)", percentile(&mut puts, 0.5) / 1e3),
        NoisyCost.of("p99 put latency (ms)", percentile(&mut puts, 0.99) / 1e3),
        Detail.of("maximum put latency (ms)", percentile(&mut puts, 1.0) / 1e3),
        Detail.of(
            "maximum /health latency (ms)",
            percentile(&mut healths, 1.0) / 1e3,
        ),
        // A rate of zero would fail.
        (if readers == 0 { Detail } else { Rate }).of("reads", reads as f64),
        Detail.of("leader changes", after.0 - before.0),
        Detail.of("late heartbeats", after.1 - before.1),
    ])
}

/// Reads, puts and requests `/health` for [`ROUND`]. Returns the latencies of puts and health requests, and the number
/// of reads.
async fn run(
    leader: &str,
    asked: &str,
    readers: usize,
    everything: RangeRequest,
) -> Result<(Vec<Duration>, Vec<Duration>, u64)> {
    let mut workers = Workers::default();
    for _ in 0..readers {
        let stop = workers.stop();
        let everything = everything.clone();
        let mut reads = 0u64;
        let reader = Client::with_timeout(asked, READ_DEADLINE)?;
        workers.spawn(async move {
            while !stop.is_cancelled() {
                let read = reader.call_with(everything.clone(), bytes()).await?;
                if read < KEYS as usize * VALUE_BYTES {
                    bail!("a read of all keys returned only {read} bytes");
                }
                reads += 1;
            }
            Ok(reads)
        });
    }
    let url = format!("{leader}/health");
    let stop_health = workers.stop();
    let health = tokio::task::spawn_blocking(move || {
        let mut took = Vec::new();
        while !stop_health.is_cancelled() {
            let begun = Instant::now();
            http_client::get(&url)?;
            took.push(begun.elapsed());
            std::thread::sleep(HEALTH_PAUSE);
        }
        anyhow::Ok(took)
    });
    let leader = leader.to_owned();
    let took = tokio::task::spawn_blocking(move || put_latencies(&leader)).await??;
    let reads: u64 = workers.finish().await?.iter().sum();
    let health = health.await.context("a client panicked")??;
    Ok((took, health, reads))
}

/// Sends puts for [`ROUND`]. They get their own runtime, because they would otherwise queue behind the readers in this
/// process, and would wait longer the faster the server delivers the reads.
fn put_latencies(leader: &str) -> Result<Vec<Duration>> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let client = Client::lazy(leader)?;
        let begun = Instant::now();
        let mut took = Vec::new();
        while begun.elapsed() < ROUND {
            let put = Instant::now();
            client.put("beside", "v").await?;
            took.push(put.elapsed());
            tokio::time::sleep(PUT_PAUSE).await;
        }
        Ok(took)
    })
}
