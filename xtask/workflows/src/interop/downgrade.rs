//! Downgrades mixed clusters from 3.6 to 3.5 and upgrades them again, with a node-bin leader and with an etcd leader.

use std::{
    path::Path,
    thread::{self, ScopedJoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Handle;

use super::{ETCD_INDEX, directory::replace_binary, mixed_cluster};
use crate::{
    cluster::{Cluster, Member},
    etcdctl::Etcdctl,
    go_etcd::GoEtcd,
    http_client,
    process::eventually,
    steps::{check_members_consistent, move_leader, put_many},
    workspace,
};

/// The release to downgrade to.
const TARGET_RELEASE: &str = "3.5.35";
/// The leader checks every second whether all members have been downgraded.
const FLAGS: &[&str] = &["--experimental-downgrade-check-time=1s"];
/// Timeout for the leader and all members to notice a change. They check every four seconds.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of puts between two changes.
const PUTS: usize = 50;

pub(super) fn downgrade(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let Some(older_etcd) = workspace::or_skip(GoEtcd::obtain(TARGET_RELEASE))? else {
        return Ok(());
    };
    let runtime = Handle::current();
    let on_cluster = |scenario: &dyn Fn(&mut Cluster) -> Result<()>| {
        let _entered = runtime.enter();
        mixed_cluster(server, etcd, FLAGS)?.run(scenario)
    };
    let run_with_leader = |leader| {
        on_cluster(&|cluster| downgrade_and_upgrade(cluster, server, etcd, &older_etcd, leader))
    };
    // The scenarios mostly wait, so they run concurrently.
    thread::scope(|scope| {
        let scenarios = [
            scope.spawn(|| run_with_leader(0)),
            scope.spawn(|| run_with_leader(ETCD_INDEX)),
            scope.spawn(|| on_cluster(&|cluster| premature_downgrade(cluster, etcd, &older_etcd))),
        ];
        let mut results = scenarios.into_iter().map(ScopedJoinHandle::join);
        results.try_for_each(|result| result.ok().context("a scenario panicked")?)
    })
}

/// Downgrades and upgrades again, with `leader` leading at each step of the downgrade. One node-bin member announces
/// the older version, and etcd takes over the data directory of the other.
fn downgrade_and_upgrade(
    cluster: &mut Cluster,
    server: &Path,
    etcd: &GoEtcd,
    older_etcd: &GoEtcd,
    leader: usize,
) -> Result<()> {
    wait_for_version(cluster, "3.6.0")?;
    move_leader(cluster, leader)?;
    enable_downgrade(cluster, etcd, 1)?;
    wait_for_version(cluster, "3.5.0")?;
    for member in &cluster.members {
        wait_for_log_line(member, "The server is ready to downgrade")?;
    }
    // Downgrade the leader first, because it must still be the leader after the last member is downgraded.
    let mut order = [0, 1, ETCD_INDEX];
    order.sort_by_key(|index| *index != leader);
    for index in order {
        let binary = if index == 0 { server } else { &older_etcd.etcd };
        // Kill the member, because the downgrade must not depend on a clean shutdown.
        cluster.members[index].kill();
        replace_binary(&mut cluster.members[index], binary, older_etcd);
        cluster.start(index)?;
        cluster.wait_healthy()?;
        move_leader(cluster, leader)?;
        put_many(
            &cluster.members[index].client_url,
            &format!("older/{index}"),
            PUTS,
        )?;
    }
    wait_until_downgrade_disabled(cluster)?;
    if leader == 0 {
        wait_for_log_line(&cluster.members[leader], "the cluster has been downgraded")?;
    }

    for index in order {
        let binary = if index == ETCD_INDEX {
            &etcd.etcd
        } else {
            server
        };
        cluster.members[index].terminate()?;
        replace_binary(&mut cluster.members[index], binary, etcd);
        cluster.start(index)?;
        cluster.wait_healthy()?;
    }
    wait_for_version(cluster, "3.6.0")?;
    check_members_consistent(cluster)?;
    println!("back to {TARGET_RELEASE} and forward again; member {leader} led");
    Ok(())
}

/// Downgrades the etcd member too early: the cluster version is still 3.6, because another member is down.
fn premature_downgrade(cluster: &mut Cluster, etcd: &GoEtcd, older_etcd: &GoEtcd) -> Result<()> {
    wait_for_version(cluster, "3.6.0")?;
    cluster.members[1].terminate()?;
    enable_downgrade(cluster, etcd, 0)?;
    cluster.members[ETCD_INDEX].terminate()?;
    cluster.start(1)?;
    cluster.wait_healthy()?;
    // Start etcd 3.5 only now, because as the leader it would lower the cluster version.
    replace_binary(
        &mut cluster.members[ETCD_INDEX],
        &older_etcd.etcd,
        older_etcd,
    );
    cluster.start_all()?;
    let rejection = "Cannot downgrade from minimal-server-version to downgrade-target";
    let leader = cluster.leader()?;
    wait_for_log_line(&cluster.members[leader], rejection)?;
    wait_for_version(cluster, "3.6.0")?;
    etcdctl(cluster, etcd, 0).execute("downgrade cancel", "")?;
    wait_until_downgrade_disabled(cluster)?;
    cluster.members[ETCD_INDEX].terminate()?;
    replace_binary(&mut cluster.members[ETCD_INDEX], &etcd.etcd, etcd);
    cluster.start_all()?;
    wait_for_version(cluster, "3.6.0")?;
    println!("a member of Go that went back too early stops the downgrade, which can be cancelled");
    Ok(())
}

fn etcdctl(cluster: &Cluster, etcd: &GoEtcd, index: usize) -> Etcdctl {
    Etcdctl::new(
        &etcd.etcdctl,
        vec![cluster.members[index].client_url.clone()],
    )
}

/// Enables the downgrade through one member.
fn enable_downgrade(cluster: &Cluster, etcd: &GoEtcd, index: usize) -> Result<()> {
    let mut etcdctl = etcdctl(cluster, etcd, index);
    etcdctl.expect_all(&[
        (
            "downgrade validate 3.5",
            "Downgrade validate success, cluster version 3.6",
        ),
        (
            "downgrade enable 3.5",
            "Downgrade enable success, cluster version 3.6",
        ),
    ])
}

/// Waits until all running members are at this cluster version.
fn wait_for_version(cluster: &Cluster, version: &str) -> Result<()> {
    wait_for_all_responses(
        cluster,
        "/version",
        &format!("\"etcdcluster\":\"{version}\""),
    )
}

/// Waits until the leader has finished the downgrade.
fn wait_until_downgrade_disabled(cluster: &Cluster) -> Result<()> {
    wait_for_all_responses(cluster, "/downgrade/enabled", "false")
}

fn wait_for_all_responses(cluster: &Cluster, path: &str, expected: &str) -> Result<()> {
    for member in &cluster.members {
        eventually(CHANGE_TIMEOUT, || {
            let response = http_client::get(&format!("{}{path}", member.peer_url))?;
            ensure!(
                response.contains(expected),
                "{}: {response}, not {expected}",
                member.name
            );
            Ok(())
        })?;
    }
    Ok(())
}

fn wait_for_log_line(member: &Member, line: &str) -> Result<()> {
    eventually(CHANGE_TIMEOUT, || {
        let log = workspace::read(&member.log_path)?;
        ensure!(log.contains(line), "{} does not log {line:?}", member.name);
        Ok(())
    })
}
