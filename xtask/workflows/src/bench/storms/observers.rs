//! The quiet client and the probes, which measure how a cluster responds under overload.

use std::{
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use futures_util::stream;
use kvstore::pb::etcdserverpb::LeaseKeepAliveRequest;
use testkit::request;
use tokio::{task, time};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    bench::percentile,
    client::{Client, block_on},
    cluster::Cluster,
    http_client,
};

/// The quiet client's lease TTL, its request timeout, and its delay after each request.
const LEASE_SECONDS: i64 = 5;
const QUIET_TIMEOUT: Duration = Duration::from_secs(5);
const QUIET_INTERVAL: Duration = Duration::from_millis(10);
/// A probe's delay after each response.
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// The latencies and errors of one observer's requests.
#[derive(Default)]
pub struct RequestStats {
    /// The latencies of all requests, including failed ones.
    pub latencies: Vec<Duration>,
    pub errors: usize,
    pub last_error: String,
}

/// The results of all observers.
#[derive(Default)]
pub struct Observations {
    pub quiet: RequestStats,
    /// Combined over all members.
    pub peer_port: RequestStats,
    pub livez: RequestStats,
}

/// The running observers. Dropping them stops them.
pub struct Observers {
    stop: DropGuard,
    quiet: task::JoinHandle<RequestStats>,
    peer_ports: Vec<JoinHandle<RequestStats>>,
    livez: Vec<JoinHandle<RequestStats>>,
}

impl Observers {
    /// Starts the probes of all members, and the quiet client at `url`.
    pub fn start(cluster: &Cluster, url: &str) -> Result<Observers> {
        let client = Client::lazy(url)?;
        let grant = request::grant_lease(0, LEASE_SECONDS);
        let lease = block_on(client.call(grant))?.id;
        let stop = CancellationToken::new();
        let mut peer_ports = Vec::new();
        let mut livez = Vec::new();
        for member in &cluster.members {
            // Members use this path to measure their round-trip times.
            let probing_url = format!("{}/raft/probing", member.peer_url);
            peer_ports.push(probe(probing_url, "\"OK\":true", stop.clone()));
            livez.push(probe(
                format!("{}/livez", member.client_url),
                "ok",
                stop.clone(),
            ));
        }
        Ok(Observers {
            quiet: tokio::spawn(run_quiet_client(client, lease, stop.clone())),
            stop: stop.drop_guard(),
            peer_ports,
            livez,
        })
    }

    /// Stops the observers and waits for their in-flight requests.
    pub fn finish(self) -> Result<Observations> {
        drop(self.stop);
        let join_probes = |probes: Vec<JoinHandle<RequestStats>>| {
            let mut combined = RequestStats::default();
            for probe in probes {
                let stats = probe.join().ok().context("a probe has panicked")?;
                combined.latencies.extend(stats.latencies);
                combined.errors += stats.errors;
                combined.last_error = combined.last_error.max(stats.last_error);
            }
            anyhow::Ok(combined)
        };
        Ok(Observations {
            quiet: block_on(self.quiet)?,
            peer_port: join_probes(self.peer_ports)?,
            livez: join_probes(self.livez)?,
        })
    }
}

impl RequestStats {
    /// Returns a quantile of the latencies, in milliseconds.
    pub fn quantile_ms(&self, quantile: f64) -> f64 {
        percentile(&mut self.latencies.clone(), quantile) / 1e3
    }

    fn record(&mut self, started: Instant, result: Result<()>) {
        self.latencies.push(started.elapsed());
        if let Err(error) = result {
            self.errors += 1;
            self.last_error = format!("{error:#}");
        }
    }
}

/// Polls `url`, with a new connection each time, and checks that the response contains `expected`.
fn probe(url: String, expected: &'static str, stop: CancellationToken) -> JoinHandle<RequestStats> {
    thread::spawn(move || {
        let mut stats = RequestStats::default();
        while !stop.is_cancelled() {
            let started = Instant::now();
            let result = http_client::get(&url).and_then(|text| {
                ensure!(text.contains(expected), "{url} says {text:?}");
                Ok(())
            });
            stats.record(started, result);
            thread::sleep(PROBE_INTERVAL);
        }
        stats
    })
}

/// Acts like the holder of a lock: repeatedly renews its lease, puts its key and reads it.
async fn run_quiet_client(client: Client, lease: i64, stop: CancellationToken) -> RequestStats {
    let mut stats = RequestStats::default();
    while !stop.is_cancelled() {
        let rpc = async {
            match stats.latencies.len() % 3 {
                0 => renew(&client, lease).await,
                1 => {
                    let request = request::leased_put("quiet", "v", lease);
                    Ok(client.call(request).await.map(drop)?)
                }
                _ => Ok(client.get("quiet").await.map(drop)?),
            }
        };
        let started = Instant::now();
        let result = time::timeout(QUIET_TIMEOUT, rpc).await;
        stats.record(
            started,
            result.unwrap_or_else(|_| bail!("no answer in time")),
        );
        time::sleep(QUIET_INTERVAL).await;
    }
    stats
}

async fn renew(client: &Client, id: i64) -> Result<()> {
    let mut responses = client
        .stream(stream::iter([LeaseKeepAliveRequest { id }]))
        .await?;
    match responses.message().await? {
        Some(response) if response.ttl > 0 => Ok(()),
        _ => bail!("the lease has expired"),
    }
}
