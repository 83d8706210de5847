//! Mixed clusters, with and without TLS, and logs exchanged between servers.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::{Result, bail, ensure};

use super::{FLAGS, GO, mixed_cluster};
use crate::{
    certificates::{Authority, Certificates},
    client::{Client, HashKv, block_on},
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{move_leader, put_many, rejoin, same_everywhere, settled},
    workspace,
};

/// Number of puts at each member.
pub const PUTS: usize = 1000;
/// Number of puts after which a member without data needs a snapshot. A leader keeps 5000 entries of its log.
pub const FILLING_PUTS: usize = 7000;
/// The member whose certificate changes.
const ROTATED: usize = 0;
/// The leader meanwhile. The cluster must work while the other member is refused.
const STEADY: usize = 1;
/// Number of outgoing streams to two members.
const STREAMS: f64 = 4.0;
/// Longest time until a member notices changed files. It checks them at most once a second.
const UNSEEN_MAX: Duration = Duration::from_secs(1);
/// Longest time for the members to reconnect.
const RECONNECT_DEADLINE: Duration = Duration::from_secs(30);

/// Puts at each member, leadership to Go and back, snapshots both ways, catching up from the WAL, equal hashes.
pub fn mixed(server: &Path, go: &GoEtcd) -> Result<()> {
    let mut cluster = mixed_cluster(server, go, FLAGS)?;
    if go.version == "3.5.4" {
        // Without this flag the cluster version would rise to 3.6 while the Go member is removed. A member of 3.5 could
        // then not join again.
        for member in &mut cluster.members[..GO] {
            member.extra.push("--announced-server-version=3.5.4".into());
        }
    }
    cluster.run(|cluster| {
        leaders(cluster)?;
        snapshots(cluster)?;
        caught_up_from_wal(cluster)
    })
}

/// The same over TLS with client certificates. It also replaces the files of a running member, by a certificate that the
/// others accept and by one that they refuse.
pub fn secured(server: &Path, go: &GoEtcd) -> Result<()> {
    let dir = crate::tempdir()?;
    let authority = |name| {
        let path = dir.path().join(name);
        workspace::create_dir(&path)?;
        Authority::new(&path)
    };
    let stranger = authority("stranger")?;
    let authority = authority("ours")?;
    let mut cluster = mixed_cluster(server, go, FLAGS)?;
    let mut files = Vec::new();
    for member in &mut cluster.members {
        let own = authority.issue(&member.name)?;
        own.give_to(member);
        files.push(own);
    }
    cluster.run(|cluster| {
        leaders(cluster)?;
        move_leader(cluster, STEADY)?;
        restarted(cluster, ROTATED)?;
        println!("a member of ours was restarted");
        rotated(cluster, &files[ROTATED], &authority, &stranger)?;
        snapshots(cluster)
    })
}

fn put(cluster: &Cluster, via: usize, prefix: &str, count: usize) -> Result<()> {
    put_many(&cluster.members[via].client_url, prefix, count)
}

/// Puts at each member and with each kind of leader.
pub fn leaders(cluster: &mut Cluster) -> Result<()> {
    for at in 0..cluster.members.len() {
        put(cluster, at, &format!("via{at}"), PUTS)?;
    }
    println!("{PUTS} puts at each member");
    same_everywhere(cluster)?;
    move_leader(cluster, GO)?;
    put(cluster, 0, "led-by-go", PUTS)?;
    move_leader(cluster, 0)?;
    println!("leadership moved to Go and back");
    Ok(())
}

/// A member without data receives a snapshot from a leader of the other kind, both ways.
pub fn snapshots(cluster: &mut Cluster) -> Result<()> {
    for (leader, member, what) in [
        (1, GO, "a Go member without data received our snapshot"),
        (
            GO,
            0,
            "a member of ours without data received Go's snapshot",
        ),
    ] {
        move_leader(cluster, leader)?;
        put(cluster, leader, &format!("filling{leader}"), FILLING_PUTS)?;
        caught_up_by_snapshot(cluster, member, leader)?;
        println!("{what}");
    }
    put(cluster, 0, "afterwards", PUTS)?;
    same_everywhere(cluster)
}

/// An etcd member that has missed more entries than the leader keeps in memory gets them from the leader's WAL.
fn caught_up_from_wal(cluster: &mut Cluster) -> Result<()> {
    move_leader(cluster, 0)?;
    cluster.members[GO].kill();
    put(cluster, 0, "missed", FILLING_PUTS)?;
    let entries_read =
        |cluster: &Cluster| cluster.members[0].metric("raft_node_wal_entries_read_total");
    let before = entries_read(cluster);
    cluster.start(GO)?;
    cluster.wait_healthy()?;
    ensure!(
        entries_read(cluster) > before,
        "the leader sent no entries from its WAL"
    );
    println!("an etcd member caught up from the leader's WAL");
    same_everywhere(cluster)
}

/// Deletes the data of `member`, adds it again, and checks that `leader` sent it a snapshot.
pub fn caught_up_by_snapshot(cluster: &mut Cluster, member: usize, leader: usize) -> Result<()> {
    let sent = |cluster: &Cluster| {
        let sent = cluster.members[leader].metric("etcd_network_snapshot_send_success");
        sent.unwrap_or_default()
    };
    let before = sent(cluster);
    cluster.members[member].kill();
    rejoin(cluster, member, false)?;
    // Without writes this could wait for ever. Go counts applied entries but not those in a snapshot. After a snapshot
    // of more than 5000 entries it refuses its own requests ("too many requests"), even the one that publishes the
    // member, until the next entry arrives.
    let client = Client::lazy(&cluster.members[leader].client_url)?;
    let writes = tokio::spawn(async move {
        loop {
            if let Err(error) = client.put("while-joining", "").await {
                return error;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    let healthy = cluster.wait_healthy();
    writes.abort();
    if let Ok(error) = block_on(writes) {
        bail!("a write while {member} joins failed: {error:#}");
    }
    healthy?;
    same_everywhere(cluster)?;
    ensure!(
        sent(cluster) > before,
        "member {leader} sent no snapshot to {member}"
    );
    Ok(())
}

/// Stops a member, starts it again, and puts keys at it.
fn restarted(cluster: &mut Cluster, at: usize) -> Result<()> {
    cluster.members[at].terminate()?;
    cluster.start(at)?;
    cluster.wait_healthy()?;
    put(cluster, at, &format!("restarted{at}"), PUTS)?;
    same_everywhere(cluster)
}

/// Replaces the certificate of a running member by a valid one, by one that the others refuse, and by a valid one
/// again. Open connections keep the old certificate, so the Go member is restarted each time to force new handshakes.
fn rotated(
    cluster: &mut Cluster,
    files: &Certificates,
    authority: &Authority,
    stranger: &Authority,
) -> Result<()> {
    let pid = cluster.members[ROTATED].process()?.child.id();
    let reloads_before = reloads(cluster)?;
    let refusals_before = refusals(cluster);
    authority.renew(files)?;
    sleep(UNSEEN_MAX);
    restarted(cluster, GO)?;
    until(cluster, "all streams with a new certificate", |cluster| {
        streams(cluster) == STREAMS
    })?;
    if reloads_before + 1 != reloads(cluster)? || refusals_before != refusals(cluster) {
        bail!("the new certificate was not loaded exactly once, or was refused");
    }
    println!("the certificate of a running member was replaced: loaded once, none refused");

    stranger.renew(files)?;
    sleep(UNSEEN_MAX);
    restarted(cluster, GO)?;
    until(
        cluster,
        "a certificate of another authority to be refused",
        |cluster| refusals(cluster) > refusals_before && streams(cluster) < STREAMS,
    )?;
    println!(
        "with a certificate of another authority the Go member refuses it, and the cluster continues"
    );
    authority.renew(files)?;
    until(cluster, "all streams with a valid certificate", |cluster| {
        streams(cluster) == STREAMS
    })?;
    if pid != cluster.members[ROTATED].process()?.child.id() {
        bail!("the member restarted");
    }
    println!("with a valid certificate it reconnects, in the same process");
    put(cluster, ROTATED, "rotated", PUTS)?;
    same_everywhere(cluster)
}

fn until(cluster: &Cluster, what: &str, holds: impl Fn(&Cluster) -> bool) -> Result<()> {
    let check = || {
        ensure!(holds(cluster), "no {what}");
        Ok(())
    };
    eventually(RECONNECT_DEADLINE, check)
}

fn streams(cluster: &Cluster) -> f64 {
    cluster.members[ROTATED]
        .metric("rafthttp_stream_attached")
        .unwrap_or_default()
}

/// Number of handshakes in which another member refused its certificate.
fn refusals(cluster: &Cluster) -> f64 {
    let refused = "rafthttp_handshake_failures_total{cause=\"refused\"}";
    cluster.members[ROTATED].metric(refused).unwrap_or_default()
}

/// Number of reloads, from its log.
fn reloads(cluster: &Cluster) -> Result<usize> {
    let log = workspace::read(&cluster.members[ROTATED].log)?;
    Ok(log.matches("reloaded changed TLS files").count())
}

/// Starts Go's server on a copy of our log, and ours on a copy of Go's. Keys and hashes must be equal.
pub fn exchanged_logs(server: &Path, go: &GoEtcd) -> Result<()> {
    // The log has the cluster version. No server starts in a cluster that is newer than itself.
    let announced = format!("--announced-server-version={}", go.version);
    starts_on_log(
        (server, &[&announced]),
        (&go.etcd, &["--force-new-cluster"]),
    )?;
    println!("Go's server starts on our log");
    starts_on_log((&go.etcd, &[]), (server, &[&announced]))?;
    println!("our member starts on Go's log");
    Ok(())
}

/// Fills a member of `from` (a program and its flags), stops it, and starts `onto` on a copy of its log alone.
fn starts_on_log(from: (&Path, &[&str]), onto: (&Path, &[&str])) -> Result<()> {
    Cluster::new(&[from.0], from.1)?.run(|source| {
        put(source, 0, "disk", PUTS)?;
        let expected = state(source)?;
        // SIGTERM, not SIGKILL: Go drops entries that the log does not mark as committed, and it writes the commit
        // index late.
        source.members[0].terminate()?;
        let target = Cluster::new(&[onto.0], onto.1)?;
        let [from, to] =
            [&*source, &target].map(|cluster| cluster.members[0].data_dir.join("member"));
        workspace::create_dir(&to)?;
        workspace::run(workspace::command("cp -R").arg(from.join("wal")).arg(to))?;
        let found = target.run(|target| state(target))?;
        ensure!(
            found == expected,
            "the copy has {found:?}, the original {expected:?}"
        );
        Ok(())
    })
}

/// Revision and hash of the only member.
fn state(cluster: &Cluster) -> Result<(i64, HashKv)> {
    let client = Client::lazy(&cluster.members[0].client_url)?;
    Ok((
        settled(std::slice::from_ref(&client))?,
        block_on(client.hash_kv(0))?,
    ))
}
