//! One server receives a snapshot and stops before its database is installed; the other server finishes on the same
//! directory.

use std::{fs, path::Path, thread::sleep, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::{
    directory::{replace, snapshot_flags},
    members::FILLING_PUTS,
};
use crate::{
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{move_leader, put_many, same_everywhere},
};

const MEMBERS: usize = 3;
/// Position of the member that receives the snapshot.
const RECEIVER: usize = 2;
/// Longest time until the receiver has the snapshot and ends.
const RECEIVED_DEADLINE: Duration = Duration::from_secs(60);
/// Time after which the leader gives up a connection that takes no data, and then some.
const SLEEP: Duration = Duration::from_secs(8);

/// Interrupts the installation with each server, and finishes it with the other.
pub(super) fn interrupted(server: &Path, go: &GoEtcd) -> Result<()> {
    for (first, second, whose) in [(&*go.etcd, server, "Go's"), (server, &*go.etcd, "ours")] {
        println!("an installation that {whose} began");
        let mut cluster = Cluster::new(&[first; MEMBERS], &snapshot_flags(go))?;
        for member in &mut cluster.members {
            replace(member, first, go);
        }
        cluster.run(|cluster| finished_by(second, cluster, go))?;
    }
    Ok(())
}

fn finished_by(second: &Path, cluster: &mut Cluster, go: &GoEtcd) -> Result<()> {
    move_leader(cluster, 0)?;
    let url = cluster.members[0].client_url.clone();
    put_many(&url, "before", 10)?;

    // The receiver sleeps until the others have deleted the entries that it lacks. The keys are long, because its
    // sockets buffer some megabytes meanwhile.
    let receiver = &mut cluster.members[RECEIVER];
    receiver.process()?.signal("STOP")?;
    put_many(&url, &"missed".repeat(400), FILLING_PUTS)?;
    sleep(SLEEP);
    // Nothing can be renamed to the name of a folder that is not empty.
    let database = receiver.data_dir.join("member/snap/db");
    let old = database.with_extension("old");
    let blocked = fs::rename(&database, &old).and_then(|()| fs::create_dir_all(database.join("x")));
    blocked.with_context(|| format!("cannot replace {}", database.display()))?;
    receiver.process()?.signal("CONT")?;
    let installs = eventually(RECEIVED_DEADLINE, || match receiver.is_running() {
        true => bail!("no snapshot is installed"),
        false => Ok(()),
    });
    installs
        .and_then(|()| has_received(&receiver.data_dir))
        .map_err(|error| anyhow!("{error:#}\n{}", receiver.log_tail()))?;
    let restored = fs::remove_dir_all(&database).and_then(|()| fs::rename(&old, &database));
    restored.with_context(|| format!("cannot restore {}", database.display()))?;

    replace(receiver, second, go);
    cluster.start(RECEIVER)?;
    cluster.wait_healthy()?;
    put_many(&url, "afterwards", 10)?;
    same_everywhere(cluster)
}

/// Checks that a received database waits in the snapshot directory.
fn has_received(data_dir: &Path) -> Result<()> {
    let entries = fs::read_dir(data_dir.join("member/snap"))
        .into_iter()
        .flatten()
        .flatten();
    let mut names = entries.map(|entry| entry.file_name());
    ensure!(
        names.any(|name| name.to_string_lossy().ends_with(".snap.db")),
        "the receiver ended without a snapshot"
    );
    Ok(())
}
