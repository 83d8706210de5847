//! Mixed clusters that go back from 3.6 to 3.5 and forward again, led by ours and by Go's.

use std::{
    path::Path,
    thread::{self, ScopedJoinHandle},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use tokio::runtime::Handle;

use super::{GO, directory::replace, mixed_cluster};
use crate::{
    cluster::{Cluster, Member},
    etcdctl::Etcdctl,
    go_etcd::GoEtcd,
    http_client,
    process::eventually,
    steps::{move_leader, put_many, same_everywhere},
    workspace,
};

/// The release that members go back to.
const OLDER: &str = "3.5.35";
/// The leader checks every second whether all members have gone back.
const FLAGS: &[&str] = &["--experimental-downgrade-check-time=1s"];
/// Longest time until the leader and all members have noticed a change. They look every four seconds.
const DEADLINE: Duration = Duration::from_secs(20);
/// Number of puts between two changes.
const PUTS: usize = 50;

pub(super) fn downgrade(server: &Path, go: &GoEtcd) -> Result<()> {
    let Some(older) = workspace::or_skip(GoEtcd::obtain(OLDER))? else {
        return Ok(());
    };
    let runtime = Handle::current();
    let on_cluster = |scenario: &dyn Fn(&mut Cluster) -> Result<()>| {
        let _entered = runtime.enter();
        mixed_cluster(server, go, FLAGS)?.run(scenario)
    };
    let led_by =
        |leader| on_cluster(&|cluster| back_and_forward(cluster, server, (go, &older), leader));
    // They wait most of the time, so they run together.
    thread::scope(|scope| {
        let scenarios = [
            scope.spawn(|| led_by(0)),
            scope.spawn(|| led_by(GO)),
            scope.spawn(|| on_cluster(&|cluster| too_early(cluster, go, &older))),
        ];
        let mut ended = scenarios.into_iter().map(ScopedJoinHandle::join);
        ended.try_for_each(|ended| ended.ok().context("a scenario panicked")?)
    })
}

/// `leader` leads at each step of a downgrade. One member of ours announces the older version; Go's server continues on
/// the data of the other.
fn back_and_forward(
    cluster: &mut Cluster,
    server: &Path,
    (go, older): (&GoEtcd, &GoEtcd),
    leader: usize,
) -> Result<()> {
    wait_for_version(cluster, "3.6.0")?;
    move_leader(cluster, leader)?;
    enable(cluster, go, 1)?;
    wait_for_version(cluster, "3.5.0")?;
    for at in 0..cluster.members.len() {
        wait_for_line(&cluster.members[at], "The server is ready to downgrade")?;
    }
    // The leader goes first, because it must still lead after the last one.
    let mut order = [0, 1, GO];
    order.sort_by_key(|at| *at != leader);
    for at in order {
        let program = if at == 0 { server } else { &older.etcd };
        // Nothing may depend on a clean stop.
        cluster.members[at].kill();
        replace(&mut cluster.members[at], program, older);
        cluster.start(at)?;
        cluster.wait_healthy()?;
        move_leader(cluster, leader)?;
        put_many(
            &cluster.members[at].client_url,
            &format!("older/{at}"),
            PUTS,
        )?;
    }
    wait_until_over(cluster)?;
    if leader == 0 {
        wait_for_line(&cluster.members[leader], "the cluster has been downgraded")?;
    }

    for at in order {
        let program = if at == GO { &go.etcd } else { server };
        cluster.members[at].terminate()?;
        replace(&mut cluster.members[at], program, go);
        cluster.start(at)?;
        cluster.wait_healthy()?;
    }
    wait_for_version(cluster, "3.6.0")?;
    same_everywhere(cluster)?;
    println!("back to {OLDER} and forward again; member {leader} led");
    Ok(())
}

/// A member of Go is replaced while the cluster version is still 3.6, because another member is down.
fn too_early(cluster: &mut Cluster, go: &GoEtcd, older: &GoEtcd) -> Result<()> {
    wait_for_version(cluster, "3.6.0")?;
    cluster.members[1].terminate()?;
    enable(cluster, go, 0)?;
    cluster.members[GO].terminate()?;
    cluster.start(1)?;
    cluster.wait_healthy()?;
    // Only now, because a leader of 3.5 would lower the cluster version.
    replace(&mut cluster.members[GO], &older.etcd, older);
    cluster.start_all()?;
    let refusal = "Cannot downgrade from minimal-server-version to downgrade-target";
    let leader = cluster.leader()?;
    wait_for_line(&cluster.members[leader], refusal)?;
    wait_for_version(cluster, "3.6.0")?;
    etcdctl(cluster, go, 0).call("downgrade cancel", "")?;
    wait_until_over(cluster)?;
    cluster.members[GO].terminate()?;
    replace(&mut cluster.members[GO], &go.etcd, go);
    cluster.start_all()?;
    wait_for_version(cluster, "3.6.0")?;
    println!("a member of Go that went back too early stops the downgrade, which can be cancelled");
    Ok(())
}

fn etcdctl(cluster: &Cluster, go: &GoEtcd, at: usize) -> Etcdctl {
    Etcdctl::new(&go.etcdctl, vec![cluster.members[at].client_url.clone()])
}

/// Starts the downgrade at one member.
fn enable(cluster: &Cluster, go: &GoEtcd, at: usize) -> Result<()> {
    let mut etcdctl = etcdctl(cluster, go, at);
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
    all_answer(
        cluster,
        "/version",
        &format!("\"etcdcluster\":\"{version}\""),
    )
}

/// Waits until the leader has ended the downgrade.
fn wait_until_over(cluster: &Cluster) -> Result<()> {
    all_answer(cluster, "/downgrade/enabled", "false")
}

fn all_answer(cluster: &Cluster, path: &str, expected: &str) -> Result<()> {
    for member in &cluster.members {
        eventually(DEADLINE, || {
            let answer = http_client::get(&format!("{}{path}", member.peer_url))?;
            ensure!(
                answer.contains(expected),
                "{}: {answer}, not {expected}",
                member.name
            );
            Ok(())
        })?;
    }
    Ok(())
}

fn wait_for_line(member: &Member, line: &str) -> Result<()> {
    eventually(DEADLINE, || {
        let log = workspace::read(&member.log)?;
        ensure!(log.contains(line), "{} does not log {line:?}", member.name);
        Ok(())
    })
}
