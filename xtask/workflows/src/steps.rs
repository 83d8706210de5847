//! Cluster operations that several scenarios share.

use std::{
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Result, bail, ensure};
use kvstore::pb::etcdserverpb::{
    MemberAddRequest, MemberListRequest, MemberPromoteRequest, MemberRemoveRequest,
    MoveLeaderRequest,
};

use crate::{
    client::{Client, HashKv, block_on, clients},
    cluster::Cluster,
    process::eventually,
    workers::distribute,
    workspace,
};

/// Number of concurrent puts.
const WORKERS: usize = 32;
/// Timeout for a membership change or a leadership transfer. Members reject a membership change until they have been
/// connected to the others for five seconds.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for all members to apply the same entries.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// Writes distinct keys through one member, concurrently.
pub fn put_many(endpoint: &str, prefix: &str, count: usize) -> Result<()> {
    let clients = vec![Client::lazy(endpoint)?; WORKERS];
    let prefix = prefix.to_string();
    block_on(distribute(clients, 0..count, move |client, index| {
        let key = format!("{prefix}/{index}");
        let value = format!("value {index}");
        async move { client.put(key, value).await.map(drop) }
    }))
}

/// Waits until all members are at the same revision, and returns it.
pub fn wait_for_same_revision(clients: &[Client]) -> Result<i64> {
    eventually(CATCH_UP_TIMEOUT, || {
        let revisions = clients.iter().map(|client| block_on(client.revision()));
        let revisions = revisions.collect::<Result<Vec<_>>>()?;
        if revisions.iter().all(|revision| *revision == revisions[0]) {
            Ok(revisions[0])
        } else {
            bail!("members are at different revisions: {revisions:?}")
        }
    })
}

/// Checks that all members return the same `HashKV` at `revision`.
pub fn check_equal_hashes(clients: &[Client], revision: i64) -> Result<()> {
    let hashes = clients
        .iter()
        .map(|client| block_on(client.hash_kv(revision)));
    let hashes = hashes.collect::<Result<Vec<_>>>()?;
    if hashes.iter().any(|hash| *hash != hashes[0]) {
        bail!("HashKV at revision {revision} differs: {hashes:?}");
    }
    println!(
        "HashKV at revision {revision} is {} on all members",
        hashes[0].hash
    );
    Ok(())
}

/// Checks that all members reach the same revision, and have equal hashes at that revision and at an earlier one.
pub fn check_members_consistent(cluster: &Cluster) -> Result<()> {
    let clients = clients(&cluster.endpoints())?;
    let revision = wait_for_same_revision(&clients)?;
    check_equal_hashes(&clients, revision / 2)?;
    check_equal_hashes(&clients, revision)
}

/// The hash of the first member's keyspace.
pub fn first_member_hash(cluster: &Cluster) -> Result<HashKv> {
    block_on(Client::lazy(&cluster.members[0].client_url)?.hash_kv(0))
}

/// Returns an unstarted single-member cluster whose data directory `tool` has restored from a snapshot file.
pub fn restore(server: &Path, tool: &Path, file: &Path, flags: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::new(&[server], &[])?;
    let mut tool = workspace::new_command(tool);
    let member = &cluster.members[0];
    tool.args(["snapshot", "restore"]).arg(file).args(flags);
    workspace::output_of(tool.args([
        format!("--name={}", member.name),
        format!("--initial-cluster={}={}", member.name, member.peer_url),
        format!("--initial-cluster-token={}", cluster.token),
        format!("--initial-advertise-peer-urls={}", member.peer_url),
        format!("--data-dir={}", member.data_dir.display()),
    ]))?;
    Ok(cluster)
}

/// Waits until the first member's continuous backup covers all writes so far.
pub fn wait_backed_up(cluster: &Cluster) -> Result<()> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64();
    eventually(CATCH_UP_TIMEOUT, || {
        let covered_until = cluster.members[0].metric("node_bin_backup_covered_timestamp_seconds");
        ensure!(
            covered_until > Some(now),
            "the backup covers only {covered_until:?}"
        );
        Ok(())
    })
}

/// The id of the member with this peer URL.
pub fn member_id(client: &Client, peer_url: &str) -> Result<Option<u64>> {
    let list = block_on(client.call(MemberListRequest { linearizable: true }))?;
    let mut members = list.members.iter();
    let member = members.find(|member| member.peer_urls.iter().any(|url| url == peer_url));
    Ok(member.map(|member| member.id))
}

/// Makes a member the leader.
pub fn move_leader(cluster: &mut Cluster, to: usize) -> Result<()> {
    eventually(CHANGE_TIMEOUT, || {
        let leader = cluster.leader()?;
        if leader == to {
            return Ok(());
        }
        let client = Client::lazy(&cluster.members[leader].client_url)?;
        let target = member_id(&client, &cluster.members[to].peer_url)?;
        let request = MoveLeaderRequest {
            target_id: target.unwrap_or_default(),
        };
        block_on(client.call(request))?;
        bail!("member {leader} still leads, not {to}")
    })
}

/// Removes a stopped member from the cluster, deletes its data, and starts it as a new member. A learner is promoted.
pub fn rejoin(cluster: &mut Cluster, index: usize, is_learner: bool) -> Result<()> {
    let id = remove_and_add(cluster, index, is_learner)?;
    if is_learner {
        let client = other_member_client(cluster, index)?;
        eventually(CHANGE_TIMEOUT, || {
            Ok(block_on(client.call(MemberPromoteRequest { id }))?)
        })?;
    }
    Ok(())
}

/// A client of a member other than the one at `index`.
fn other_member_client(cluster: &Cluster, index: usize) -> Result<Client> {
    Client::lazy(&cluster.members[(index + 1) % cluster.members.len()].client_url)
}

/// Like [`rejoin`], but does not promote a learner. Returns the new member ID.
pub fn remove_and_add(cluster: &mut Cluster, index: usize, is_learner: bool) -> Result<u64> {
    let peer_url = cluster.members[index].peer_url.clone();
    let client = other_member_client(cluster, index)?;
    eventually(CHANGE_TIMEOUT, || {
        if let Some(id) = member_id(&client, &peer_url)? {
            block_on(client.call(MemberRemoveRequest { id }))?;
        }
        Ok(())
    })?;
    let request = MemberAddRequest {
        peer_urls: vec![peer_url],
        is_learner,
    };
    let response = eventually(CHANGE_TIMEOUT, || {
        Ok(block_on(client.call(request.clone()))?)
    })?;
    cluster.wipe(index)?;
    cluster.start(index)?;
    Ok(response.member.unwrap_or_default().id)
}
