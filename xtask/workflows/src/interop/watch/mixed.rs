//! Watches in a cluster of two node-bin members and one etcd member.
//!
//! Clients write through every member, and the members lead in turn. The watcher on each member must receive all events
//! in order.

use std::path::Path;

use anyhow::{Result, ensure};
use testkit::request;

use crate::{
    client::{block_on, clients},
    go_etcd::GoEtcd,
    interop::{ETCD_INDEX, FLAGS, mixed_cluster},
    steps::{check_members_consistent, move_leader},
    watch_stream::WatchStream,
};

/// Number of puts, sent to the members round-robin.
const PUTS: usize = 99;

pub fn mixed(server: &Path, etcd: &GoEtcd) -> Result<()> {
    mixed_cluster(server, etcd, FLAGS)?.run(|cluster| {
        for (leader, name) in [(0, "a member of ours"), (ETCD_INDEX, "Go's")] {
            move_leader(cluster, leader)?;
            block_on(check_each_member_delivers_all_events(&cluster.endpoints()))?;
            println!("led by {name}: a watcher at each member receives the events of all members");
        }
        check_members_consistent(cluster)
    })
}

async fn check_each_member_delivers_all_events(endpoints: &[String]) -> Result<()> {
    let clients = clients(endpoints)?;
    let start_revision = clients[0].put("watched", "v").await? + 1;
    let mut watches = Vec::new();
    for client in &clients {
        let mut watch = WatchStream::open(client);
        let request = request::watch("watched/", "watched0", start_revision);
        watch.create(request).await?;
        watches.push(watch);
    }
    let mut put_revisions = Vec::new();
    let members = clients.len();
    for i in 0..PUTS {
        put_revisions.push(
            clients[i % members]
                .put(format!("watched/{i}"), "v")
                .await?,
        );
    }
    for (watch, endpoint) in watches.iter_mut().zip(endpoints) {
        let mut received = Vec::new();
        while received.len() < put_revisions.len() {
            let events = watch.next().await?.events;
            let kvs = events.into_iter().filter_map(|event| event.kv);
            received.extend(kvs.map(|kv| kv.mod_revision));
        }
        ensure!(
            received == put_revisions,
            "put at revisions {put_revisions:?}, {endpoint} reported {received:?}"
        );
    }
    Ok(())
}
