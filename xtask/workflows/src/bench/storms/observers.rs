//! The quiet client and the probes, which measure how a cluster answers during a storm.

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

/// The quiet client's lease, the timeout of its calls, and its pause after each.
const LEASE_SECONDS: i64 = 5;
const QUIET_DEADLINE: Duration = Duration::from_secs(5);
const QUIET_PAUSE: Duration = Duration::from_millis(10);
/// Pause of a probe after each answer.
const PROBE_PAUSE: Duration = Duration::from_millis(50);

/// The calls of one observer.
#[derive(Default)]
pub struct Calls {
    /// Of all calls, also failed ones.
    pub times: Vec<Duration>,
    pub errors: usize,
    pub last_error: String,
}

/// What the observers have seen.
#[derive(Default)]
pub struct Observed {
    pub quiet: Calls,
    /// Of all members.
    pub peer_port: Calls,
    pub livez: Calls,
}

/// The running observers. Dropping them stops them.
pub struct Observers {
    stop: DropGuard,
    quiet: task::JoinHandle<Calls>,
    peer_ports: Vec<JoinHandle<Calls>>,
    livez: Vec<JoinHandle<Calls>>,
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
            // The members measure their round trips with this path.
            let probing = format!("{}/raft/probing", member.peer_url);
            peer_ports.push(probe(probing, "\"OK\":true", stop.clone()));
            livez.push(probe(
                format!("{}/livez", member.client_url),
                "ok",
                stop.clone(),
            ));
        }
        Ok(Observers {
            quiet: tokio::spawn(call_quietly(client, lease, stop.clone())),
            stop: stop.drop_guard(),
            peer_ports,
            livez,
        })
    }

    /// Waits for the calls that have begun.
    pub fn finish(self) -> Result<Observed> {
        drop(self.stop);
        let joined = |probes: Vec<JoinHandle<Calls>>| {
            let mut all = Calls::default();
            for probe in probes {
                let calls = probe.join().ok().context("a probe has panicked")?;
                all.times.extend(calls.times);
                all.errors += calls.errors;
                all.last_error = all.last_error.max(calls.last_error);
            }
            anyhow::Ok(all)
        };
        Ok(Observed {
            quiet: block_on(self.quiet)?,
            peer_port: joined(self.peer_ports)?,
            livez: joined(self.livez)?,
        })
    }
}

impl Calls {
    /// A quantile of the times, in milliseconds.
    pub fn ms(&self, part: f64) -> f64 {
        percentile(&mut self.times.clone(), part) / 1e3
    }

    fn record(&mut self, begun: Instant, answer: Result<()>) {
        self.times.push(begun.elapsed());
        if let Err(error) = answer {
            self.errors += 1;
            self.last_error = format!("{error:#}");
        }
    }
}

/// Asks again and again, each time on a new connection, for an answer that contains `expected`.
fn probe(url: String, expected: &'static str, stop: CancellationToken) -> JoinHandle<Calls> {
    thread::spawn(move || {
        let mut calls = Calls::default();
        while !stop.is_cancelled() {
            let begun = Instant::now();
            let answer = http_client::get(&url).and_then(|text| {
                ensure!(text.contains(expected), "{url} says {text:?}");
                Ok(())
            });
            calls.record(begun, answer);
            thread::sleep(PROBE_PAUSE);
        }
        calls
    })
}

/// Does in turn what the holder of a lock does: it renews its lease, puts its key and reads it.
async fn call_quietly(client: Client, lease: i64, stop: CancellationToken) -> Calls {
    let mut calls = Calls::default();
    while !stop.is_cancelled() {
        let call = async {
            match calls.times.len() % 3 {
                0 => renew(&client, lease).await,
                1 => {
                    let request = request::leased_put("quiet", "v", lease);
                    Ok(client.call(request).await.map(drop)?)
                }
                _ => Ok(client.get("quiet").await.map(drop)?),
            }
        };
        let begun = Instant::now();
        let answer = time::timeout(QUIET_DEADLINE, call).await;
        calls.record(begun, answer.unwrap_or_else(|_| bail!("no answer in time")));
        time::sleep(QUIET_PAUSE).await;
    }
    calls
}

async fn renew(client: &Client, id: i64) -> Result<()> {
    let mut answers = client
        .stream(stream::iter([LeaseKeepAliveRequest { id }]))
        .await?;
    match answers.message().await? {
        Some(answer) if answer.ttl > 0 => Ok(()),
        _ => bail!("the lease has expired"),
    }
}
