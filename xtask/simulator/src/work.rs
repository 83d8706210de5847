//! What clients do: the tasks of a plan.

mod admin;
mod keys;
mod leases;
mod service;
mod watches;
mod witness;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kvstore::pb::etcdserverpb::DefragmentRequest;
use rand::Rng;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

pub use self::{
    admin::clear_alarm,
    keys::{put, read_all},
};
use crate::{
    client::Client,
    cluster::Cluster,
    plan::{Task, Work},
};

/// Clients begin their tasks at multiples of this time, so that their requests often meet.
const BEAT: Duration = Duration::from_millis(250);

/// Does the work of a client, spread over `time`. Faults can make it take longer.
pub async fn work(cluster: Arc<Cluster>, work: Work, time: Duration) {
    let client = &mut Client::new(cluster.clone(), work.seed.into());
    let begun = Instant::now();
    let beats = time.div_duration_f64(BEAT) as u32;
    let mut starts: Vec<_> = (0..work.times)
        .map(|_| begun + BEAT * client.random.random_range(0..=beats))
        .collect();
    starts.sort();
    let mut sessions = JoinSet::new();
    let mut watcher = watches::Watcher::new(client);
    let mut acknowledged = BTreeSet::new();
    for start in starts {
        sleep_until(start).await;
        if client.random.random_ratio(1, 4) {
            client.change_member();
        }
        match work.client {
            Task::Keys { bytes } => while keys::any(client, bytes).await.is_err() {},
            Task::Burst { ms } => keys::burst(client, Duration::from_millis(ms)).await,
            Task::Put { bytes } => {
                let key = keys::key(client);
                let request = put(client, key, bytes);
                drop(client.call(request).await);
            }
            Task::Watch => watcher.follow(client, time / work.times).await,
            Task::UnreadWatch => watches::leave_unread(client),
            Task::Lease | Task::Lock | Task::Election => {
                let client = Client::new(cluster.clone(), client.random.random());
                sessions.spawn(leases::session(client, work.client));
            }
            Task::RoamingLease => {
                let client = Client::new(cluster.clone(), client.random.random());
                sessions.spawn(leases::roam(client));
            }
            Task::Renewer { seconds } => {
                let client = Client::new(cluster.clone(), client.random.random());
                sessions.spawn(service::renew(client, Duration::from_secs(seconds)));
            }
            Task::Errand { writes } => service::put_or_read(client, writes).await,
            Task::Probe => service::probe_all(&cluster).await,
            Task::Witness => witness::write_and_look(client, &mut acknowledged).await,
            // The history has their errors.
            Task::Compact => drop(admin::compact(client).await),
            Task::Defragment => drop(client.call(DefragmentRequest {}).await),
            Task::Hash => drop(admin::hash(client).await),
            Task::Auth => admin::enable_auth(client).await,
            Task::Roles => drop(admin::use_role(client).await),
            Task::Alarm => admin::raise_alarm(client).await,
            Task::Downgrade => admin::downgrade(client).await,
            Task::Backup => drop(admin::back_up(client).await),
        }
    }
    if work.client == Task::Watch {
        watcher.catch_up(client).await;
    }
    sessions.join_all().await;
}
