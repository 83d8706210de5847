//! Leases in a crash run: a renewed lease must never expire, and an abandoned one must.
//!
//! The leases have no keys, because all revisions of a run belong to the load. Renewals are sent to the members
//! round-robin, so most of them go through a follower. One more lease is kept alive by `node-client`.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    client::{Client, RpcError, block_on, clients, new_node_client},
    process::eventually,
    workers::Workers,
};

/// Number of renewed leases. Their ids start at 1.
const RENEWED_LEASES: i64 = 6;
/// TTL of the renewed leases, in seconds.
const RENEWED_TTL_SECS: i64 = 10;
/// TTL of `node-client`'s lease. It is longer, because that client also counts the time without a leader.
const NODE_CLIENT_TTL_SECS: i64 = 30;
/// Interval between renewals. etcd's clients also renew after a third of the TTL.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3);
/// TTL of the abandoned leases, in seconds.
const ABANDONED_TTL_SECS: i64 = 2;
/// Interval between grants of abandoned leases.
const ABANDON_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout after which a request is retried on the next member.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before trying the next member.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long after their TTL abandoned leases may take to expire. A new leader resets them to their full TTL.
const MAX_EXPIRY_DELAY: Duration = Duration::from_secs(10);

/// The tasks that renew leases.
pub struct Leases {
    clients: Vec<Client>,
    keep_alive_workers: Workers<usize>,
    node_client_lease: node_client::Lease,
    abandon_workers: Workers<i64>,
}

impl Leases {
    /// Grants leases on the current runtime, and renews some of them.
    pub async fn start(endpoints: &[String]) -> Result<Leases> {
        let node_client_lease = new_node_client(endpoints, 0)?
            .lease(NODE_CLIENT_TTL_SECS)
            .await;
        let node_client_lease = node_client_lease.context("node-client gets no lease")?;
        let clients = clients(endpoints)?;
        let mut keep_alive_workers = Workers::default();
        let mut abandon_workers = Workers::default();
        for id in 1..=RENEWED_LEASES {
            keep_alive_workers.spawn(keep_alive(
                clients.clone(),
                id,
                keep_alive_workers.stop_token(),
            ));
        }
        abandon_workers
            .spawn(grant_and_abandon(clients.clone(), abandon_workers.stop_token()).map(Ok));
        Ok(Leases {
            clients,
            keep_alive_workers,
            node_client_lease,
            abandon_workers,
        })
    }

    /// Waits until every member has the renewed leases and no others.
    pub fn finish(self) -> Result<()> {
        let abandoned_count: i64 = block_on(self.abandon_workers.finish())?.iter().sum();
        if self.node_client_lease.is_expired() {
            bail!("node-client has not kept its lease");
        }
        let renewed_ids: BTreeSet<i64> = (1..=RENEWED_LEASES)
            .chain([self.node_client_lease.id()])
            .collect();
        for client in &self.clients {
            eventually(
                Duration::from_secs(ABANDONED_TTL_SECS as u64) + MAX_EXPIRY_DELAY,
                || {
                    let leases = block_on(client.call(LeaseLeasesRequest {}))?.leases;
                    let ids: BTreeSet<i64> = leases.iter().map(|lease| lease.id).collect();
                    ensure!(
                        ids == renewed_ids,
                        "{} has leases {ids:?}, but {renewed_ids:?} are renewed",
                        client.endpoint
                    );
                    Ok(())
                },
            )?;
        }
        let renewals: usize = block_on(self.keep_alive_workers.finish())?.iter().sum();
        println!(
            "{RENEWED_LEASES} leases survived with {renewals} renewals, and {abandoned_count} others expired"
        );
        Ok(())
    }
}

/// Renews a lease, and returns the number of renewals. It is an error if the lease expires.
async fn keep_alive(clients: Vec<Client>, id: i64, stop: CancellationToken) -> Result<usize> {
    with_failover(&clients, id as usize, |client| {
        grant(client, id, RENEWED_TTL_SECS)
    })
    .await;
    let mut renewals = 0;
    while stop
        .run_until_cancelled(sleep(RENEWAL_INTERVAL))
        .await
        .is_some()
    {
        let first_member = id as usize + renewals;
        let ttl = with_failover(&clients, first_member, |client| renew(client, id)).await;
        if ttl != RENEWED_TTL_SECS {
            bail!("lease {id} expired after {renewals} renewals");
        }
        renewals += 1;
    }
    Ok(renewals)
}

/// Grants leases that are never renewed, and returns their number.
async fn grant_and_abandon(clients: Vec<Client>, stop: CancellationToken) -> i64 {
    let mut grant_count = 0;
    while stop
        .run_until_cancelled(sleep(ABANDON_INTERVAL))
        .await
        .is_some()
    {
        grant_count += 1;
        let id = RENEWED_LEASES + grant_count;
        with_failover(&clients, id as usize, |client| {
            grant(client, id, ABANDONED_TTL_SECS)
        })
        .await;
    }
    grant_count
}

/// Sends a request to each member in turn until one responds.
pub async fn with_failover<T, F>(
    clients: &[Client],
    first_member: usize,
    send: impl Fn(Client) -> F,
) -> T
where
    F: Future<Output = Result<T, RpcError>>,
{
    let mut index = first_member;
    loop {
        let client = clients[index % clients.len()].clone();
        if let Ok(Ok(response)) = timeout(TIMEOUT, send(client)).await {
            return response;
        }
        index += 1;
        sleep(RETRY_DELAY).await;
    }
}

/// Grants a lease. An earlier attempt that got no response may have granted it already.
pub async fn grant(client: Client, id: i64, ttl: i64) -> Result<(), RpcError> {
    match client.call(LeaseGrantRequest { id, ttl }).await {
        Err(error) if error.code() != Code::FailedPrecondition => Err(error),
        _ => Ok(()),
    }
}

/// Renews a lease and returns its TTL in seconds, or 0 if it has expired.
pub async fn renew(client: Client, id: i64) -> Result<i64, RpcError> {
    Ok(client.call(LeaseKeepAliveRequest { id }).await?.ttl)
}
