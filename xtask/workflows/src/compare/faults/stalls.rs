//! Short stalls of a follower's disk, with clients that know only that member, as kubeadm's API server does.
//!
//! They wait for each answer and repeat no call, so each error reaches their user.

use std::{collections::BTreeSet, thread, time::Duration};

use anyhow::Result;
use kvstore::methods::Method;
use testkit::request;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    fault::{FAULTY, FaultyCluster, WELL},
    verdict::ClientRecord,
};
use crate::{
    client::{Client, block_on},
    watching::Watching,
};

/// All are longer than an election timeout, and shorter than the request timeout.
const STALLS: [Duration; 3] = [
    Duration::from_millis(1500),
    Duration::from_secs(3),
    Duration::from_secs(5),
];
/// Time before the first stall, and after each.
const SETTLE_TIME: Duration = Duration::from_secs(2);
const CALL_TIMEOUT: Duration = Duration::from_secs(20);
const CALL_PAUSE: Duration = Duration::from_millis(50);

/// What a client has seen of its calls.
#[derive(Default)]
struct Calls {
    answered: usize,
    longest: Duration,
    errors: BTreeSet<String>,
}

pub fn run(mut cluster: FaultyCluster) -> Result<ClientRecord> {
    let endpoints = cluster.endpoints();
    let client = |at: usize| Client::with_timeout(&endpoints[at], CALL_TIMEOUT);
    let mut watch = Watching::open(&client(FAULTY)?.requiring_leader());
    block_on(watch.create(request::watch("end", "", 0)))?;
    block_on(watch.next())?;
    let stop = CancellationToken::new();
    let stopping = stop.clone().drop_guard();
    let puts = tokio::spawn(repeat(
        client(FAULTY)?,
        request::put("k", "v"),
        stop.clone(),
    ));
    let reads = tokio::spawn(repeat(client(FAULTY)?, request::get("k"), stop.clone()));
    // The member falls behind only if others write.
    let others = tokio::spawn(repeat(client(WELL)?, request::put("other", "v"), stop));
    thread::sleep(SETTLE_TIME);
    for stall in STALLS {
        cluster.make_fault()?;
        thread::sleep(stall);
        cluster.heal()?;
        thread::sleep(SETTLE_TIME);
    }
    drop(stopping);
    let puts = block_on(puts)?;
    let reads = block_on(reads)?;
    let others = block_on(others)?;
    block_on(client(WELL)?.put("end", ""))?;
    let ended = block_on(watch.next()).err();
    let errors = [puts.errors, reads.errors, others.errors]
        .into_iter()
        .flatten();
    Ok(ClientRecord {
        puts: puts.answered,
        put: puts.longest,
        read: reads.longest,
        errors: errors
            .chain(ended.map(|why| format!("the watch: {why:#}")))
            .collect(),
        ..ClientRecord::default()
    })
}

async fn repeat<R: Method>(client: Client, request: R, stop: CancellationToken) -> Calls {
    let mut calls = Calls::default();
    while !stop.is_cancelled() {
        let begun = Instant::now();
        match client.call(request.clone()).await {
            Ok(_) => calls.answered += 1,
            Err(error) => drop(
                calls
                    .errors
                    .insert(format!("{}: {:?}", R::PATH, error.code())),
            ),
        }
        calls.longest = calls.longest.max(begun.elapsed());
        sleep(CALL_PAUSE).await;
    }
    calls
}
