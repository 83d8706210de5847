//! Two-member clusters whose leader removes itself.
//!
//! A node-bin member keeps running until a node-bin peer confirms the removal. etcd members never confirm it, so it
//! must not wait for them.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use kvstore::pb::etcdserverpb::MemberRemoveRequest;

use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{CHANGE_TIMEOUT, member_id, move_leader},
};

/// Removes a node-bin leader, and then an etcd leader.
pub fn leader_removal(server: &Path, etcd: &GoEtcd) -> Result<()> {
    for (peer_binary, name) in [(server, "our other member"), (&etcd.etcd, "the Go member")] {
        let has_succeeded = Cluster::new(&[server, peer_binary], &[])?.run(remove_leader)?;
        ensure!(
            has_succeeded,
            "our leader left {name}, but did not report success"
        );
        println!("our leader left, and {name} takes writes");
    }
    // An etcd leader may exit before it has responded.
    Cluster::new(&[&etcd.etcd, server], &[])?.run(remove_leader)?;
    println!("Go's leader left, and our member takes writes");
    Ok(())
}

/// Removes the first member while it leads. Returns whether it reported success.
fn remove_leader(cluster: &mut Cluster) -> Result<bool> {
    move_leader(cluster, 0)?;
    let remaining_client = Client::lazy(&cluster.members[1].client_url)?;
    let leader = &mut cluster.members[0];
    let client = Client::lazy(&leader.client_url)?;
    let id = member_id(&client, &leader.peer_url)?.context("the leader is no member")?;
    let mut has_succeeded = false;
    // Members reject membership changes for the first few seconds.
    eventually(CHANGE_TIMEOUT, || {
        let response = block_on(client.call(MemberRemoveRequest { id })).map(drop);
        has_succeeded |= response.is_ok();
        if leader.is_running() {
            bail!("the leader still runs, and answers {response:?}")
        } else {
            Ok(())
        }
    })?;
    eventually(CHANGE_TIMEOUT, || {
        block_on(remaining_client.put("alone", ""))
    })?;
    Ok(has_succeeded)
}
