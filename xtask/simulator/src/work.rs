//! What clients do: the tasks of a plan.

mod keys;
mod leases;
mod watches;

use std::{sync::Arc, time::Duration};

use kvstore::{
    methods::Method,
    pb::etcdserverpb::{
        AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest, CompactionRequest,
        DefragmentRequest, HashKvRequest, StatusRequest,
    },
};
use node_bin::grpc::error::{Result, ServerError};
use rand::Rng;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

pub use self::keys::{put, read_all};
use crate::{
    client::{Client, ROOT},
    cluster::Cluster,
    plan::{Task, Work},
};

/// Clients begin their tasks at multiples of this time, so that their requests often meet.
const BEAT: Duration = Duration::from_millis(250);

/// Does the work of a client, spread over `time`. Faults can make it take longer.
pub async fn work(cluster: Arc<Cluster>, work: Work, time: Duration) {
    let client = &mut Client::new(cluster.clone(), work.seed.into());
    let (begun, beats) = (Instant::now(), time.div_duration_f64(BEAT) as u32);
    let mut starts: Vec<_> = (0..work.times)
        .map(|_| begun + BEAT * client.random.random_range(0..=beats))
        .collect();
    starts.sort();
    let (mut sessions, mut watcher) = (JoinSet::new(), watches::Watcher::new(client));
    for start in starts {
        sleep_until(start).await;
        if client.random.random_ratio(1, 4) {
            client.change_member();
        }
        match work.client {
            Task::Keys { bytes } => while keys::any(client, bytes).await.is_err() {},
            Task::Watch => watcher.follow(client, time / work.times).await,
            Task::UnreadWatch => watches::leave_unread(client),
            Task::Lease | Task::Lock | Task::Election => {
                let client = Client::new(cluster.clone(), client.random.random());
                sessions.spawn(leases::session(client, work.client));
            }
            // The history has their errors.
            Task::Compact => drop(compact(client).await),
            Task::Defragment => drop(client.call(DefragmentRequest {}).await),
            Task::Hash => drop(hash(client).await),
            Task::Auth => enable_auth(client).await,
        }
    }
    if work.client == Task::Watch {
        watcher.catch_up(client).await;
    }
    sessions.join_all().await;
}

async fn compact(client: &mut Client) -> Result<()> {
    client.call(StatusRequest {}).await?;
    let revision = (client.revision - client.random.random_range(0..10)).max(1);
    let physical = client.random.random();
    client
        .call(CompactionRequest { revision, physical })
        .await
        .map(drop)
}

/// Asks all members for their hash at the same revision.
async fn hash(client: &mut Client) -> Result<()> {
    client.call(StatusRequest {}).await?;
    let revision = (client.revision - client.random.random_range(0..10)).max(1);
    for member in client.cluster.numbers() {
        client.member = member;
        drop(client.call(HashKvRequest { revision }).await);
    }
    Ok(())
}

async fn enable_auth(client: &mut Client) {
    /// A refusal means that an earlier try has worked.
    async fn insist<M: Method<Response: Clone>>(client: &mut Client, request: M) {
        while !matches!(
            client.call(request.clone()).await,
            Ok(_) | Err(ServerError::Apply(_))
        ) {}
    }
    let (name, password, user, role) = (ROOT.into(), ROOT.into(), ROOT.into(), ROOT.into());
    insist(
        client,
        AuthUserAddRequest {
            name,
            password,
            ..Default::default()
        },
    )
    .await;
    insist(client, AuthUserGrantRoleRequest { user, role }).await;
    insist(client, AuthEnableRequest {}).await;
}
