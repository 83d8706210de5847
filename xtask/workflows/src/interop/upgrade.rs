//! Clusters that old releases of Go's etcd have run, replaced by ours one member at a time.
//!
//! Two members were added as learners and promoted, as kubeadm does. Auth is on, there are leases, and an alarm is
//! active when the last member is replaced. At the end all members have equal data, and each one leads in turn, which
//! only voters can. A directory with keys of the v2 API is refused.

use std::{path::Path, thread::sleep};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::{AuthDisableRequest, Member, alarm_request::AlarmAction};

use super::{
    directory::{self, Contents, alarm, logged_in, replace},
    swap::{BETWEEN, MEMBERS, under_load},
};
use crate::{
    client::{block_on, clients},
    cluster::Cluster,
    go_etcd::{DEBIAN, GoEtcd},
    http_client,
    steps::{equal_hashes, move_leader, put_many, rejoin, settled},
};

/// The member that is replaced last, while an alarm is active.
const LAST: usize = MEMBERS - 1;
/// Number of puts through each new leader.
const PUTS: usize = 50;
/// The lease of the last step is this one; clients use those below.
const LEASE: i64 = 1_000_000;

pub(super) fn upgrade(server: &Path, go: &GoEtcd) -> Result<()> {
    let mut cluster = Cluster::new(&[go.etcd.as_path(); MEMBERS], &["--snapshot-count=1000"])?;
    directory::share_token_key(&mut cluster)?;
    cluster.run(|cluster| one_by_one(cluster, server, go))?;
    refused_with_v2_keys(server, go).context("keys of the v2 API")?;
    println!("a directory with keys of the v2 API is refused");
    Ok(())
}

fn one_by_one(cluster: &mut Cluster, server: &Path, go: &GoEtcd) -> Result<()> {
    for at in 1..MEMBERS {
        cluster.members[at].terminate()?;
        rejoin(cluster, at, true)?;
        cluster.wait_healthy()?;
    }
    println!("two members were learners and are promoted");

    under_load(cluster, |cluster| {
        // Then ours restart beside the last member of Go.
        for at in [0, 1, 0, 1] {
            sleep(BETWEEN);
            if at == 0 {
                cluster.members[at].terminate()?;
            } else {
                cluster.members[at].kill();
            }
            upgrade_member(cluster, at, server, go)?;
            cluster.wait_healthy()?;
            println!("member {at} runs our server, under load");
        }
        Ok(())
    })?;

    // The alarm refuses writes, so this comes after the load.
    let urls = cluster.endpoints();
    let left = block_on(directory::work(&urls[LAST], LEASE))?;
    cluster.members[LAST].terminate()?;
    upgrade_member(cluster, LAST, server, go)?;
    for (at, url) in urls.iter().enumerate() {
        let found = block_on(directory::contents(url))?;
        check(&found, &left).with_context(|| format!("member {at}"))?;
    }
    println!("users, a lease, an alarm and the members are the same at all members");

    let root = logged_in(&urls[0], "root")?;
    block_on(root.call(alarm(AlarmAction::Deactivate)))?;
    block_on(root.call(AuthDisableRequest {}))?;
    for (at, url) in urls.iter().enumerate() {
        move_leader(cluster, at)?;
        put_many(url, &format!("led-by-{at}"), PUTS)?;
    }
    println!("each member has led");
    let clients = clients(&urls)?;
    equal_hashes(&clients, settled(&clients)?)
}

/// Starts our server on the directory of a stopped member. It announces its own version, except to members of 3.4, whose
/// log cannot contain entries of later versions.
fn upgrade_member(cluster: &mut Cluster, at: usize, server: &Path, go: &GoEtcd) -> Result<()> {
    if go.release == DEBIAN {
        replace(&mut cluster.members[at], server, go);
    } else {
        cluster.members[at].program = server.into();
    }
    cluster.start(at)
}

/// Compares the data of a member with what the last member of Go had. Leases of other clients expire meanwhile.
fn check(found: &Contents, left: &Contents) -> Result<()> {
    let has_lease = |contents: &Contents| contents.leases.contains(&LEASE);
    let serves = |member: &&Member| !member.is_learner && !member.client_urls.is_empty();
    let voters = found.members.iter().filter(serves).count();
    let same = (&found.members, &found.users, found.alarms) == (&left.members, &left.users, 1);
    if same && has_lease(found) && has_lease(left) && left.alarms == 1 && voters == MEMBERS {
        return Ok(());
    }
    bail!("found {found:?}, expected {left:?}")
}

/// Writes a key with the v2 API, and starts our server on the directory.
fn refused_with_v2_keys(server: &Path, go: &GoEtcd) -> Result<()> {
    const REASON: &str = "detected disallowed v2 WAL";
    Cluster::new(&[&go.etcd], &["--enable-v2"])?.run(|cluster| {
        let url = format!("{}/v2/keys/queue?value=1", cluster.members[0].client_url);
        let answer = http_client::post(&url, "")?;
        if !answer.contains("\"action\":\"create\"") {
            bail!("the key was not written: {answer}");
        }
        cluster.members[0].terminate()?;
        cluster.members[0].extra.clear();
        upgrade_member(cluster, 0, server, go)?;
        match cluster.wait_healthy() {
            Err(error) if format!("{error:#}").contains(REASON) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => bail!("our server has started"),
        }
    })
}
