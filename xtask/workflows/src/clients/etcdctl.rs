//! Runs every `etcdctl` command against a node-bin cluster and an etcd cluster.
//!
//! Both clusters receive the same commands concurrently. The output must match the scenario's expected output or, if
//! the scenario has none, be the same for both clusters. Ids, addresses and terms are ignored.

mod keys;
mod maintenance;
mod members;
mod sessions;
mod users;

use std::{path::Path, thread};

use anyhow::{Context, Result, bail};

use super::{FLAGS, MEMBERS};
use crate::{
    cluster::Cluster,
    etcdctl::{Etcdctl, Exchange},
    go_etcd::GoEtcd,
};

/// Commands that are not run here: those that need no server, and one that `interop backup` runs.
const EXCLUDED_COMMANDS: &[&str] = &[
    "completion",
    "migrate",
    "snapshot restore",
    "snapshot status",
    "undelete",
    "version",
];

/// The server that etcdctl talks to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ServerKind {
    NodeBin,
    Etcd,
}

/// Runs all commands of `client` against three node-bin members and three members of `server`.
pub fn compare_clusters(client: &GoEtcd, node_bin: &Path, server: &GoEtcd) -> Result<()> {
    let (node_bin_result, etcd_result) = thread::scope(|scope| {
        let node_bin_thread =
            scope.spawn(|| run_on_new_cluster(&client.etcdctl, node_bin, ServerKind::NodeBin));
        let etcd_result = run_on_new_cluster(&client.etcdctl, &server.etcd, ServerKind::Etcd);
        (node_bin_thread.join(), etcd_result)
    });
    let node_bin_exchanges = node_bin_result
        .ok()
        .context("the commands to our cluster panicked")??;
    let etcd_exchanges = etcd_result.context("on Go's own cluster")?;
    for (node_bin_exchange, etcd_exchange) in node_bin_exchanges.iter().zip(&etcd_exchanges) {
        if node_bin_exchange != etcd_exchange {
            bail!("ours and Go's differ:\n{node_bin_exchange:#?}\n{etcd_exchange:#?}");
        }
    }
    if node_bin_exchanges.len() != etcd_exchanges.len() {
        bail!(
            "{} commands to ours, {} to Go's",
            node_bin_exchanges.len(),
            etcd_exchanges.len()
        );
    }
    println!(
        "etcdctl {}: {} commands print the same of ours and of Go {}",
        client.version,
        node_bin_exchanges.len(),
        server.version
    );
    Ok(())
}

fn run_on_new_cluster(
    etcdctl_path: &Path,
    server: &Path,
    kind: ServerKind,
) -> Result<Vec<Exchange>> {
    Cluster::new(&[server; MEMBERS], FLAGS)?.run(|cluster| {
        let mut ctl = Etcdctl::new(etcdctl_path, cluster.endpoints());
        run_scenario(&mut ctl, cluster, kind)?;
        Ok(ctl.exchanges)
    })
}

fn run_scenario(ctl: &mut Etcdctl, cluster: &mut Cluster, kind: ServerKind) -> Result<()> {
    keys::check_keys(ctl)?;
    keys::check_watches(ctl)?;
    members::check_endpoints(ctl)?;
    // The hashes match etcd's only until a key has had a lease, because lease ids are random.
    ctl.run("endpoint hashkv")?;
    sessions::check_leases(ctl)?;
    sessions::check_lock(ctl)?;
    sessions::check_election(ctl)?;
    keys::check_mirror(ctl)?;
    members::check_alarms(ctl)?;
    members::check_leadership_transfer(ctl, cluster)?;
    maintenance::check_snapshot_and_defrag(ctl, cluster)?;
    maintenance::check_downgrade(ctl)?;
    users::check_users_and_roles(ctl)?;
    ctl.endpoints = cluster.endpoints();
    // The other members may not have applied `auth disable` yet.
    members::check_endpoints(ctl)?;
    members::check_membership_changes(ctl, cluster)?;
    if kind == ServerKind::Etcd {
        return Ok(());
    }
    maintenance::run_perf_checks(ctl)?;
    let mut untested_commands = ctl.untested_commands()?;
    untested_commands.retain(|command| {
        !EXCLUDED_COMMANDS
            .iter()
            .any(|excluded| command.starts_with(excluded))
    });
    if !untested_commands.is_empty() {
        bail!("these commands were not tried: {untested_commands:?}");
    }
    Ok(())
}
