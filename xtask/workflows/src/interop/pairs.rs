//! Clusters of two members, whose leader removes itself.
//!
//! Our member stays until one of ours confirms the removal. Go's members never do, so it must not wait for them.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use kvstore::pb::etcdserverpb::MemberRemoveRequest;

use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{CHANGE_DEADLINE, member_id, move_leader},
};

/// Lets our leader leave, and then Go's.
pub fn pairs(server: &Path, go: &GoEtcd) -> Result<()> {
    for (other, name) in [(server, "our other member"), (&go.etcd, "the Go member")] {
        let has_succeeded = Cluster::new(&[server, other], &[])?.run(first_leaves)?;
        ensure!(
            has_succeeded,
            "our leader left {name}, but did not report success"
        );
        println!("our leader left, and {name} takes writes");
    }
    // Go's leader may end before it has answered.
    Cluster::new(&[&go.etcd, server], &[])?.run(first_leaves)?;
    println!("Go's leader left, and our member takes writes");
    Ok(())
}

/// Removes the first member while it leads. Returns whether it reported success.
fn first_leaves(cluster: &mut Cluster) -> Result<bool> {
    move_leader(cluster, 0)?;
    let staying = Client::lazy(&cluster.members[1].client_url)?;
    let leader = &mut cluster.members[0];
    let client = Client::lazy(&leader.client_url)?;
    let id = member_id(&client, &leader.peer_url)?.context("the leader is no member")?;
    let mut has_succeeded = false;
    // Members refuse changes during their first seconds.
    eventually(CHANGE_DEADLINE, || {
        let answer = block_on(client.call(MemberRemoveRequest { id })).map(drop);
        has_succeeded |= answer.is_ok();
        match leader.is_running() {
            true => bail!("the leader still runs, and answers {answer:?}"),
            false => Ok(()),
        }
    })?;
    eventually(CHANGE_DEADLINE, || block_on(staying.put("alone", "")))?;
    Ok(has_succeeded)
}
