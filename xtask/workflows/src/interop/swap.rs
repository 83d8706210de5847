//! Replaces all members of a cluster one by one, from etcd to node-bin and back, under load and with auth enabled.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::Result;

use super::directory::{log_in, replace_binary, set_up_users, share_token_key, snapshot_flags};
use crate::{
    client::{block_on, with_token},
    cluster::Cluster,
    crash::Activity,
    go_etcd::GoEtcd,
};

/// Number of concurrent clients.
const WORKERS: usize = 16;
/// Delay between a client's operations.
const CLIENT_DELAY: Duration = Duration::from_millis(20);
/// Time between two replacements.
pub(super) const REPLACEMENT_INTERVAL: Duration = Duration::from_secs(3);
pub(super) const MEMBERS: usize = 3;

/// Starts with members that run `original`, which is etcd's server or an earlier release of node-bin.
pub(super) fn replace_members(original: &Path, server: &Path, etcd: &GoEtcd) -> Result<()> {
    let mut cluster = Cluster::new(&[original; MEMBERS], &snapshot_flags(etcd))?;
    share_token_key(&mut cluster)?;
    cluster.run(|cluster| {
        run_under_load(cluster, |cluster| {
            replace_all(cluster, original, server, etcd)
        })
    })
}

/// Enables auth and changes the cluster while clients write, watch, lock and renew leases as root. At the end, the data
/// on all members must match the responses that the clients received.
pub(super) fn run_under_load(
    cluster: &mut Cluster,
    change: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let urls = cluster.endpoints();
    block_on(set_up_users(&urls[0]))?;
    let root_token = log_in(&urls[0], "root")?;
    let endpoints: Vec<String> = urls
        .iter()
        .map(|url| with_token(url, &root_token))
        .collect();
    let activity = block_on(Activity::start(
        cluster,
        &endpoints,
        WORKERS,
        CLIENT_DELAY,
        1,
    ))?;
    let change_result = change(cluster);
    sleep(REPLACEMENT_INTERVAL);
    let outcome = block_on(activity.finish())?;
    change_result?;
    outcome.verify(&endpoints, &[]).map(drop)
}

/// Replaces all members with node-bin, then with the original server again. Every other member is killed instead of stopped
/// gracefully.
fn replace_all(cluster: &mut Cluster, original: &Path, server: &Path, etcd: &GoEtcd) -> Result<()> {
    for binary in [server, original] {
        for index in 0..MEMBERS {
            sleep(REPLACEMENT_INTERVAL);
            let member = &mut cluster.members[index];
            // With an odd number of members, each is killed once and stopped once.
            if (index % 2 == 0) == (binary == server) {
                member.terminate()?;
            } else {
                member.kill();
            }
            replace_binary(member, binary, etcd);
            cluster.start(index)?;
            cluster.wait_healthy()?;
        }
        println!("all members run {}", binary.display());
    }
    Ok(())
}
