//! Steady writers, a watcher and a lease holder, which fail as soon as the cluster violates a guarantee.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use node_client::{Client, Lease, Watch};
use testkit::request;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::{
    client::{block_on, new_node_client},
    workers::Workers,
};

const WRITERS: usize = 3;
/// Keys per writer, size of a value, and the delay after a put.
const KEYS: usize = 50;
const VALUE_BYTES: usize = 3000;
const PUT_DELAY: Duration = Duration::from_millis(30);
/// Maximum time for which a put may keep being rejected.
const PUT_TIMEOUT: Duration = Duration::from_secs(30);
const LEASE_TTL: i64 = 30;

/// The clients. Each returns its longest wait for a single put.
pub(super) struct Load(Workers<Duration>);

impl Load {
    pub(super) fn start(endpoints: &[String]) -> Result<Load> {
        let mut load = Workers::default();
        for writer in 0..WRITERS {
            load.spawn(write(
                new_node_client(endpoints, writer)?,
                writer,
                load.stop_token(),
            ));
        }
        load.spawn(watch(new_node_client(endpoints, 0)?, load.stop_token()));
        // Grant the lease before the first fault, which could interrupt the request.
        let lease = block_on(new_node_client(endpoints, 0)?.lease(LEASE_TTL));
        let lease = lease.context("no lease")?;
        load.spawn(hold_lease(lease, load.stop_token()));
        Ok(Load(load))
    }

    /// Returns the first failure so far, if any.
    pub(super) fn check(&mut self) -> Result<()> {
        self.0.check()
    }

    pub(super) fn finish(self) -> Result<()> {
        let latencies = block_on(self.0.finish())?;
        let max_latency = latencies.into_iter().max().unwrap_or_default();
        println!("no write, event or lease was lost; the slowest put took {max_latency:.1?}");
        Ok(())
    }
}

/// Overwrites its keys in turn. Each put returns the previous record, which must not be older than the last
/// acknowledged one. After the stop signal, one more round checks the last writes.
async fn write(client: Client, writer: usize, stop: CancellationToken) -> Result<Duration> {
    let mut acknowledged_revisions = [0; KEYS];
    let mut max_latency = Duration::ZERO;
    loop {
        let is_last_round = stop.is_cancelled();
        for (key, acknowledged) in acknowledged_revisions.iter_mut().enumerate() {
            let put = request::put(format!("/soak/{writer}/{key}"), [b'v'; VALUE_BYTES]);
            let request = request::with_prev_kv(put);
            let started = Instant::now();
            let response = loop {
                match client.call(request.clone()).await {
                    Ok(response) => break response,
                    Err(error) if started.elapsed() > PUT_TIMEOUT => {
                        bail!("a put is refused for {PUT_TIMEOUT:?}: {}", error.cause());
                    }
                    Err(_) => sleep(PUT_DELAY).await,
                }
            };
            max_latency = max_latency.max(started.elapsed());
            let before = response.prev_kv.map_or(0, |before| before.mod_revision);
            if before < *acknowledged {
                bail!("the put of revision {acknowledged} is lost: its key is at {before}");
            }
            *acknowledged = response.header.unwrap_or_default().revision;
            sleep(PUT_DELAY).await;
        }
        if is_last_round {
            return Ok(max_latency);
        }
    }
}

/// Watches all keys. No revision may be missing.
async fn watch(client: Client, stop: CancellationToken) -> Result<Duration> {
    let (key, range_end) = node_client::keys::prefix(b"");
    let request = request::watch(key, range_end, 0);
    let mut watch = Watch::new(&client, request);
    let mut last_revision = None;
    while let Some(response) = stop.run_until_cancelled(watch.next()).await {
        let events = match response {
            Ok(response) if response.canceled => {
                bail!("a watch has ended: {response:?}");
            }
            Ok(response) => response.events,
            Err(error) if error.is_transient() => continue,
            Err(error) => bail!("a watch has failed: {error}"),
        };
        for revision in events
            .into_iter()
            .filter_map(|event| Some(event.kv?.mod_revision))
        {
            if let Some(last) = last_revision
                .replace(revision)
                .filter(|last| revision != last + 1)
            {
                bail!("a watcher got revision {revision} after {last}");
            }
        }
    }
    last_revision
        .map(|_| Duration::ZERO)
        .context("a watcher got no event")
}

async fn hold_lease(lease: Lease, stop: CancellationToken) -> Result<Duration> {
    match stop.run_until_cancelled(lease.expired()).await {
        Some(()) => bail!("a lease that was renewed has ended"),
        None => Ok(Duration::ZERO),
    }
}
