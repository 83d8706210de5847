//! Clients that compete for one lock while members are killed. The holder increments a counter.
//!
//! A client reads the counter and writes the next number on the condition that its lock key still exists, as etcd's
//! documentation recommends. If two clients had the lock at a time, a number would be missing or written twice. Some
//! clients stop renewing their lease and continue to count, until the lock ends with the lease. `lock_history` checks
//! the result.
//!
//! Every call of `Lock` has its own lease, so a deleted lock key never reappears. Other clients take the same lock with
//! `node-client`.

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
    leases::{anywhere, grant, renew},
    lock_history::{COUNTER, Count, LOCK, LockAnswers},
};
use crate::{
    client::{CallError, Client, clients, of_product},
    workers::Workers,
};

/// Number of clients.
const CLIENTS: i64 = 5;
/// Number of those beside them that use `node-client`.
const PRODUCT_CLIENTS: usize = 2;
/// First id of a lease, far from the other leases of the run.
const FIRST_LEASE: i64 = 1 << 32;
/// Number of lease ids for each client.
const LEASES: i64 = 1 << 20;
/// Time to live of a lease, in seconds. It is short, so that some leases expire while members are down.
const LEASE_S: i64 = 3;
/// Pause between two renewals.
const RENEWAL_PAUSE: Duration = Duration::from_secs(1);
/// Number of increments before a client releases the lock.
const COUNTS: usize = 5;
/// Pause after each increment, and between two locks of a client.
const PAUSE: Duration = Duration::from_millis(20);
/// One in this many locks is abandoned instead of released.
const ABANDONED: i64 = 16;
/// Longest time for the clients to end. An abandoned lease that a new leader has extended takes longest.
const FINISH_DEADLINE: Duration = Duration::from_secs(30);

/// Running clients.
pub struct Locks(Workers<LockAnswers>);

impl Locks {
    /// Starts the clients on the current runtime.
    pub fn start(endpoints: &[String]) -> Result<Locks> {
        let mut workers = Workers::default();
        for id in 0..CLIENTS {
            workers.spawn(compete(clients(endpoints)?, id, workers.stop()).map(Ok));
        }
        for first in 0..PRODUCT_CLIENTS {
            let client = of_product(endpoints, first)?;
            let members = clients(endpoints)?;
            workers.spawn(compete_by_product(client, members, workers.stop()).map(Ok));
        }
        Ok(Locks(workers))
    }

    /// Stops the clients and returns the answers they got. No client leaves a key or a lease behind.
    pub async fn finish(self) -> Result<LockAnswers> {
        let ended = self.0.finish_within(FINISH_DEADLINE, "clients of the lock");
        let mut answers = LockAnswers::default();
        for one in ended.await? {
            answers.locked.extend(one.locked);
            answers.counted.extend(one.counted);
            answers.outlived += one.outlived;
            answers.by_product += one.by_product;
        }
        Ok(answers)
    }
}

/// Takes the lock repeatedly, each time at the next member.
async fn compete(clients: Vec<Client>, id: i64, stop: CancellationToken) -> LockAnswers {
    let mut answers = LockAnswers::default();
    for turn in 0.. {
        if stop.is_cancelled() {
            break;
        }
        let first = (id + turn) as usize;
        let lease = FIRST_LEASE + id * LEASES + turn;
        anywhere(&clients, first, |client| grant(client, lease, LEASE_S)).await;
        let client = &clients[first % clients.len()];
        let held = tokio::select! {
            held = hold(client, lease, &mut answers) => held.ok().flatten(),
            () = keep(&clients, first, lease) => None,
        };
        if let Some(key) = held
            && turn % ABANDONED == ABANDONED - 1
        {
            // The lease is abandoned: the client counts until the lock key is deleted.
            let ended = loop {
                match count(client, &key, &mut answers).await {
                    Ok(true) => sleep(PAUSE).await,
                    ended => break ended,
                }
            };
            answers.outlived += usize::from(ended.is_ok());
        }
        // The lock key is deleted with the lease. A write that is still pending then fails.
        anywhere(&clients, first, |client| client.revoke(lease)).await;
        sleep(PAUSE).await;
    }
    answers
}

/// Takes the lock repeatedly with `node-client`, and counts once under each.
async fn compete_by_product(
    client: node_client::Client,
    members: Vec<Client>,
    stop: CancellationToken,
) -> LockAnswers {
    let mut answers = LockAnswers::default();
    while !stop.is_cancelled() {
        sleep(PAUSE).await;
        let Ok(contender) = client.contend(LOCK, "", LEASE_S).await else {
            continue;
        };
        let own = contender.key().clone();
        if let Ok(revision) = contender.turn().await {
            answers.locked.push((revision, own.key.clone()));
            answers.by_product += 1;
            let member = &members[answers.by_product % members.len()];
            // The history shows whether it was written.
            let _ = count(member, &own.key, &mut answers).await;
        }
        if contender.leave().await.is_err() {
            anywhere(&members, 0, |member| member.revoke(own.lease)).await;
        }
    }
    answers
}

/// Renews a lease until it expires.
async fn keep(clients: &[Client], first: usize, lease: i64) {
    while anywhere(clients, first, |client| renew(client, lease)).await != 0 {
        sleep(RENEWAL_PAUSE).await;
    }
}

/// Waits for the lock and counts. Returns the lock key if it still exists.
async fn hold(
    client: &Client,
    lease: i64,
    answers: &mut LockAnswers,
) -> Result<Option<Bytes>, CallError> {
    let locked = client
        .call(LockRequest {
            name: LOCK.into(),
            lease,
        })
        .await?;
    let revision = locked.header.unwrap_or_default().revision;
    answers.locked.push((revision, locked.key.clone()));
    for _ in 0..COUNTS {
        if !count(client, &locked.key, answers).await? {
            return Ok(None);
        }
        sleep(PAUSE).await;
    }
    Ok(Some(locked.key))
}

/// Writes the next number if the lock key exists, and returns whether it does.
async fn count(client: &Client, key: &Bytes, answers: &mut LockAnswers) -> Result<bool, CallError> {
    let last = client.get(COUNTER).await?;
    // A value without a number fails the check of the history.
    let last = last
        .and_then(|value| Count::read(&value))
        .map_or(0, |last| last.number);
    let count = Count {
        number: last + 1,
        key: key.clone(),
    };
    let exists = request::compare(key, CompareResult::NotEqual, TargetUnion::CreateRevision(0));
    let request = request::txn_if(exists, put(COUNTER, count.written()));
    let done = client.call(request).await?;
    if done.succeeded {
        let revision = done.header.unwrap_or_default().revision;
        answers.counted.push((revision, count));
    }
    Ok(done.succeeded)
}
