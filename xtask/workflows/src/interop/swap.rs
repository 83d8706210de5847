//! All members of a cluster are replaced one by one, to ours and back, under load and with auth on.

use std::{path::Path, thread::sleep, time::Duration};

use anyhow::Result;

use super::directory::{log_in, replace, set_up_users, share_token_key, snapshot_flags};
use crate::{
    client::{block_on, with_token},
    cluster::Cluster,
    crash::Activity,
    go_etcd::GoEtcd,
};

/// Number of concurrent clients.
const WORKERS: usize = 16;
/// Pause of a client between two operations.
const PAUSE: Duration = Duration::from_millis(20);
/// Time between two replacements.
pub(super) const BETWEEN: Duration = Duration::from_secs(3);
pub(super) const MEMBERS: usize = 3;

pub(super) fn replace_members(server: &Path, go: &GoEtcd) -> Result<()> {
    let mut cluster = Cluster::new(&[go.etcd.as_path(); MEMBERS], &snapshot_flags(go))?;
    share_token_key(&mut cluster)?;
    cluster.run(|cluster| under_load(cluster, |cluster| replace_all(cluster, server, go)))
}

/// Turns auth on and changes the cluster while clients write, watch, lock and renew leases as root. At the end all
/// members must have what the clients were told.
pub(super) fn under_load(
    cluster: &mut Cluster,
    change: impl FnOnce(&mut Cluster) -> Result<()>,
) -> Result<()> {
    let plain = cluster.endpoints();
    block_on(set_up_users(&plain[0]))?;
    let root = log_in(&plain[0], "root")?;
    let endpoints: Vec<String> = plain.iter().map(|url| with_token(url, &root)).collect();
    let clients = block_on(Activity::start(cluster, &endpoints, (WORKERS, PAUSE), 1))?;
    let changed = change(cluster);
    sleep(BETWEEN);
    let ended = block_on(clients.finish())?;
    changed?;
    ended.compare(&endpoints, &[]).map(drop)
}

/// Replaces all members by ours, then by Go's again. Every second one is killed instead of stopped.
fn replace_all(cluster: &mut Cluster, server: &Path, go: &GoEtcd) -> Result<()> {
    for (program, whose) in [(server, "ours"), (&go.etcd, "Go's")] {
        for at in 0..MEMBERS {
            sleep(BETWEEN);
            let member = &mut cluster.members[at];
            // With an odd number of members, each is killed once and stopped once.
            if (at % 2 == 0) == (program == server) {
                member.terminate()?;
            } else {
                member.kill();
            }
            replace(member, program, go);
            cluster.start(at)?;
            cluster.wait_healthy()?;
        }
        println!("all members are {whose}");
    }
    Ok(())
}
