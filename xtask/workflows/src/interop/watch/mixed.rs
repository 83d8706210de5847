//! Watches in a cluster of two members of ours and one of Go.
//!
//! Clients put at every member, and the members lead in turn. The watcher at each member must receive all events in
//! order.

use std::path::Path;

use anyhow::{Result, ensure};
use testkit::request;

use crate::{
    client::{block_on, clients},
    go_etcd::GoEtcd,
    interop::{FLAGS, GO, mixed_cluster},
    steps::{move_leader, same_everywhere},
    watching::Watching,
};

/// Number of puts, to the members in turn.
const PUTS: usize = 99;

pub fn mixed(server: &Path, go: &GoEtcd) -> Result<()> {
    mixed_cluster(server, go, FLAGS)?.run(|cluster| {
        for (leader, name) in [(0, "a member of ours"), (GO, "Go's")] {
            move_leader(cluster, leader)?;
            block_on(every_event_at_each_member(&cluster.endpoints()))?;
            println!("led by {name}: a watcher at each member receives the events of all members");
        }
        same_everywhere(cluster)
    })
}

async fn every_event_at_each_member(endpoints: &[String]) -> Result<()> {
    let clients = clients(endpoints)?;
    let first = clients[0].put("watched", "v").await? + 1;
    let mut watches = Vec::new();
    for client in &clients {
        let mut watch = Watching::open(client);
        let request = request::watch("watched/", "watched0", first);
        watch.create(request).await?;
        watches.push(watch);
    }
    let mut put = Vec::new();
    let members = clients.len();
    for at in 0..PUTS {
        put.push(
            clients[at % members]
                .put(format!("watched/{at}"), "v")
                .await?,
        );
    }
    for (watch, endpoint) in watches.iter_mut().zip(endpoints) {
        let mut received = Vec::new();
        while received.len() < put.len() {
            let events = watch.next().await?.events;
            let kvs = events.into_iter().filter_map(|event| event.kv);
            received.extend(kvs.map(|kv| kv.mod_revision));
        }
        ensure!(
            received == put,
            "put at revisions {put:?}, {endpoint} reported {received:?}"
        );
    }
    Ok(())
}
