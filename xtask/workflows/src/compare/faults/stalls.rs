//! Short stalls of a follower's disk, with clients that connect only to that member, like kubeadm's API server.
//!
//! The clients wait for each response and never retry, so every error is visible to their user.

use std::{collections::BTreeSet, thread, time::Duration};

use anyhow::Result;
use kvstore::methods::Method;
use testkit::request;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    fault::{FAULTY, FaultyCluster, HEALTHY},
    verdict::ClientRecord,
};
use crate::{
    client::{Client, block_on},
    watch_stream::WatchStream,
};

/// Each stall is longer than the election timeout and shorter than the request timeout.
const STALLS: [Duration; 3] = [
    Duration::from_millis(1500),
    Duration::from_secs(3),
    Duration::from_secs(5),
];
/// Time before the first stall, and after each.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);

/// Statistics of one client's requests.
#[derive(Default)]
struct RequestStats {
    successes: usize,
    max_latency: Duration,
    errors: BTreeSet<String>,
}

pub fn run(mut cluster: FaultyCluster) -> Result<ClientRecord> {
    let endpoints = cluster.endpoints();
    let client = |index: usize| Client::with_timeout(&endpoints[index], REQUEST_TIMEOUT);
    let mut watch = WatchStream::open(&client(FAULTY)?.requiring_leader());
    block_on(watch.create(request::watch("end", "", 0)))?;
    block_on(watch.next())?;
    let stop = CancellationToken::new();
    let stop_guard = stop.clone().drop_guard();
    let puts = tokio::spawn(repeat_request(
        client(FAULTY)?,
        request::put("k", "v"),
        stop.clone(),
    ));
    let reads = tokio::spawn(repeat_request(
        client(FAULTY)?,
        request::get("k"),
        stop.clone(),
    ));
    // The member falls behind only if other clients write.
    let other_puts = tokio::spawn(repeat_request(
        client(HEALTHY)?,
        request::put("other", "v"),
        stop,
    ));
    thread::sleep(SETTLE_TIME);
    for stall in STALLS {
        cluster.inject_fault()?;
        thread::sleep(stall);
        cluster.heal()?;
        thread::sleep(SETTLE_TIME);
    }
    drop(stop_guard);
    let puts = block_on(puts)?;
    let reads = block_on(reads)?;
    let other_puts = block_on(other_puts)?;
    block_on(client(HEALTHY)?.put("end", ""))?;
    let watch_error = block_on(watch.next()).err();
    let errors = [puts.errors, reads.errors, other_puts.errors]
        .into_iter()
        .flatten();
    Ok(ClientRecord {
        puts: puts.successes,
        max_put_latency: puts.max_latency,
        max_read_latency: reads.max_latency,
        errors: errors
            .chain(watch_error.map(|error| format!("the watch: {error:#}")))
            .collect(),
        ..ClientRecord::default()
    })
}

async fn repeat_request<R: Method>(
    client: Client,
    request: R,
    stop: CancellationToken,
) -> RequestStats {
    let mut stats = RequestStats::default();
    while !stop.is_cancelled() {
        let started = Instant::now();
        match client.call(request.clone()).await {
            Ok(_) => stats.successes += 1,
            Err(error) => drop(
                stats
                    .errors
                    .insert(format!("{}: {:?}", R::PATH, error.code())),
            ),
        }
        stats.max_latency = stats.max_latency.max(started.elapsed());
        sleep(REQUEST_INTERVAL).await;
    }
    stats
}
