//! Sessions: a lease that is kept alive while its client has keys, holds a lock or leads an election.

use std::{ops::Range, time::Duration};

use bytes::Bytes;
use kvstore::{
    methods::Method,
    pb::{
        etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, PutRequest},
        v3electionpb::{CampaignRequest, CampaignResponse, ResignRequest},
        v3lockpb::{LockRequest, LockResponse, UnlockRequest},
    },
};
use node_api::grpc::error::Result;
use rand::RngExt;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::keys::{put_request, random_key};
use crate::{client::Client, history::LockHold, plan::Task, system};

const TTL_SECS: Range<i64> = 2..5;
/// Maximum time for which a client uses its lease.
const MAX_HOLD_TIME: Duration = Duration::from_secs(6);
/// Maximum delay between the requests of a client that renews at random members, and also their timeout.
const MAX_ROAMING_DELAY: Duration = Duration::from_millis(300);

/// Runs a session. At its end, the client revokes the lease or lets it expire.
pub async fn run_session(mut client: Client, task: Task) {
    let ttl = client.rng.random_range(TTL_SECS);
    let Ok(lease) = client.call(LeaseGrantRequest { id: 0, ttl }).await else {
        return;
    };
    let id = lease.id;
    let done = CancellationToken::new();
    let keep_alive_client = Client::new(client.cluster.clone(), client.rng.random());
    let use_lease = async {
        // After an error, the client gives up.
        let _ = match task {
            Task::Lock => lock(&mut client, id).await,
            Task::Election => campaign(&mut client, id).await,
            _ => attach_keys(&mut client, id).await,
        };
        done.cancel();
    };
    tokio::join!(
        use_lease,
        keep_alive(
            keep_alive_client,
            id,
            Duration::from_secs(ttl as u64),
            &done
        )
    );
    if client.rng.random_ratio(1, 3) {
        drop(client.call(LeaseRevokeRequest { id }).await);
    }
}

/// Renews a lease until it is gone or `done` is canceled: either every third of its TTL, or always around the time it
/// expires.
async fn keep_alive(mut client: Client, id: i64, ttl: Duration, done: &CancellationToken) {
    let is_late = client.rng.random_ratio(1, 3);
    client.timeout = ttl / client.rng.random_range(2..20);
    loop {
        let delay = if is_late {
            ttl.mul_f64(client.rng.random_range(0.8..1.3))
        } else {
            ttl / 3
        };
        if timeout(delay, done.cancelled()).await.is_ok() {
            return;
        }
        while !done.is_cancelled() {
            match client.call(LeaseKeepAliveRequest { id }).await {
                Ok(response) if response.ttl <= 0 => return,
                Ok(_) => break,
                Err(_) => {}
            }
        }
    }
}

/// Renews a new lease at random members, so that after an early election both leaders receive renewals for it.
pub async fn renew_on_random_members(mut client: Client) {
    client.timeout = MAX_ROAMING_DELAY;
    let grant = LeaseGrantRequest {
        id: 0,
        ttl: TTL_SECS.start,
    };
    let Ok(lease) = client.call(grant).await else {
        return;
    };
    for _ in 0..client.rng.random_range(2..8) {
        client.sleep_up_to(MAX_ROAMING_DELAY).await;
        client.switch_to_random_member();
        drop(client.call(LeaseKeepAliveRequest { id: lease.id }).await);
    }
}

async fn attach_keys(client: &mut Client, lease: i64) -> Result<()> {
    let lease_key = |name| Bytes::from(format!("lease/{lease:x}/{name}"));
    for key in [lease_key("a"), lease_key("b"), random_key(client)] {
        let request = PutRequest {
            lease,
            ..put_request(client, key, 0)
        };
        client.call(request).await?;
    }
    client.sleep_up_to(MAX_HOLD_TIME).await;
    Ok(())
}

async fn lock(client: &mut Client, lease: i64) -> Result<()> {
    let name = Bytes::from("lock");
    let request = LockRequest {
        name: name.clone(),
        lease,
    };
    let LockResponse { key, .. } = client.send(LockRequest::PATH, request).await?;
    hold_and_record(client, name, lease).await;
    client
        .send("/v3lockpb.Lock/Unlock", UnlockRequest { key })
        .await
}

async fn campaign(client: &mut Client, lease: i64) -> Result<()> {
    let name = Bytes::from("election");
    let value = client.unique_value(0);
    let request = CampaignRequest {
        name: name.clone(),
        lease,
        value,
    };
    let CampaignResponse { leader, .. } = client
        .send("/v3electionpb.Election/Campaign", request)
        .await?;
    hold_and_record(client, name, lease).await;
    client
        .send("/v3electionpb.Election/Resign", ResignRequest { leader })
        .await
}

async fn hold_and_record(client: &mut Client, name: Bytes, lease: i64) {
    let acquired_at = system::now();
    client.sleep_up_to(MAX_HOLD_TIME).await;
    let time = acquired_at..system::now();
    let mut journal = client.cluster.journal.lock();
    journal.count("locks and elections");
    journal
        .history
        .lock_holds
        .push(LockHold { name, lease, time });
}
