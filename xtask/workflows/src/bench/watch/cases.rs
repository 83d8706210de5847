//! The cases of `cargo xtask bench watch`.

use std::{
    process::Stdio,
    sync::{Arc, atomic::AtomicU64},
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use serde_json::json;
use testkit::request;
use tokio::{task::JoinSet, time::timeout};

use super::client::Counting;
use crate::{
    bench::{
        clients::Measured,
        figure::{
            Figure,
            Kind::{Cost, NoisyCost, Plain, Rate},
        },
        median,
        rounds::{Case, Server, once, rounds},
        usage::resident_bytes,
    },
    client::{Client, block_on},
    cluster::free_ports,
    process::{Process, eventually},
    workers::spread,
    workspace,
};

/// Length of a round.
const ROUND: Duration = Duration::from_secs(3);
/// Time at the start of a load that is not measured.
const WARM_UP: Duration = Duration::from_millis(300);
/// Size of a value.
const VALUE_BYTES: usize = 256;
/// Number of clients that put at the same time, for cases that measure a rate.
const PUTTERS: usize = 16;

/// Number of streams and watchers of one key, as in etcd's own benchmark.
const FAN_STREAMS: usize = 10;
const FAN_WATCHERS: usize = 100;
/// Longest time until a proxy answers.
const PROXY_DEADLINE: Duration = Duration::from_secs(20);

/// Number of idle watchers. Each watches its own key.
const IDLE_CONNECTIONS: usize = 100;
const IDLE_STREAMS: usize = 10;
const IDLE_WATCHERS: usize = 100;
/// Number of loads of puts before the watchers, and after them. Beside them there are twice as many.
const IDLE_ROUNDS: usize = 3;

/// Number of keys that a late watcher receives.
const HISTORY: usize = 100_000;
/// Longest time for that.
const HISTORY_DEADLINE: Duration = Duration::from_secs(120);

/// Number of readers beside a stopped one.
const READERS: usize = 100;

pub const CASES: &[Case] = &[
    rounds("put to event, one watcher", latency),
    rounds("1000 watchers of one key", fan_out),
    rounds("1000 watchers through the gRPC proxy", through_proxy),
    rounds("100 000 keys of history", |server| {
        block_on(history(server))
    }),
    rounds("100 watchers and a stalled client", |server| {
        block_on(stopped_reader(server))
    }),
    once("100 000 idle watchers on 1000 streams", |server| {
        block_on(idle(server))
    }),
];

/// Puts one key after the other, and waits for the answer and the event of each.
fn put_to_event(server: &Server<'_>, key: &str) -> Result<Measured> {
    let load = json!({
        "load": "put_to_event",
        "url": server.endpoint,
        "key": key,
        "value_bytes": VALUE_BYTES,
        "warm_up_ms": WARM_UP.as_millis(),
        "length_ms": ROUND.as_millis(),
    });
    server.run(&load)
}

fn latency(server: &Server<'_>) -> Result<Vec<Figure>> {
    let measured = put_to_event(server, "latency")?;
    Ok(vec![
        Cost.of("median latency (µs)", measured.figure("/event_us/p50")?),
        NoisyCost.of("p99 latency (µs)", measured.figure("/event_us/p99")?),
        Cost.of(
            "median latency of the put response (µs)",
            measured.figure("/answer_us/p50")?,
        ),
    ])
}

/// Puts one key that many watch, all at this URL.
fn fan_out_at(server: &Server<'_>, url: &str) -> Result<Measured> {
    let load = json!({
        "load": "fan_out",
        "url": url,
        "key": "fan-out",
        "streams": FAN_STREAMS,
        "watchers_per_stream": FAN_WATCHERS,
        "putters": PUTTERS,
        "value_bytes": VALUE_BYTES,
        "warm_up_ms": WARM_UP.as_millis(),
        "length_ms": ROUND.as_millis(),
    });
    server.run(&load)
}

fn fan_out(server: &Server<'_>) -> Result<Vec<Figure>> {
    let measured = fan_out_at(server, &server.endpoint)?;
    let events = measured.figure("/events")?;
    Ok(vec![
        Rate.of("events per second", events / measured.figure("/seconds")?),
        Cost.of(
            "server CPU per event (µs)",
            measured.cpu_seconds * 1e6 / events.max(1.0),
        ),
    ])
}

/// The proxy is the same program as the members.
fn through_proxy(server: &Server<'_>) -> Result<Vec<Figure>> {
    let dir = crate::tempdir()?;
    let address = format!("127.0.0.1:{}", free_ports(1)?[0]);
    let mut proxy = workspace::program(&server.members[0].program);
    proxy
        .args(["grpc-proxy", "start", "--listen-addr", &address])
        .args(["--endpoints", &server.endpoint])
        .current_dir(dir.path())
        .stderr(Stdio::null());
    let _proxy = Process::start(&mut proxy)?;
    let url = format!("http://{address}");
    eventually(PROXY_DEADLINE, || block_on(Client::lazy(&url)?.revision()))?;
    let measured = fan_out_at(server, &url)?;
    let rate = measured.figure("/events")? / measured.figure("/seconds")?;
    Ok(vec![Rate.of("events per second", rate)])
}

/// Puts per second by several clients.
fn puts_per_second(server: &Server<'_>) -> Result<f64> {
    let load = json!({
        "load": "calls",
        "operation": "put",
        "urls": [server.endpoint],
        "connections": PUTTERS,
        "clients_per_connection": 1,
        "value_bytes": VALUE_BYTES,
        "warm_up_ms": WARM_UP.as_millis(),
        "length_ms": ROUND.as_millis(),
    });
    let measured = server.run(&load)?;
    Ok(measured.figure("/calls")? / measured.figure("/seconds")?)
}

/// A late watcher reads the history. The first round writes it.
async fn history(server: &Server<'_>) -> Result<Vec<Figure>> {
    let client = Client::lazy(&server.endpoint)?;
    let marked = client.get("history-begins-at").await?;
    let first = match marked.and_then(|revision| String::from_utf8(revision).ok()?.parse().ok()) {
        Some(first) => first,
        None => fill(server).await?,
    };
    let begun = Instant::now();
    let request = request::watch("history/", "history0", first);
    let mut stream = Counting::open(&client, vec![request]).await?;
    let read = async {
        let mut events = 0;
        while events < HISTORY as u64 {
            events += stream.next().await?.events;
        }
        anyhow::Ok(())
    };
    timeout(HISTORY_DEADLINE, read)
        .await
        .with_context(|| format!("the history did not arrive within {HISTORY_DEADLINE:?}"))??;
    Ok(vec![Rate.of(
        "events per second",
        HISTORY as f64 / begun.elapsed().as_secs_f64(),
    )])
}

/// Writes the history, one revision for each key, and returns its first revision.
async fn fill(server: &Server<'_>) -> Result<i64> {
    const CLIENTS: usize = 64;
    let client = Client::lazy(&server.endpoint)?;
    let first = client.put("history-begins", "").await? + 1;
    let put = |client: Client, key| async move {
        let key = format!("history/{key:08}");
        client.put(key, [b'v'; VALUE_BYTES]).await.map(drop)
    };
    spread(vec![client.clone(); CLIENTS], 0..HISTORY, put).await?;
    client.put("history-begins-at", first.to_string()).await?;
    Ok(first)
}

/// Latency of events for one of many readers, with and without a reader that has stopped.
async fn stopped_reader(server: &Server<'_>) -> Result<Vec<Figure>> {
    const KEY: &str = "stopped";
    let events = Arc::new(AtomicU64::new(0));
    let mut readers = JoinSet::new();
    let client = Client::lazy(&server.endpoint)?;
    for _ in 0..READERS {
        let stream = Counting::open(&client, vec![request::watch(KEY, "", 0)]).await?;
        stream.count(&events, &mut readers);
    }
    let without = put_to_event(server, KEY)?.figure("/event_us/p99")?;
    let everything = request::with_prev_kv(request::watch(KEY, "", 0));
    let other = Client::lazy(&server.endpoint)?;
    let _stopped = Counting::open(&other, vec![everything; FAN_WATCHERS]).await?;
    let before = resident_bytes(server.members[0])?;
    let beside = put_to_event(server, KEY)?.figure("/event_us/p99")?;
    let grown = resident_bytes(server.members[0])? - before;
    Ok(vec![
        NoisyCost.of("p99 latency before the stall (µs)", without),
        NoisyCost.of("p99 latency during the stall (µs)", beside),
        Plain.of(
            "memory growth during the stall (MiB)",
            grown / f64::from(1 << 20),
        ),
    ])
}

async fn idle(server: &Server<'_>) -> Result<Vec<Figure>> {
    let several =
        || -> Result<Vec<f64>> { (0..IDLE_ROUNDS).map(|_| puts_per_second(server)).collect() };
    let mut without = several()?;
    let before = resident_bytes(server.members[0])?;
    let mut streams = Vec::new();
    for connection in 0..IDLE_CONNECTIONS {
        let client = Client::lazy(&server.endpoint)?;
        for stream in 0..IDLE_STREAMS {
            let key = |at| format!("idle/{connection}/{stream}/{at}");
            let watchers = (0..IDLE_WATCHERS).map(|at| request::watch(key(at), "", 0));
            streams.push(Counting::open(&client, watchers.collect()).await?);
        }
    }
    let grown = resident_bytes(server.members[0])? - before;
    let mut beside = several()?;
    beside.extend(several()?);
    drop(streams);
    // Before and after, because the machine may be slower at the end.
    without.extend(several()?);
    let without = median(without);
    let beside = median(beside);
    let watchers = (IDLE_CONNECTIONS * IDLE_STREAMS * IDLE_WATCHERS) as f64;
    Ok(vec![
        NoisyCost.of("memory per watcher (bytes)", grown / watchers),
        Rate.of("puts per second without the watchers", without),
        Rate.of("puts per second with the watchers", beside),
    ])
}
