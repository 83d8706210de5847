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
    measurement::{
        Kind::{Cost, Detail, NoisyCost, Rate},
        Measurement,
    },
    median,
    puts::measure_puts_during,
    rounds::{Case, Server, multi_round, single_round},
};
use crate::{
    client::{Client, block_on, clients},
    workers::distribute,
};

/// Length of a round.
const ROUND_DURATION: Duration = Duration::from_secs(3);
/// The number of repetitions within a case that has only one round.
const WINDOWS: usize = 5;

/// Number of streams that renew leases. Each has its own connection, as in a client.
const KEEP_ALIVE_STREAMS: i64 = 10;
/// The number of leases per stream. Each is renewed again as soon as the response arrives.
const LEASES_PER_STREAM: i64 = 100;
/// Time to live of those leases, in seconds.
const LEASE_TTL_SECS: i64 = 600;

/// Number of leases that expire together.
const EXPIRING_LEASES: i64 = 100_000;
/// The timeout for granting them. etcd can need more than a minute on a slow machine.
const GRANT_TIMEOUT: Duration = Duration::from_secs(120);
/// Number of clients that grant or revoke leases.
const GRANT_CLIENTS: usize = 128;
/// The number of clients that put while the leases expire.
const PUT_CLIENTS: usize = 16;

pub const CASES: &[Case] = &[
    multi_round("1000 leases renewed continuously on 10 streams", |server| {
        block_on(keep_alive(server))
    }),
    single_round("100 000 leases expiring at once", |server| {
        block_on(mass_expiry(server))
    }),
];

async fn keep_alive(server: &Server<'_>) -> Result<Vec<Measurement>> {
    let renewals = Arc::new(AtomicU64::new(0));
    let mut renewal_tasks = JoinSet::new();
    for stream_index in 0..KEEP_ALIVE_STREAMS {
        let client = Client::lazy(&server.endpoint)?;
        let ids = 1 + stream_index * LEASES_PER_STREAM..1 + (stream_index + 1) * LEASES_PER_STREAM;
        for id in ids.clone() {
            client
                .call(LeaseGrantRequest {
                    id,
                    ttl: LEASE_TTL_SECS,
                })
                .await?;
        }
        renewal_tasks.spawn(renew(client, ids, renewals.clone()));
    }
    sleep(ROUND_DURATION / 10).await;
    let started = Instant::now();
    let before = renewals.load(Relaxed);
    let cpu_before = server.leader_cpu_seconds()?;
    sleep(ROUND_DURATION).await;
    let renewal_count = (renewals.load(Relaxed) - before).max(1) as f64;
    let elapsed = started.elapsed();
    let cpu = server.leader_cpu_seconds()? - cpu_before;
    if let Some(result) = renewal_tasks.try_join_next() {
        result.context("a client panicked")??;
    }
    renewal_tasks.shutdown().await;
    let revoke = |client: Client, id| async move { Ok(client.revoke(id).await?) };
    distribute(
        grant_clients(server)?,
        1..1 + KEEP_ALIVE_STREAMS * LEASES_PER_STREAM,
        revoke,
    )
    .await?;
    Ok(vec![
        Rate.measurement("renewals per second", renewal_count / elapsed.as_secs_f64()),
        Cost.measurement("server CPU per renewal (µs)", cpu * 1e6 / renewal_count),
    ])
}

/// Renews leases on one stream until the task is aborted.
async fn renew(client: Client, ids: Range<i64>, renewals: Arc<AtomicU64>) -> Result<()> {
    let closed_message = "the stream of renewals has ended";
    let (requests, request_rx) = mpsc::channel(LEASES_PER_STREAM as usize);
    for id in ids {
        requests
            .send(LeaseKeepAliveRequest { id })
            .await
            .context(closed_message)?;
    }
    let mut responses = client.stream(ReceiverStream::new(request_rx)).await?;
    loop {
        let response = responses.message().await?;
        let response = response.context(closed_message)?;
        if response.ttl != LEASE_TTL_SECS {
            bail!("lease {} has expired", response.id);
        }
        renewals.fetch_add(1, Relaxed);
        let request = LeaseKeepAliveRequest { id: response.id };
        requests.send(request).await.context(closed_message)?;
    }
}

/// Measures put latency without leases, and while the leader revokes expired ones. It stops the members, so it must be
/// the last case.
async fn mass_expiry(server: &Server<'_>) -> Result<Vec<Measurement>> {
    let baseline_p99 = put_p99(server).await?;
    let expires_at = Instant::now() + GRANT_TIMEOUT;
    let grant = move |client: Client, id| async move {
        let ttl = expires_at.saturating_duration_since(Instant::now());
        let grant = request::grant_lease(id, ttl.as_secs() as i64);
        Ok(client.call(grant).await.map(drop)?)
    };
    distribute(grant_clients(server)?, 1..1 + EXPIRING_LEASES, grant).await?;
    if Instant::now() + ROUND_DURATION > expires_at {
        bail!("{EXPIRING_LEASES} leases are not granted within {GRANT_TIMEOUT:?}");
    }
    sleep_until(expires_at).await;
    let expiry_p99 = put_p99(server).await?;
    let remaining = Client::lazy(&server.endpoint)?
        .call(LeaseLeasesRequest {})
        .await?
        .leases
        .len();
    // Revoking the remaining leases would disturb the next server's run, and takes etcd many minutes.
    for member in &server.members {
        member.process()?.signal("STOP")?;
    }
    Ok(vec![
        NoisyCost.measurement("baseline p99 put latency (µs)", baseline_p99),
        NoisyCost.measurement("p99 put latency during expiry (µs)", expiry_p99),
        Detail.measurement(
            "leases ended meanwhile",
            (EXPIRING_LEASES - remaining as i64) as f64,
        ),
    ])
}

/// The median of the 99th percentiles of several rounds, in microseconds.
async fn put_p99(server: &Server<'_>) -> Result<f64> {
    let mut rounds = Vec::new();
    for _ in 0..WINDOWS {
        let round = async {
            sleep(ROUND_DURATION).await;
            Ok(())
        };
        rounds.push(
            measure_puts_during(&server.endpoint, PUT_CLIENTS, round)
                .await?
                .p99_us,
        );
    }
    Ok(median(rounds))
}

/// Returns clients for granting and revoking leases, each with its own connection.
fn grant_clients(server: &Server<'_>) -> Result<Vec<Client>> {
    clients(&vec![server.endpoint.clone(); GRANT_CLIENTS])
}
