//! Mixed clusters with and without TLS, and starting each server on the other's WAL.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, bail, ensure};

use super::{ETCD_INDEX, FLAGS, mixed_cluster};
use crate::{
    certificates::{Authority, Certificates},
    client::{Client, HashKv, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{check_members_consistent, move_leader, put_many, rejoin, wait_for_same_revision},
    workspace,
};

/// Number of puts through each member.
pub const PUTS: usize = 1000;
/// Number of puts after which an empty member needs a snapshot. A leader retains 5000 log entries.
pub const PUTS_TO_FORCE_SNAPSHOT: usize = 7000;
/// Index of the member whose certificate is rotated.
const ROTATED_INDEX: usize = 0;
/// Index of the leader during the rotation. The cluster must keep working while the rotated member is rejected.
const LEADER_INDEX: usize = 1;
/// Number of outgoing streams to two members.
const STREAMS: f64 = 4.0;
/// Maximum time until a member notices changed TLS files. It checks them at most once a second.
const MAX_RELOAD_DELAY: Duration = Duration::from_secs(1);
/// Timeout for the members to reconnect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Checks puts through each member, leadership transfer to etcd and back, snapshots in both directions, catching up
/// from the WAL, and equal hashes.
pub fn mixed(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let mut cluster = mixed_cluster(server, etcd, FLAGS)?;
    if etcd.version == "3.5.4" {
        // Without this flag the cluster version would rise to 3.6 while the etcd member is removed, and a 3.5 member
        // could not rejoin.
        for member in &mut cluster.members[..ETCD_INDEX] {
            member
                .extra_flags
                .push("--announced-server-version=3.5.4".into());
        }
    }
    cluster.run(|cluster| {
        check_writes_under_each_leader(cluster)?;
        check_snapshots_both_ways(cluster)?;
        check_catch_up_from_wal(cluster)
    })
}

/// Like [`mixed`], but over TLS with client certificates. Also rotates the certificate of a running member, both to one
/// that its peers accept and to one that they reject.
pub fn mixed_with_tls(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let dir = crate::tempdir()?;
    let new_authority = |name| {
        let path = dir.path().join(name);
        workspace::create_dir(&path)?;
        Authority::new(&path)
    };
    let untrusted_authority = new_authority("stranger")?;
    let authority = new_authority("ours")?;
    let mut cluster = mixed_cluster(server, etcd, FLAGS)?;
    let mut files = Vec::new();
    for member in &mut cluster.members {
        let certificates = authority.issue(&member.name)?;
        certificates.enable_peer_tls(member);
        files.push(certificates);
    }
    cluster.run(|cluster| {
        check_writes_under_each_leader(cluster)?;
        move_leader(cluster, LEADER_INDEX)?;
        restart_and_write(cluster, ROTATED_INDEX)?;
        println!("a member of ours was restarted");
        check_certificate_rotation(
            cluster,
            &files[ROTATED_INDEX],
            &authority,
            &untrusted_authority,
        )?;
        check_snapshots_both_ways(cluster)
    })
}

fn put(cluster: &Cluster, via: usize, prefix: &str, count: usize) -> Result<()> {
    put_many(&cluster.members[via].client_url, prefix, count)
}

/// Writes through each member, and under both a node-bin leader and an etcd leader.
pub fn check_writes_under_each_leader(cluster: &mut Cluster) -> Result<()> {
    for index in 0..cluster.members.len() {
        put(cluster, index, &format!("via{index}"), PUTS)?;
    }
    println!("{PUTS} puts at each member");
    check_members_consistent(cluster)?;
    move_leader(cluster, ETCD_INDEX)?;
    put(cluster, 0, "led-by-go", PUTS)?;
    move_leader(cluster, 0)?;
    println!("leadership moved to Go and back");
    Ok(())
}

/// An empty member receives a snapshot from a leader of the other implementation, in both directions.
pub fn check_snapshots_both_ways(cluster: &mut Cluster) -> Result<()> {
    for (leader, member, description) in [
        (
            1,
            ETCD_INDEX,
            "a Go member without data received our snapshot",
        ),
        (
            ETCD_INDEX,
            0,
            "a member of ours without data received Go's snapshot",
        ),
    ] {
        move_leader(cluster, leader)?;
        put(
            cluster,
            leader,
            &format!("filling{leader}"),
            PUTS_TO_FORCE_SNAPSHOT,
        )?;
        check_catch_up_by_snapshot(cluster, member, leader)?;
        println!("{description}");
    }
    put(cluster, 0, "afterwards", PUTS)?;
    check_members_consistent(cluster)
}

/// An etcd member that has missed more entries than the leader keeps in memory gets them from the leader's WAL.
fn check_catch_up_from_wal(cluster: &mut Cluster) -> Result<()> {
    move_leader(cluster, 0)?;
    cluster.members[ETCD_INDEX].kill();
    put(cluster, 0, "missed", PUTS_TO_FORCE_SNAPSHOT)?;
    let entries_read =
        |cluster: &Cluster| cluster.members[0].metric("raft_node_wal_entries_read_total");
    let before = entries_read(cluster);
    cluster.start(ETCD_INDEX)?;
    cluster.wait_healthy()?;
    ensure!(
        entries_read(cluster) > before,
        "the leader sent no entries from its WAL"
    );
    println!("an etcd member caught up from the leader's WAL");
    check_members_consistent(cluster)
}

/// Deletes the data of `member`, adds it again, and checks that `leader` sent it a snapshot.
pub fn check_catch_up_by_snapshot(
    cluster: &mut Cluster,
    member: usize,
    leader: usize,
) -> Result<()> {
    let snapshots_sent = |cluster: &Cluster| {
        let count = cluster.members[leader].metric("etcd_network_snapshot_send_success");
        count.unwrap_or_default()
    };
    let before = snapshots_sent(cluster);
    cluster.members[member].kill();
    rejoin(cluster, member, false)?;
    // Without writes this could wait forever. etcd counts applied entries, but not those in a snapshot. After a
    // snapshot of more than 5000 entries it rejects its own requests ("too many requests"), even the one that publishes
    // the member, until the next entry arrives.
    let client = Client::lazy(&cluster.members[leader].client_url)?;
    let writes = tokio::spawn(async move {
        loop {
            if let Err(error) = client.put("while-joining", "").await {
                return error;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let health_result = cluster.wait_healthy();
    writes.abort();
    if let Ok(error) = block_on(writes) {
        bail!("a write while {member} joins failed: {error:#}");
    }
    health_result?;
    check_members_consistent(cluster)?;
    ensure!(
        snapshots_sent(cluster) > before,
        "member {leader} sent no snapshot to {member}"
    );
    Ok(())
}

/// Restarts a member, and writes keys through it.
fn restart_and_write(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.members[index].terminate()?;
    cluster.start(index)?;
    cluster.wait_healthy()?;
    put(cluster, index, &format!("restarted{index}"), PUTS)?;
    check_members_consistent(cluster)
}

/// Rotates the certificate of a running member to a valid one, to one that its peers reject, and back to a valid one.
/// Open connections keep the old certificate, so the etcd member is restarted to force new handshakes.
fn check_certificate_rotation(
    cluster: &mut Cluster,
    files: &Certificates,
    authority: &Authority,
    untrusted_authority: &Authority,
) -> Result<()> {
    let pid = cluster.members[ROTATED_INDEX].process()?.child.id();
    let reloads_before = reload_count(cluster)?;
    let rejections_before = rejected_handshakes(cluster);
    authority.renew(files)?;
    sleep(MAX_RELOAD_DELAY);
    restart_and_write(cluster, ETCD_INDEX)?;
    wait_until(cluster, "all streams with a new certificate", |cluster| {
        attached_streams(cluster) == STREAMS
    })?;
    if reloads_before + 1 != reload_count(cluster)?
        || rejections_before != rejected_handshakes(cluster)
    {
        bail!("the new certificate was not loaded exactly once, or was refused");
    }
    println!("the certificate of a running member was replaced: loaded once, none refused");

    untrusted_authority.renew(files)?;
    sleep(MAX_RELOAD_DELAY);
    restart_and_write(cluster, ETCD_INDEX)?;
    wait_until(
        cluster,
        "a certificate of another authority to be refused",
        |cluster| {
            rejected_handshakes(cluster) > rejections_before && attached_streams(cluster) < STREAMS
        },
    )?;
    println!(
        "with a certificate of another authority the Go member refuses it, and the cluster continues"
    );
    authority.renew(files)?;
    wait_until(cluster, "all streams with a valid certificate", |cluster| {
        attached_streams(cluster) == STREAMS
    })?;
    if pid != cluster.members[ROTATED_INDEX].process()?.child.id() {
        bail!("the member restarted");
    }
    println!("with a valid certificate it reconnects, in the same process");
    put(cluster, ROTATED_INDEX, "rotated", PUTS)?;
    check_members_consistent(cluster)
}

fn wait_until(
    cluster: &Cluster,
    description: &str,
    condition: impl Fn(&Cluster) -> bool,
) -> Result<()> {
    let check = || {
        ensure!(condition(cluster), "no {description}");
        Ok(())
    };
    eventually(RECONNECT_TIMEOUT, check)
}

fn attached_streams(cluster: &Cluster) -> f64 {
    cluster.members[ROTATED_INDEX]
        .metric("rafthttp_stream_attached")
        .unwrap_or_default()
}

/// Number of handshakes in which a peer rejected the rotated member's certificate.
fn rejected_handshakes(cluster: &Cluster) -> f64 {
    let series = "rafthttp_handshake_failures_total{cause=\"refused\"}";
    cluster.members[ROTATED_INDEX]
        .metric(series)
        .unwrap_or_default()
}

/// Number of TLS reloads in the rotated member's log.
fn reload_count(cluster: &Cluster) -> Result<usize> {
    let log = workspace::read(&cluster.members[ROTATED_INDEX].log_path)?;
    Ok(log.matches("reloaded changed TLS files").count())
}

/// Starts etcd on a copy of node-bin's WAL, and node-bin on a copy of etcd's. Keys and hashes must be equal.
pub fn exchange_wals(server: &Path, etcd: &GoEtcd) -> Result<()> {
    // The WAL records the cluster version, and no server starts in a cluster that is newer than itself.
    let version_flag = format!("--announced-server-version={}", etcd.version);
    check_starts_on_wal(
        (server, &[&version_flag]),
        (&etcd.etcd, &["--force-new-cluster"]),
    )?;
    println!("Go's server starts on our log");
    check_starts_on_wal((&etcd.etcd, &[]), (server, &[&version_flag]))?;
    println!("our member starts on Go's log");
    Ok(())
}

/// Writes to a member running `source_server` (a binary and its flags), stops it, and starts `target_server` on a copy
/// of only its WAL.
fn check_starts_on_wal(
    source_server: (&Path, &[&str]),
    target_server: (&Path, &[&str]),
) -> Result<()> {
    Cluster::new(&[source_server.0], source_server.1)?.run(|source| {
        put(source, 0, "disk", PUTS)?;
        let expected = revision_and_hash(source)?;
        // SIGTERM, not SIGKILL: etcd drops entries that the WAL does not mark as committed, and it writes the commit
        // index late.
        source.members[0].terminate()?;
        let target = Cluster::new(&[target_server.0], target_server.1)?;
        let [from, to] =
            [&*source, &target].map(|cluster| cluster.members[0].data_dir.join("member"));
        workspace::create_dir(&to)?;
        workspace::run(workspace::command("cp -R").arg(from.join("wal")).arg(to))?;
        let actual = target.run(|target| revision_and_hash(target))?;
        ensure!(
            actual == expected,
            "the copy has {actual:?}, the original {expected:?}"
        );
        Ok(())
    })
}

/// Revision and hash of the only member.
fn revision_and_hash(cluster: &Cluster) -> Result<(i64, HashKv)> {
    let client = Client::lazy(&cluster.members[0].client_url)?;
    Ok((
        wait_for_same_revision(std::slice::from_ref(&client))?,
        block_on(client.hash_kv(0))?,
    ))
}
