//! `cargo xtask bench lease`: renewals, and puts while leases expire.

use std::{
    ops::Range,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest};
use testkit::request;
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    figure::{
        Figure,
        Kind::{Cost, Detail, NoisyCost, Rate},
    },
    median,
    rounds::{Case, Server, once, rounds},
    writing::puts_beside,
};
use crate::{
    client::{Client, block_on, clients},
    workers::spread,
};

/// Length of a round.
const ROUND: Duration = Duration::from_secs(3);
/// Number of repetitions within a case that has one round.
const WINDOWS: usize = 5;

/// Number of streams that renew leases. Each has its own connection, as in a client.
const KEEPERS: i64 = 10;
/// Number of leases of one stream. Each is renewed again as soon as the answer has arrived.
const KEPT: i64 = 100;
/// Time to live of those leases, in seconds.
const KEPT_S: i64 = 600;

/// Number of leases that expire together.
const ENDING: i64 = 100_000;
/// Longest time to grant them. Go's server can need more than a minute on a slow machine.
const GRANT_DEADLINE: Duration = Duration::from_secs(120);
/// Number of clients that grant or revoke leases.
const GRANTERS: usize = 128;
/// Number of clients that put meanwhile.
const PUTTERS: usize = 16;

pub const CASES: &[Case] = &[
    rounds("1000 leases renewed continuously on 10 streams", |server| {
        block_on(keep_alive(server))
    }),
    once("100 000 leases expiring at once", |server| {
        block_on(end_together(server))
    }),
];

async fn keep_alive(server: &Server<'_>) -> Result<Vec<Figure>> {
    let renewals = Arc::new(AtomicU64::new(0));
    let mut keepers = JoinSet::new();
    for keeper in 0..KEEPERS {
        let client = Client::lazy(&server.endpoint)?;
        let ids = 1 + keeper * KEPT..1 + (keeper + 1) * KEPT;
        for id in ids.clone() {
            client.call(LeaseGrantRequest { id, ttl: KEPT_S }).await?;
        }
        keepers.spawn(renew(client, ids, renewals.clone()));
    }
    sleep(ROUND / 10).await;
    let begun = Instant::now();
    let before = renewals.load(Relaxed);
    let cpu_before = server.cpu_seconds()?;
    sleep(ROUND).await;
    let renewed = (renewals.load(Relaxed) - before).max(1) as f64;
    let elapsed = begun.elapsed();
    let cpu = server.cpu_seconds()? - cpu_before;
    if let Some(ended) = keepers.try_join_next() {
        ended.context("a client panicked")??;
    }
    keepers.shutdown().await;
    let revoke = |client: Client, id| async move { Ok(client.revoke(id).await?) };
    spread(granters(server)?, 1..1 + KEEPERS * KEPT, revoke).await?;
    Ok(vec![
        Rate.of("renewals per second", renewed / elapsed.as_secs_f64()),
        Cost.of("server CPU per renewal (µs)", cpu * 1e6 / renewed),
    ])
}

/// Renews leases on one stream until the task is aborted.
async fn renew(client: Client, ids: Range<i64>, renewals: Arc<AtomicU64>) -> Result<()> {
    let ended = "the stream of renewals has ended";
    let (requests, sent) = mpsc::channel(KEPT as usize);
    for id in ids {
        requests
            .send(LeaseKeepAliveRequest { id })
            .await
            .context(ended)?;
    }
    let mut answers = client.stream(ReceiverStream::new(sent)).await?;
    loop {
        let renewed = answers.message().await?;
        let renewed = renewed.context(ended)?;
        if renewed.ttl != KEPT_S {
            bail!("lease {} has expired", renewed.id);
        }
        renewals.fetch_add(1, Relaxed);
        let request = LeaseKeepAliveRequest { id: renewed.id };
        requests.send(request).await.context(ended)?;
    }
}

/// Latency of puts, without leases and while the leader revokes them. Stops the members, so it is the last case.
async fn end_together(server: &Server<'_>) -> Result<Vec<Figure>> {
    let without = put_p99(server).await?;
    let end = Instant::now() + GRANT_DEADLINE;
    let grant = move |client: Client, id| async move {
        let left = end.saturating_duration_since(Instant::now());
        let grant = request::grant_lease(id, left.as_secs() as i64);
        Ok(client.call(grant).await.map(drop)?)
    };
    spread(granters(server)?, 1..1 + ENDING, grant).await?;
    if Instant::now() + ROUND > end {
        bail!("{ENDING} leases are not granted within {GRANT_DEADLINE:?}");
    }
    sleep_until(end).await;
    let beside = put_p99(server).await?;
    let left = Client::lazy(&server.endpoint)?
        .call(LeaseLeasesRequest {})
        .await?
        .leases
        .len();
    // The other leases would disturb the next server, and Go's needs many minutes to revoke them.
    for member in &server.members {
        member.process()?.signal("STOP")?;
    }
    Ok(vec![
        NoisyCost.of("baseline p99 put latency (µs)", without),
        NoisyCost.of("p99 put latency during expiry (µs)", beside),
        Detail.of("leases ended meanwhile", (ENDING - left as i64) as f64),
    ])
}

/// The median of the 99th percentiles of several rounds, in microseconds.
async fn put_p99(server: &Server<'_>) -> Result<f64> {
    let mut rounds = Vec::new();
    for _ in 0..WINDOWS {
        let round = async {
            sleep(ROUND).await;
            Ok(())
        };
        rounds.push(puts_beside(&server.endpoint, PUTTERS, round).await?.p99_us);
    }
    Ok(median(rounds))
}

/// Clients with a connection each.
fn granters(server: &Server<'_>) -> Result<Vec<Client>> {
    clients(&vec![server.endpoint.clone(); GRANTERS])
}
