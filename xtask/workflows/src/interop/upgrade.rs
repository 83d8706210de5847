//! Upgrades clusters running old etcd releases to node-bin, one member at a time.
//!
//! Two members were added as learners and promoted, as kubeadm does. Auth is enabled, there are leases, and an alarm is
//! active when the last member is replaced. At the end all members have equal data, and each one leads in turn, which
//! only voters can do. A directory that contains v2 API keys is rejected.

use std::{path::Path, thread::sleep};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::{AuthDisableRequest, Member, alarm_request::AlarmAction};

use super::{
    directory::{self, Contents, authenticated_client, nospace_alarm_request, replace_binary},
    swap::{MEMBERS, REPLACEMENT_INTERVAL, run_under_load},
};
use crate::{
    client::{block_on, clients},
    cluster::Cluster,
    go_etcd::{DEBIAN, GoEtcd},
    http_client,
    steps::{check_equal_hashes, move_leader, put_many, rejoin, wait_for_same_revision},
};

/// The member that is replaced last, while an alarm is active.
const LAST_INDEX: usize = MEMBERS - 1;
/// Number of puts through each new leader.
const PUTS: usize = 50;
/// ID of the lease granted in the last step. The workload's clients use lower IDs.
const LEASE_ID: i64 = 1_000_000;

pub(super) fn upgrade(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let mut cluster = Cluster::new(&[etcd.etcd.as_path(); MEMBERS], &["--snapshot-count=1000"])?;
    directory::share_token_key(&mut cluster)?;
    cluster.run(|cluster| rolling_upgrade(cluster, server, etcd))?;
    check_v2_keys_are_rejected(server, etcd).context("keys of the v2 API")?;
    println!("a directory with keys of the v2 API is refused");
    Ok(())
}

fn rolling_upgrade(cluster: &mut Cluster, server: &Path, etcd: &GoEtcd) -> Result<()> {
    for index in 1..MEMBERS {
        cluster.members[index].terminate()?;
        rejoin(cluster, index, true)?;
        cluster.wait_healthy()?;
    }
    println!("two members were learners and are promoted");

    run_under_load(cluster, |cluster| {
        // The second pass restarts the node-bin members while the last etcd member is still running.
        for index in [0, 1, 0, 1] {
            sleep(REPLACEMENT_INTERVAL);
            if index == 0 {
                cluster.members[index].terminate()?;
            } else {
                cluster.members[index].kill();
            }
            upgrade_member(cluster, index, server, etcd)?;
            cluster.wait_healthy()?;
            println!("member {index} runs our server, under load");
        }
        Ok(())
    })?;

    // The alarm blocks writes, so this comes after the load.
    let urls = cluster.endpoints();
    let expected = block_on(directory::run_workload(&urls[LAST_INDEX], LEASE_ID))?;
    cluster.members[LAST_INDEX].terminate()?;
    upgrade_member(cluster, LAST_INDEX, server, etcd)?;
    for (index, url) in urls.iter().enumerate() {
        let actual = block_on(directory::read_contents(url))?;
        check_contents(&actual, &expected).with_context(|| format!("member {index}"))?;
    }
    println!("users, a lease, an alarm and the members are the same at all members");

    let root = authenticated_client(&urls[0], "root")?;
    block_on(root.call(nospace_alarm_request(AlarmAction::Deactivate)))?;
    block_on(root.call(AuthDisableRequest {}))?;
    for (index, url) in urls.iter().enumerate() {
        move_leader(cluster, index)?;
        put_many(url, &format!("led-by-{index}"), PUTS)?;
    }
    println!("each member has led");
    let clients = clients(&urls)?;
    check_equal_hashes(&clients, wait_for_same_revision(&clients)?)
}

/// Starts node-bin on the directory of a stopped member. It announces its own version, except to 3.4 members, whose log
/// cannot contain entries of later versions.
fn upgrade_member(cluster: &mut Cluster, index: usize, server: &Path, etcd: &GoEtcd) -> Result<()> {
    if etcd.release == DEBIAN {
        replace_binary(&mut cluster.members[index], server, etcd);
    } else {
        cluster.members[index].binary = server.into();
    }
    cluster.start(index)
}

/// Compares a member's data with what the last etcd member had. Other clients' leases expire in the meantime.
fn check_contents(actual: &Contents, expected: &Contents) -> Result<()> {
    let has_lease = |contents: &Contents| contents.leases.contains(&LEASE_ID);
    let is_serving_voter = |member: &&Member| !member.is_learner && !member.client_urls.is_empty();
    let voters = actual.members.iter().filter(is_serving_voter).count();
    let is_equal =
        (&actual.members, &actual.users, actual.alarms) == (&expected.members, &expected.users, 1);
    if is_equal
        && has_lease(actual)
        && has_lease(expected)
        && expected.alarms == 1
        && voters == MEMBERS
    {
        return Ok(());
    }
    bail!("found {actual:?}, expected {expected:?}")
}

/// Writes a key with the v2 API, and checks that node-bin does not start on the directory.
fn check_v2_keys_are_rejected(server: &Path, etcd: &GoEtcd) -> Result<()> {
    const REASON: &str = "detected disallowed v2 WAL";
    Cluster::new(&[&etcd.etcd], &["--enable-v2"])?.run(|cluster| {
        let url = format!("{}/v2/keys/queue?value=1", cluster.members[0].client_url);
        let response = http_client::post(&url, "")?;
        if !response.contains("\"action\":\"create\"") {
            bail!("the key was not written: {response}");
        }
        cluster.members[0].terminate()?;
        cluster.members[0].extra_flags.clear();
        upgrade_member(cluster, 0, server, etcd)?;
        match cluster.wait_healthy() {
            Err(error) if format!("{error:#}").contains(REASON) => Ok(()),
            Err(error) => Err(error),
            Ok(()) => bail!("our server has started"),
        }
    })
}
