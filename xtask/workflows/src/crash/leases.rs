//! Leases in a crash run: a renewed lease must never expire, an abandoned one must.
//!
//! The leases have no keys, because all revisions of a run belong to the load. Renewals go to all members in turn, so
//! most of them pass through a follower. One more lease is left to `node-client`.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use futures_util::FutureExt;
use kvstore::pb::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseLeasesRequest};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use crate::{
    client::{CallError, Client, block_on, clients, of_product},
    process::eventually,
    workers::Workers,
};

/// Number of renewed leases. Their ids start at 1.
const KEPT: i64 = 6;
/// Their time to live, in seconds.
const KEPT_S: i64 = 10;
/// Time to live of `node-client`'s lease. It is longer, because that client also counts the time without a leader.
const PRODUCT_S: i64 = 30;
/// Pause between two renewals. etcd's clients also renew after a third of the time to live.
const RENEWAL_PAUSE: Duration = Duration::from_secs(3);
/// Time to live of the abandoned leases, in seconds.
const ABANDONED_S: i64 = 2;
/// Pause between two abandoned leases.
const ABANDONING_PAUSE: Duration = Duration::from_millis(500);
/// Time after which a call is sent to the next member.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Pause before the next member is tried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// Longest time for abandoned leases to expire. A new leader gives them their full time to live again.
const LATE_MAX: Duration = Duration::from_secs(10);

/// The tasks that renew leases.
pub struct Leases {
    clients: Vec<Client>,
    keepers: Workers<usize>,
    of_product: node_client::Lease,
    abandoning: Workers<i64>,
}

impl Leases {
    /// Grants leases on the current runtime, and renews some of them.
    pub async fn start(endpoints: &[String]) -> Result<Leases> {
        let of_product = of_product(endpoints, 0)?.lease(PRODUCT_S).await;
        let of_product = of_product.context("node-client gets no lease")?;
        let clients = clients(endpoints)?;
        let mut keepers = Workers::default();
        let mut abandoning = Workers::default();
        for id in 1..=KEPT {
            keepers.spawn(keep(clients.clone(), id, keepers.stop()));
        }
        abandoning.spawn(abandon(clients.clone(), abandoning.stop()).map(Ok));
        Ok(Leases {
            clients,
            keepers,
            of_product,
            abandoning,
        })
    }

    /// Waits until every member has the renewed leases and no others.
    pub fn finish(self) -> Result<()> {
        let abandoned: i64 = block_on(self.abandoning.finish())?.iter().sum();
        if self.of_product.has_ended() {
            bail!("node-client has not kept its lease");
        }
        let renewed: BTreeSet<i64> = (1..=KEPT).chain([self.of_product.id()]).collect();
        for client in &self.clients {
            eventually(Duration::from_secs(ABANDONED_S as u64) + LATE_MAX, || {
                let leases = block_on(client.call(LeaseLeasesRequest {}))?.leases;
                let ids: BTreeSet<i64> = leases.iter().map(|lease| lease.id).collect();
                ensure!(
                    ids == renewed,
                    "{} has leases {ids:?}, but {renewed:?} are renewed",
                    client.endpoint
                );
                Ok(())
            })?;
        }
        let renewals: usize = block_on(self.keepers.finish())?.iter().sum();
        println!("{KEPT} leases survived with {renewals} renewals, and {abandoned} others expired");
        Ok(())
    }
}

/// Renews a lease, and returns the number of renewals. It is an error if the lease expires.
async fn keep(clients: Vec<Client>, id: i64, stop: CancellationToken) -> Result<usize> {
    anywhere(&clients, id as usize, |client| grant(client, id, KEPT_S)).await;
    let mut renewals = 0;
    while stop
        .run_until_cancelled(sleep(RENEWAL_PAUSE))
        .await
        .is_some()
    {
        let first = id as usize + renewals;
        let left = anywhere(&clients, first, |client| renew(client, id)).await;
        if left != KEPT_S {
            bail!("lease {id} expired after {renewals} renewals");
        }
        renewals += 1;
    }
    Ok(renewals)
}

/// Grants leases that are never renewed, and returns their number.
async fn abandon(clients: Vec<Client>, stop: CancellationToken) -> i64 {
    let mut granted = 0;
    while stop
        .run_until_cancelled(sleep(ABANDONING_PAUSE))
        .await
        .is_some()
    {
        granted += 1;
        let id = KEPT + granted;
        anywhere(&clients, id as usize, |client| {
            grant(client, id, ABANDONED_S)
        })
        .await;
    }
    granted
}

/// Sends a call to one member after the other until one answers.
pub async fn anywhere<T, F>(clients: &[Client], first: usize, ask: impl Fn(Client) -> F) -> T
where
    F: Future<Output = Result<T, CallError>>,
{
    let mut at = first;
    loop {
        let client = clients[at % clients.len()].clone();
        if let Ok(Ok(answer)) = timeout(TIMEOUT, ask(client)).await {
            return answer;
        }
        at += 1;
        sleep(RETRY_PAUSE).await;
    }
}

/// Grants a lease. An earlier attempt without an answer may have granted it already.
pub async fn grant(client: Client, id: i64, ttl: i64) -> Result<(), CallError> {
    match client.call(LeaseGrantRequest { id, ttl }).await {
        Err(error) if error.code() != Code::FailedPrecondition => Err(error),
        _ => Ok(()),
    }
}

/// Renews a lease and returns its time to live in seconds; 0 if it has expired.
pub async fn renew(client: Client, id: i64) -> Result<i64, CallError> {
    Ok(client.call(LeaseKeepAliveRequest { id }).await?.ttl)
}
