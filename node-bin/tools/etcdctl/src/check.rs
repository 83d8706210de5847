//! `check`: writes many keys, measures write performance or a member's memory usage, then deletes the keys.

use std::{
    cell::Cell,
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use futures_util::{StreamExt, stream::FuturesUnordered};
use go_fmt::quoted;
use http::HeaderMap;
use indicatif::ProgressBar;
use kvstore::pb::etcdserverpb::{CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest};
use node_cli::{client::per_endpoint_clients, shutdown_signal};
use node_client::{Client, keys::prefix_end};
use tokio::time::{sleep_until, timeout};
use transport_http::net::client::Client as HttpClient;

use super::{
    Context, Failure, Outcome,
    options::{Switch, Text},
    print,
};
use crate::defragment::defragment_all;

/// The workload sizes. Each row holds the accepted names, the puts per second and client count for `check perf`, and
/// the key count and client count for `check datascale`.
const WORKLOADS: [(&[&str], u32, usize, u64, usize); 4] = [
    (&["s", "small"], 150, 50, 10_000, 50),
    (&["m", "medium"], 1_000, 200, 100_000, 200),
    (&["l", "large"], 8_000, 500, 1_000_000, 500),
    (&["xl", "xLarge"], 15_000, 1_000, 3_000_000, 1_000),
];
/// Duration of the `perf` test, in seconds.
const PERF_SECONDS: u64 = 60;
/// Pass thresholds for `perf`: the fraction of the target throughput, and latencies in seconds.
const MIN_THROUGHPUT_RATIO: f64 = 0.9;
const MAX_LATENCY: f64 = 0.5;
const MAX_STDDEV: f64 = 0.1;
const MAX_METRICS_BYTES: usize = 16 << 20;
const METRICS_TIMEOUT: Duration = Duration::from_secs(5);

/// The results of all puts.
#[derive(Default)]
struct PutResults {
    latencies: Vec<f64>,
    /// The number of occurrences of each error.
    errors: BTreeMap<String, u64>,
}

/// The workload that the clients generate.
struct Workload<'a> {
    prefix: &'a str,
    key_bytes: usize,
    value_bytes: usize,
    /// Interval between consecutive puts, across all clients.
    interval: Duration,
    deadline: Option<Instant>,
    /// Number of puts remaining.
    remaining: Cell<u64>,
    bar: ProgressBar,
}

pub(crate) async fn perf(cx: Context) -> Outcome {
    let (_, rate, clients, ..) = prepare(&cx).await?;
    let started = Instant::now();
    let clients = connections(&cx, clients)?;
    let load = Workload {
        prefix: cx.args.option(Text::Prefix),
        key_bytes: 256,
        value_bytes: 1024,
        interval: Duration::from_secs(1) / rate,
        deadline: Some(started + Duration::from_secs(PERF_SECONDS)),
        remaining: Cell::new(PERF_SECONDS * u64::from(rate)),
        bar: ProgressBar::new(PERF_SECONDS * u64::from(rate)),
    };
    let mut results = PutResults::default();
    let signal = shutdown_signal(&[])?;
    tokio::select! {
        () = load.run(&clients, &mut results) => {}
        // On interruption, print the results so far.
        () = signal => {}
    }
    let elapsed = started.elapsed().as_secs_f64();
    load.bar.finish_and_clear();
    clean_up(&cx).await?;
    let PutResults {
        latencies: seconds,
        errors,
    } = results;
    let count = seconds.len().max(1) as f64;
    let mean = seconds.iter().sum::<f64>() / count;
    let deviation = seconds
        .iter()
        .map(|latency| (latency - mean).powi(2))
        .sum::<f64>()
        / count;
    let slowest = seconds.iter().copied().fold(0.0, f64::max);
    let deviation = deviation.sqrt();
    let throughput = seconds.len() as f64 / elapsed;
    let mut text = error_lines(&errors);
    let writes = throughput as u64 + 1;
    let mut has_passed = errors.is_empty();
    for (is_passing, success, failure) in [
        (
            throughput / f64::from(rate) > MIN_THROUGHPUT_RATIO,
            format!("Throughput is {writes} writes/s"),
            format!("FAIL: Throughput too low: {writes} writes/s"),
        ),
        (
            slowest <= MAX_LATENCY,
            format!("Slowest request took {slowest:.6}s"),
            format!("Slowest request took too long: {slowest:.6}s"),
        ),
        (
            deviation <= MAX_STDDEV,
            format!("Stddev is {deviation:.6}s"),
            format!("Stddev too high: {deviation:.6}s"),
        ),
    ] {
        has_passed &= is_passing;
        text += &if is_passing {
            format!("PASS: {success}\n")
        } else {
            format!("{failure}\n")
        };
    }
    print(text + if has_passed { "PASS\n" } else { "FAIL\n" })?;
    has_passed.ok_or_else(|| Failure::new(1, ""))
}

pub(crate) async fn datascale(cx: Context) -> Outcome {
    let (.., keys, clients) = prepare(&cx).await?;
    let before = resident_memory(&cx).await?;
    print(format!(
        "Start data scale check for work load [{keys} key-value pairs, 1024 bytes per key-value, {clients} concurrent \
         clients].\n"
    ))?;
    let clients = connections(&cx, clients)?;
    let load = Workload {
        prefix: cx.args.option(Text::Prefix),
        key_bytes: 512,
        value_bytes: 512,
        interval: Duration::ZERO,
        deadline: None,
        remaining: Cell::new(keys),
        bar: ProgressBar::new(keys),
    };
    let mut results = PutResults::default();
    load.run(&clients, &mut results).await;
    load.bar.finish_and_clear();
    let after = resident_memory(&cx).await?;
    clean_up(&cx).await?;
    if !results.errors.is_empty() {
        print(error_lines(&results.errors))?;
        return Err(Failure::new(1, ""));
    }
    let used = (after - before) / f64::from(1 << 20);
    print(format!(
        "PASS: Approximate system memory used : {used:.2} MB.\n"
    ))
}

fn error_lines(errors: &BTreeMap<String, u64>) -> String {
    let lines = errors
        .iter()
        .map(|(error, count)| format!("FAIL: ERROR({error}) -> {count}\n"));
    let heading = if errors.is_empty() {
        ""
    } else {
        "FAIL: too many errors\n"
    };
    heading.to_owned() + &lines.collect::<String>()
}

/// Looks up the workload, and checks that no keys exist under the test prefix.
async fn prepare(cx: &Context) -> Outcome<(&'static [&'static str], u32, usize, u64, usize)> {
    let prefix = cx.args.option(Text::Prefix);
    let load = cx.args.option(Text::Load);
    let workload = WORKLOADS
        .into_iter()
        .find(|(names, ..)| names.contains(&load));
    let workload =
        workload.ok_or_else(|| Failure::unsupported(format!("unknown load option {load}")))?;
    let request = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        limit: 1,
        ..RangeRequest::default()
    };
    if !cx.client.call(request).await?.kvs.is_empty() {
        let text = format!(
            "prefix {} has keys. Delete with 'etcdctl del --prefix {prefix}' first",
            quoted(prefix)
        );
        return Err(Failure::input(text));
    }
    Ok(workload)
}

/// Creates clients that each have their own connection.
fn connections(cx: &Context, count: usize) -> Outcome<Vec<Client>> {
    let endpoints = cx.connection.endpoints();
    let clients = (0..count).map(|_| cx.client.with_endpoints(&endpoints));
    Ok(clients.collect::<Result<_, _>>()?)
}

/// Deletes the test keys, then compacts and defragments if requested.
async fn clean_up(cx: &Context) -> Outcome {
    let prefix = cx.args.option(Text::Prefix);
    let request = DeleteRangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        prev_kv: false,
    };
    let response = cx.client.call(request).await?;
    if cx.args.is_set(Switch::AutoCompact) {
        let revision = response.header.map_or(0, |header| header.revision);
        let request = CompactionRequest {
            revision,
            physical: true,
        };
        cx.client.call(request).await?;
        print(format!("Compacted with revision {revision}\n"))?;
    }
    if cx.args.is_set(Switch::AutoDefrag) {
        let endpoints = cx.connection.endpoints();
        defragment_all(&cx.connection, per_endpoint_clients(&cx.client, endpoints)?).await;
    }
    Ok(())
}

impl Workload<'_> {
    /// Writes until the time is up or no puts remain.
    async fn run(&self, clients: &[Client], results: &mut PutResults) {
        let next = Cell::new(Instant::now());
        let clients = clients.iter().map(|client| self.send_put(client, &next));
        // Each future completes after a single put, so results are recorded immediately and survive an interruption.
        let mut clients: FuturesUnordered<_> = clients.collect();
        while let Some(completed) = clients.next().await {
            let Some((client, result)) = completed else {
                continue;
            };
            match result {
                Ok(latency) => results.latencies.push(latency.as_secs_f64()),
                Err(error) => {
                    *results
                        .errors
                        .entry(node_cli::client::format_error_tersely(&error))
                        .or_default() += 1
                }
            }
            self.bar.inc(1);
            clients.push(self.send_put(client, &next));
        }
    }

    /// Sends one put at its scheduled time. Returns `None` if there is nothing left to write.
    async fn send_put<'c>(
        &self,
        client: &'c Client,
        next: &Cell<Instant>,
    ) -> Option<(&'c Client, node_client::Result<Duration>)> {
        // If the server is slow, do not send a burst to catch up.
        let scheduled_at = next.get().max(Instant::now());
        next.set(scheduled_at + self.interval);
        let remaining = self.remaining.get().checked_sub(1)?;
        self.remaining.set(remaining);
        if self
            .deadline
            .is_some_and(|deadline| scheduled_at >= deadline)
        {
            return None;
        }
        sleep_until(scheduled_at.into()).await;
        let random = rand::random::<u64>();
        let width = self.key_bytes;
        let put = PutRequest {
            key: format!("{}{random:0width$}", self.prefix).into(),
            value: vec![0; self.value_bytes].into(),
            ..PutRequest::default()
        };
        let started = Instant::now();
        let result = client.call(put).await;
        Some((client, result.map(|_| started.elapsed())))
    }
}

/// Returns the memory usage of the first endpoint, in bytes.
async fn resident_memory(cx: &Context) -> Outcome<f64> {
    let unknown = || Failure::new(1, "Could not read process_resident_memory_bytes");
    let url = (cx.connection).url(cx.connection.endpoints().first().ok_or_else(unknown)?)?;
    let connector = Arc::new(cx.connection.connector("http/1.1")?);
    let client = HttpClient::with_connector(connector, METRICS_TIMEOUT);
    let metrics = format!("{}/metrics", url.as_str());
    let response = client.get(
        &metrics,
        HeaderMap::new(),
        METRICS_TIMEOUT,
        MAX_METRICS_BYTES,
    );
    let response = timeout(METRICS_TIMEOUT, response)
        .await
        .map_err(|_| unknown())?;
    let (.., text) = response.map_err(|error| Failure::new(1, error.to_string()))?;
    let text = String::from_utf8_lossy(&text);
    let mut values = text
        .lines()
        .filter_map(|line| line.strip_prefix("process_resident_memory_bytes "));
    values
        .next()
        .and_then(|value| value.trim().parse().ok())
        .ok_or_else(unknown)
}
