//! One server receives a snapshot and exits before installing its database. The other server then completes the
//! installation on the same directory.

use std::{fs, path::Path, thread::sleep, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};

use super::{
    directory::{replace_binary, snapshot_flags},
    members::PUTS_TO_FORCE_SNAPSHOT,
};
use crate::{
    cluster::Cluster,
    go_etcd::GoEtcd,
    process::eventually,
    steps::{check_members_consistent, move_leader, put_many},
};

const MEMBERS: usize = 3;
/// Index of the member that receives the snapshot.
const RECEIVER: usize = 2;
/// Timeout for the receiver to get the snapshot and exit.
const RECEIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// Time after which the leader drops a connection that accepts no data, plus a margin.
const STALL_DURATION: Duration = Duration::from_secs(8);

/// Interrupts the installation with each server, and finishes it with the other.
pub(super) fn interrupted_install(server: &Path, etcd: &GoEtcd) -> Result<()> {
    for (first_binary, second_binary, server_name) in
        [(&*etcd.etcd, server, "Go's"), (server, &*etcd.etcd, "ours")]
    {
        println!("an installation that {server_name} began");
        let mut cluster = Cluster::new(&[first_binary; MEMBERS], &snapshot_flags(etcd))?;
        for member in &mut cluster.members {
            replace_binary(member, first_binary, etcd);
        }
        cluster.run(|cluster| interrupt_and_finish_install(second_binary, cluster, etcd))?;
    }
    Ok(())
}

fn interrupt_and_finish_install(
    second_binary: &Path,
    cluster: &mut Cluster,
    etcd: &GoEtcd,
) -> Result<()> {
    move_leader(cluster, 0)?;
    let url = cluster.members[0].client_url.clone();
    put_many(&url, "before", 10)?;

    // The receiver is suspended until the others have compacted the entries that it is missing. The keys are long
    // because its sockets buffer a few megabytes in the meantime.
    let receiver = &mut cluster.members[RECEIVER];
    receiver.process()?.signal("STOP")?;
    put_many(&url, &"missed".repeat(400), PUTS_TO_FORCE_SNAPSHOT)?;
    sleep(STALL_DURATION);
    // A rename fails if its target is a non-empty directory.
    let database = receiver.data_dir.join("member/snap/db");
    let backup_path = database.with_extension("old");
    let block_result =
        fs::rename(&database, &backup_path).and_then(|()| fs::create_dir_all(database.join("x")));
    block_result.with_context(|| format!("cannot replace {}", database.display()))?;
    receiver.process()?.signal("CONT")?;
    let exit_result = eventually(RECEIVE_TIMEOUT, || {
        if receiver.is_running() {
            bail!("no snapshot is installed")
        } else {
            Ok(())
        }
    });
    exit_result
        .and_then(|()| check_snapshot_received(&receiver.data_dir))
        .map_err(|error| anyhow!("{error:#}\n{}", receiver.log_tail()))?;
    let restore_result =
        fs::remove_dir_all(&database).and_then(|()| fs::rename(&backup_path, &database));
    restore_result.with_context(|| format!("cannot restore {}", database.display()))?;

    replace_binary(receiver, second_binary, etcd);
    cluster.start(RECEIVER)?;
    cluster.wait_healthy()?;
    put_many(&url, "afterwards", 10)?;
    check_members_consistent(cluster)
}

/// Checks that the snapshot directory contains a received database.
fn check_snapshot_received(data_dir: &Path) -> Result<()> {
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
