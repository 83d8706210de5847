//! Clients that compete for one lock while members are killed. The holder increments a counter.
//!
//! A client reads the counter and writes the next number on condition that its lock key still exists, as etcd's
//! documentation recommends. If two clients held the lock at once, a number would be missing or written twice. Some
//! clients stop renewing their lease and keep incrementing until the lease expires and releases the lock.
//! `lock_history` checks the result.
//!
//! Every `Lock` request has its own lease, so a deleted lock key never reappears. Other clients acquire the same lock
//! through `node-client`.

use std::time::Duration;

use anyhow::Result;
use bytes::Bytes;
use futures_util::FutureExt;
use kvstore::pb::{
    etcdserverpb::compare::{CompareResult, TargetUnion},
    v3lockpb::LockRequest,
};
use testkit::request::{self, put};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::{
    leases::{grant, renew, with_failover},
    lock_history::{COUNTER, Count, LOCK, LockResponses},
};
use crate::{
    client::{Client, RpcError, clients, new_node_client},
    workers::Workers,
};

/// Number of clients.
const CLIENTS: i64 = 5;
/// Number of additional clients that use `node-client`.
const NODE_CLIENTS: usize = 2;
/// The first lease id, far from those of the run's other leases.
const FIRST_LEASE_ID: i64 = 1 << 32;
/// Number of lease ids for each client.
const LEASE_IDS_PER_CLIENT: i64 = 1 << 20;
/// Lease TTL, in seconds. It is short, so that some leases expire while members are down.
const LEASE_TTL_SECS: i64 = 3;
/// Interval between lease renewals.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of increments before a client releases the lock.
const INCREMENTS_PER_LOCK: usize = 5;
/// Delay after each increment, and between a client's lock acquisitions.
const OPERATION_DELAY: Duration = Duration::from_millis(20);
/// One in this many locks is abandoned instead of released.
const ABANDON_ONE_IN: i64 = 16;
/// How long to wait for the clients to finish. The slowest case is an abandoned lease that a new leader has extended.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Running clients.
pub struct Locks(Workers<LockResponses>);

impl Locks {
    /// Starts the clients on the current runtime.
    pub fn start(endpoints: &[String]) -> Result<Locks> {
        let mut workers = Workers::default();
        for id in 0..CLIENTS {
            workers.spawn(compete(clients(endpoints)?, id, workers.stop_token()).map(Ok));
        }
        for first_member in 0..NODE_CLIENTS {
            let client = new_node_client(endpoints, first_member)?;
            let members = clients(endpoints)?;
            workers.spawn(compete_with_node_client(client, members, workers.stop_token()).map(Ok));
        }
        Ok(Locks(workers))
    }

    /// Stops the clients and returns the responses that they received. No client leaves a key or a lease behind.
    pub async fn finish(self) -> Result<LockResponses> {
        let results = self.0.finish_within(FINISH_TIMEOUT, "clients of the lock");
        let mut responses = LockResponses::default();
        for client_responses in results.await? {
            responses.acquisitions.extend(client_responses.acquisitions);
            responses.increments.extend(client_responses.increments);
            responses.expirations += client_responses.expirations;
            responses.node_client_acquisitions += client_responses.node_client_acquisitions;
        }
        Ok(responses)
    }
}

/// Acquires the lock repeatedly, each time through the next member.
async fn compete(clients: Vec<Client>, id: i64, stop: CancellationToken) -> LockResponses {
    let mut responses = LockResponses::default();
    for round in 0.. {
        if stop.is_cancelled() {
            break;
        }
        let first_member = (id + round) as usize;
        let lease = FIRST_LEASE_ID + id * LEASE_IDS_PER_CLIENT + round;
        with_failover(&clients, first_member, |client| {
            grant(client, lease, LEASE_TTL_SECS)
        })
        .await;
        let client = &clients[first_member % clients.len()];
        let held_key = tokio::select! {
            held_key = lock_and_increment(client, lease, &mut responses) => held_key.ok().flatten(),
            () = keep_alive(&clients, first_member, lease) => None,
        };
        if let Some(key) = held_key
            && round % ABANDON_ONE_IN == ABANDON_ONE_IN - 1
        {
            // Abandon the lease, and keep incrementing until the lock key is deleted.
            let result = loop {
                match increment(client, &key, &mut responses).await {
                    Ok(true) => sleep(OPERATION_DELAY).await,
                    result => break result,
                }
            };
            responses.expirations += usize::from(result.is_ok());
        }
        // The lock key is deleted with the lease. A write that is still pending then fails.
        with_failover(&clients, first_member, |client| client.revoke(lease)).await;
        sleep(OPERATION_DELAY).await;
    }
    responses
}

/// Acquires the lock repeatedly with `node-client`, and increments the counter once each time.
async fn compete_with_node_client(
    client: node_client::Client,
    members: Vec<Client>,
    stop: CancellationToken,
) -> LockResponses {
    let mut responses = LockResponses::default();
    while !stop.is_cancelled() {
        sleep(OPERATION_DELAY).await;
        let Ok(contender) = client.contend(LOCK, "", LEASE_TTL_SECS).await else {
            continue;
        };
        let lock_key = contender.key().clone();
        if let Ok(revision) = contender.acquire().await {
            responses
                .acquisitions
                .push((revision, lock_key.key.clone()));
            responses.node_client_acquisitions += 1;
            let member = &members[responses.node_client_acquisitions % members.len()];
            // The history shows whether the increment was written.
            let _ = increment(member, &lock_key.key, &mut responses).await;
        }
        if contender.leave().await.is_err() {
            with_failover(&members, 0, |member| member.revoke(lock_key.lease)).await;
        }
    }
    responses
}

/// Renews a lease until it expires.
async fn keep_alive(clients: &[Client], first_member: usize, lease: i64) {
    while with_failover(clients, first_member, |client| renew(client, lease)).await != 0 {
        sleep(RENEWAL_INTERVAL).await;
    }
}

/// Acquires the lock and increments the counter several times. Returns the lock key if it still exists.
async fn lock_and_increment(
    client: &Client,
    lease: i64,
    responses: &mut LockResponses,
) -> Result<Option<Bytes>, RpcError> {
    let response = client
        .call(LockRequest {
            name: LOCK.into(),
            lease,
        })
        .await?;
    let revision = response.header.unwrap_or_default().revision;
    responses
        .acquisitions
        .push((revision, response.key.clone()));
    for _ in 0..INCREMENTS_PER_LOCK {
        if !increment(client, &response.key, responses).await? {
            return Ok(None);
        }
        sleep(OPERATION_DELAY).await;
    }
    Ok(Some(response.key))
}

/// Writes the next number if the lock key still exists. Returns whether it does.
async fn increment(
    client: &Client,
    key: &Bytes,
    responses: &mut LockResponses,
) -> Result<bool, RpcError> {
    let last = client.get(COUNTER).await?;
    // A value without a number will fail the history check.
    let last = last
        .and_then(|value| Count::decode(&value))
        .map_or(0, |last| last.number);
    let count = Count {
        number: last + 1,
        key: key.clone(),
    };
    let key_exists = request::compare(key, CompareResult::NotEqual, TargetUnion::CreateRevision(0));
    let request = request::txn_if(key_exists, put(COUNTER, count.encode()));
    let response = client.call(request).await?;
    if response.succeeded {
        let revision = response.header.unwrap_or_default().revision;
        responses.increments.push((revision, count));
    }
    Ok(response.succeeded)
}
