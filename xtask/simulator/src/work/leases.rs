//! Sessions: a lease that is kept alive while its client has keys, holds a lock or leads in an election.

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
use node_bin::grpc::error::Result;
use rand::Rng;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::keys::{key, put};
use crate::{client::Client, history::Hold, plan::Task, system};

const TTL_S: Range<i64> = 2..5;
/// Longest time for which a client uses its lease.
const HOLD_MAX: Duration = Duration::from_secs(6);
/// Maximum pause between the requests of a roaming client, and their timeout.
const ROAMING_PAUSE_MAX: Duration = Duration::from_millis(300);

/// Runs a session. At its end, the client revokes the lease or lets it expire.
pub async fn session(mut client: Client, task: Task) {
    let ttl = client.random.random_range(TTL_S);
    let Ok(lease) = client.call(LeaseGrantRequest { id: 0, ttl }).await else {
        return;
    };
    let id = lease.id;
    let done = CancellationToken::new();
    let keeper = Client::new(client.cluster.clone(), client.random.random());
    let using = async {
        // After an error, the client gives up.
        let _ = match task {
            Task::Lock => lock(&mut client, id).await,
            Task::Election => lead(&mut client, id).await,
            _ => attach_keys(&mut client, id).await,
        };
        done.cancel();
    };
    tokio::join!(
        using,
        keep_alive(keeper, id, Duration::from_secs(ttl as u64), &done)
    );
    if client.random.random_ratio(1, 3) {
        drop(client.call(LeaseRevokeRequest { id }).await);
    }
}

/// Renews a lease until it is gone or `done`: every third of its time, or always at about its end.
async fn keep_alive(mut client: Client, id: i64, ttl: Duration, done: &CancellationToken) {
    let is_late = client.random.random_ratio(1, 3);
    client.timeout = ttl / client.random.random_range(2..20);
    loop {
        let pause = match is_late {
            true => ttl.mul_f64(client.random.random_range(0.8..1.3)),
            false => ttl / 3,
        };
        if timeout(pause, done.cancelled()).await.is_ok() {
            return;
        }
        while !done.is_cancelled() {
            match client.call(LeaseKeepAliveRequest { id }).await {
                Ok(renewed) if renewed.ttl <= 0 => return,
                Ok(_) => break,
                Err(_) => {}
            }
        }
    }
}

/// Renews a new lease at random members, so that after an early election both leaders receive renewals for it.
pub async fn roam(mut client: Client) {
    client.timeout = ROAMING_PAUSE_MAX;
    let grant = LeaseGrantRequest {
        id: 0,
        ttl: TTL_S.start,
    };
    let Ok(lease) = client.call(grant).await else {
        return;
    };
    for _ in 0..client.random.random_range(2..8) {
        client.rest(ROAMING_PAUSE_MAX).await;
        client.change_member();
        drop(client.call(LeaseKeepAliveRequest { id: lease.id }).await);
    }
}

async fn attach_keys(client: &mut Client, lease: i64) -> Result<()> {
    let own = |name| Bytes::from(format!("lease/{lease:x}/{name}"));
    for key in [own("a"), own("b"), key(client)] {
        let request = PutRequest {
            lease,
            ..put(client, key, 0)
        };
        client.call(request).await?;
    }
    client.rest(HOLD_MAX).await;
    Ok(())
}

async fn lock(client: &mut Client, lease: i64) -> Result<()> {
    let name = Bytes::from("lock");
    let request = LockRequest {
        name: name.clone(),
        lease,
    };
    let LockResponse { key, .. } = client.send(LockRequest::PATH, request).await?;
    hold(client, name, lease).await;
    client
        .send("/v3lockpb.Lock/Unlock", UnlockRequest { key })
        .await
}

async fn lead(client: &mut Client, lease: i64) -> Result<()> {
    let name = Bytes::from("election");
    let value = client.unique(0);
    let request = CampaignRequest {
        name: name.clone(),
        lease,
        value,
    };
    let CampaignResponse { leader, .. } = client
        .send("/v3electionpb.Election/Campaign", request)
        .await?;
    hold(client, name, lease).await;
    client
        .send("/v3electionpb.Election/Resign", ResignRequest { leader })
        .await
}

async fn hold(client: &mut Client, name: Bytes, lease: i64) {
    let since = system::now();
    client.rest(HOLD_MAX).await;
    let time = since..system::now();
    let mut pages = client.cluster.journal.open();
    pages.count("locks and elections");
    pages.history.holds.push(Hold { name, lease, time });
}
