//! What clients do: the tasks of a plan.

mod admin;
mod keys;
mod leases;
mod service;
mod watches;
mod witness;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kvstore::pb::etcdserverpb::DefragmentRequest;
use rand::RngExt;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep_until},
};

pub use self::{
    admin::clear_alarm,
    keys::{put_request, read_all},
};
use crate::{
    client::Client,
    cluster::Cluster,
    plan::{Task, Work},
};

/// Clients start their tasks at multiples of this interval, so that their requests often overlap.
const TICK: Duration = Duration::from_millis(250);

/// Runs a client's tasks, spread over `duration`. Faults can make it take longer.
pub async fn run_client(cluster: Arc<Cluster>, workload: Work, duration: Duration) {
    let client = &mut Client::new(cluster.clone(), workload.seed.into());
    let started = Instant::now();
    let ticks = duration.div_duration_f64(TICK) as u32;
    let mut starts: Vec<_> = (0..workload.times)
        .map(|_| started + TICK * client.rng.random_range(0..=ticks))
        .collect();
    starts.sort();
    let mut sessions = JoinSet::new();
    let mut watcher = watches::Watcher::new(client);
    let mut acknowledged = BTreeSet::new();
    for start in starts {
        sleep_until(start).await;
        if client.rng.random_ratio(1, 4) {
            client.switch_to_random_member();
        }
        match workload.client {
            Task::Keys { bytes } => {
                while keys::send_random_request(client, bytes).await.is_err() {}
            }
            Task::Burst { ms } => keys::burst(client, Duration::from_millis(ms)).await,
            Task::Put { bytes } => {
                let key = keys::random_key(client);
                let request = put_request(client, key, bytes);
                drop(client.call(request).await);
            }
            Task::Watch => watcher.watch_for(client, duration / workload.times).await,
            Task::UnreadWatch => watches::open_unread_watch(client),
            Task::Lease | Task::Lock | Task::Election => {
                let client = Client::new(cluster.clone(), client.rng.random());
                sessions.spawn(leases::run_session(client, workload.client));
            }
            Task::RoamingLease => {
                let client = Client::new(cluster.clone(), client.rng.random());
                sessions.spawn(leases::renew_on_random_members(client));
            }
            Task::Renewer { seconds } => {
                let client = Client::new(cluster.clone(), client.rng.random());
                sessions.spawn(service::renew(client, Duration::from_secs(seconds)));
            }
            Task::Errand { writes } => service::put_or_read(client, writes).await,
            Task::Probe => service::probe_all(&cluster).await,
            Task::Witness => witness::write_and_verify(client, &mut acknowledged).await,
            // The history records their errors.
            Task::Compact => drop(admin::compact(client).await),
            Task::Defragment => drop(client.call(DefragmentRequest {}).await),
            Task::Hash => drop(admin::request_hashes(client).await),
            Task::Auth => admin::enable_auth(client).await,
            Task::Roles => drop(admin::add_and_delete_role(client).await),
            Task::Alarm => admin::raise_alarm(client).await,
            Task::Downgrade => admin::downgrade(client).await,
            Task::Backup => drop(admin::back_up(client).await),
        }
    }
    if workload.client == Task::Watch {
        watcher.catch_up(client).await;
    }
    sessions.join_all().await;
}
