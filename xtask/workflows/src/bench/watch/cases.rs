//! The cases of `cargo xtask bench watch`.

use std::{
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use serde_json::json;
use testkit::request;
use tokio::{task::JoinSet, time::timeout};

use super::client::CountingStream;
use crate::{
    bench::{
        clients::LoadResult,
        measurement::{
            Kind::{Cost, Detail, NoisyCost, Plain, Rate},
            Measurement,
        },
        median,
        proxy::Proxy,
        rounds::{Case, Server, multi_round, single_round},
        usage::resident_bytes,
    },
    client::{Client, block_on},
    workers::distribute,
};

/// Length of a round.
const ROUND_DURATION: Duration = Duration::from_secs(3);
/// Time at the start of a load that is not measured.
const WARM_UP: Duration = Duration::from_millis(300);
/// Size of a value.
const VALUE_BYTES: usize = 256;
/// Number of clients that put at the same time, for cases that measure a rate.
const PUT_CLIENTS: usize = 16;

/// Number of streams and watchers of one key, as in etcd's own benchmark.
const FAN_OUT_STREAMS: usize = 10;
const FAN_OUT_WATCHERS: usize = 100;

/// Number of idle watchers. Each watches its own key.
const IDLE_CONNECTIONS: usize = 100;
const IDLE_STREAMS: usize = 10;
const IDLE_WATCHERS: usize = 100;
/// The number of put rounds before the watchers are created, and after they are closed. Twice as many run while they
/// exist.
const IDLE_ROUNDS: usize = 3;

/// Number of keys that a late watcher receives.
const HISTORY_KEYS: usize = 100_000;
/// The timeout for receiving them.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of readers that run alongside a stalled one.
const READERS: usize = 100;

pub const CASES: &[Case] = &[
    multi_round("put to event, one watcher", measure_latency),
    multi_round("1000 watchers of one key", measure_fan_out),
    multi_round(
        "1000 watchers through the gRPC proxy",
        measure_proxy_fan_out,
    ),
    multi_round("100 000 keys of history", |server| {
        block_on(measure_history_catch_up(server))
    }),
    multi_round("100 watchers and a stalled client", |server| {
        block_on(measure_stalled_reader(server))
    }),
    single_round("100 000 idle watchers on 1000 streams", |server| {
        block_on(measure_idle_watchers(server))
    }),
];

/// Puts sequentially, and waits for the response and the watch event of each put.
fn run_put_to_event(server: &Server<'_>, key: &str) -> Result<LoadResult> {
    let load = json!({
        "load": "put_to_event",
        "url": server.endpoint,
        "key": key,
        "value_bytes": VALUE_BYTES,
        "warm_up_ms": WARM_UP.as_millis(),
        "length_ms": ROUND_DURATION.as_millis(),
    });
    server.run(&load)
}

fn measure_latency(server: &Server<'_>) -> Result<Vec<Measurement>> {
    let result = run_put_to_event(server, "latency")?;
    Ok(vec![
        Cost.measurement("median latency (µs)", result.measurement("/event_us/p50")?),
        NoisyCost.measurement("p99 latency (µs)", result.measurement("/event_us/p99")?),
        Detail.measurement(
            "median latency of the put response (µs)",
            result.measurement("/answer_us/p50")?,
        ),
    ])
}

/// Puts to one key that has many watchers. All clients connect to `url`.
fn run_fan_out(server: &Server<'_>, url: &str) -> Result<LoadResult> {
    let load = json!({
        "load": "fan_out",
        "url": url,
        "key": "fan-out",
        "streams": FAN_OUT_STREAMS,
        "watchers_per_stream": FAN_OUT_WATCHERS,
        "putters": PUT_CLIENTS,
        "value_bytes": VALUE_BYTES,
        "warm_up_ms": WARM_UP.as_millis(),
        "length_ms": ROUND_DURATION.as_millis(),
    });
    server.run(&load)
}

fn measure_fan_out(server: &Server<'_>) -> Result<Vec<Measurement>> {
    let result = run_fan_out(server, &server.endpoint)?;
    let events = result.measurement("/events")?;
    Ok(vec![
        Rate.measurement(
            "events per second",
            events / result.measurement("/seconds")?,
        ),
        Cost.measurement(
            "server CPU per event (µs)",
            result.cpu_seconds * 1e6 / events.max(1.0),
        ),
    ])
}

/// Measures fan-out through a gRPC proxy, which runs the same binary as the members.
fn measure_proxy_fan_out(server: &Server<'_>) -> Result<Vec<Measurement>> {
    let proxy = Proxy::start(&server.members[0].binary, &server.endpoint)?;
    let result = run_fan_out(server, &proxy.url)?;
    let rate = result.measurement("/events")? / result.measurement("/seconds")?;
    Ok(vec![Rate.measurement("events per second", rate)])
}

/// Puts per second by several clients.
fn puts_per_second(server: &Server<'_>) -> Result<f64> {
    let load = json!({
        "load": "calls",
        "operation": "put",
        "urls": [server.endpoint],
        "connections": PUT_CLIENTS,
        "clients_per_connection": 1,
        "value_bytes": VALUE_BYTES,
        "calls": 10_000,
    });
    let result = server.run(&load)?;
    Ok(result.measurement("/calls")? / result.measurement("/seconds")?)
}

/// A late watcher reads the history. The first round writes it.
async fn measure_history_catch_up(server: &Server<'_>) -> Result<Vec<Measurement>> {
    let client = Client::lazy(&server.endpoint)?;
    let marker = client.get("history-begins-at").await?;
    let first_revision =
        match marker.and_then(|revision| String::from_utf8(revision).ok()?.parse().ok()) {
            Some(first_revision) => first_revision,
            None => write_history(server).await?,
        };
    let started = Instant::now();
    let request = request::watch("history/", "history0", first_revision);
    let mut stream = CountingStream::open(&client, vec![request]).await?;
    let read = async {
        let mut events = 0;
        while events < HISTORY_KEYS as u64 {
            events += stream.next().await?.events;
        }
        anyhow::Ok(())
    };
    timeout(HISTORY_TIMEOUT, read)
        .await
        .with_context(|| format!("the history did not arrive within {HISTORY_TIMEOUT:?}"))??;
    Ok(vec![Rate.measurement(
        "events per second",
        HISTORY_KEYS as f64 / started.elapsed().as_secs_f64(),
    )])
}

/// Writes the history, one revision for each key, and returns its first revision.
async fn write_history(server: &Server<'_>) -> Result<i64> {
    const CLIENTS: usize = 64;
    let client = Client::lazy(&server.endpoint)?;
    let first_revision = client.put("history-begins", "").await? + 1;
    let put = |client: Client, key| async move {
        let key = format!("history/{key:08}");
        client.put(key, [b'v'; VALUE_BYTES]).await.map(drop)
    };
    distribute(vec![client.clone(); CLIENTS], 0..HISTORY_KEYS, put).await?;
    client
        .put("history-begins-at", first_revision.to_string())
        .await?;
    Ok(first_revision)
}

/// Measures event latency for one of many readers, with and without a stalled reader.
async fn measure_stalled_reader(server: &Server<'_>) -> Result<Vec<Measurement>> {
    const KEY: &str = "stopped";
    let events = Arc::new(AtomicU64::new(0));
    let mut readers = JoinSet::new();
    let client = Client::lazy(&server.endpoint)?;
    for _ in 0..READERS {
        let stream = CountingStream::open(&client, vec![request::watch(KEY, "", 0)]).await?;
        stream.spawn_counter(&events, &mut readers);
    }
    let baseline_p99 = run_put_to_event(server, KEY)?.measurement("/event_us/p99")?;
    let watch_request = request::with_prev_kv(request::watch(KEY, "", 0));
    let stalled_client = Client::lazy(&server.endpoint)?;
    let _stalled_stream =
        CountingStream::open(&stalled_client, vec![watch_request; FAN_OUT_WATCHERS]).await?;
    let before = resident_bytes(server.members[0])?;
    let stalled_p99 = run_put_to_event(server, KEY)?.measurement("/event_us/p99")?;
    let memory_growth = resident_bytes(server.members[0])? - before;
    Ok(vec![
        NoisyCost.measurement("p99 latency before the stall (µs)", baseline_p99),
        NoisyCost.measurement("p99 latency during the stall (µs)", stalled_p99),
        Plain.measurement(
            "memory growth during the stall (MiB)",
            memory_growth / f64::from(1 << 20),
        ),
    ])
}

async fn measure_idle_watchers(server: &Server<'_>) -> Result<Vec<Measurement>> {
    let measure_rates =
        || -> Result<Vec<f64>> { (0..IDLE_ROUNDS).map(|_| puts_per_second(server)).collect() };
    let mut baseline_rates = measure_rates()?;
    let before = resident_bytes(server.members[0])?;
    let mut streams = Vec::new();
    for connection in 0..IDLE_CONNECTIONS {
        let client = Client::lazy(&server.endpoint)?;
        for stream in 0..IDLE_STREAMS {
            let key = |index| format!("idle/{connection}/{stream}/{index}");
            let watchers = (0..IDLE_WATCHERS).map(|index| request::watch(key(index), "", 0));
            streams.push(CountingStream::open(&client, watchers.collect()).await?);
        }
    }
    let memory_growth = resident_bytes(server.members[0])? - before;
    let mut watched_rates = measure_rates()?;
    watched_rates.extend(measure_rates()?);
    drop(streams);
    // Measure the baseline both before and after, because the machine may be slower at the end.
    baseline_rates.extend(measure_rates()?);
    let baseline_rate = median(baseline_rates);
    let watched_rate = median(watched_rates);
    let watchers = (IDLE_CONNECTIONS * IDLE_STREAMS * IDLE_WATCHERS) as f64;
    Ok(vec![
        NoisyCost.measurement("memory per watcher (bytes)", memory_growth / watchers),
        Rate.measurement("puts per second without the watchers", baseline_rate),
        Rate.measurement("puts per second with the watchers", watched_rate),
    ])
}
