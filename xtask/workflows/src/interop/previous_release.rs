//! A cluster of the current node-bin, its previous release and etcd. The previous release must not receive anything
//! that it cannot handle.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::{
    FLAGS,
    members::{
        PUTS_TO_FORCE_SNAPSHOT, check_catch_up_by_snapshot, check_snapshots_both_ways,
        check_writes_under_each_leader,
    },
    swap::replace_members,
};
use crate::{
    cluster::Cluster,
    go_etcd::GoEtcd,
    steps::{move_leader, put_many},
    workspace::{self, RELEASE_COMMIT},
};

/// Each member leads in turn, and the two node-bin builds send each other a snapshot. Then a cluster of the previous
/// release is upgraded and rolled back under load.
pub fn previous_release(server: &Path, etcd: &GoEtcd) -> Result<()> {
    let Some(release_binary) = workspace::or_skip(build_release())? else {
        return Ok(());
    };
    Cluster::new(&[server, &release_binary, &etcd.etcd], FLAGS)?.run(|cluster| {
        check_writes_under_each_leader(cluster)?;
        for (leader, member) in [(0, 1), (1, 0)] {
            move_leader(cluster, leader)?;
            let url = &cluster.members[leader].client_url;
            put_many(url, &format!("earlier{leader}"), PUTS_TO_FORCE_SNAPSHOT)?;
            check_catch_up_by_snapshot(cluster, member, leader)?;
        }
        println!("this server and {RELEASE_COMMIT} received each other's snapshots");
        check_snapshots_both_ways(cluster)
    })?;
    replace_members(&release_binary, server, etcd)
}

/// Builds the previous release's server from this repository's history, without optimisation. The binary is cached.
fn build_release() -> Result<PathBuf> {
    let dir = workspace::target_subdir(&format!("earlier/{RELEASE_COMMIT}"))?;
    let binary = dir.join("bin/node-bin");
    if !binary.is_file() {
        eprintln!("building {RELEASE_COMMIT} (some minutes the first time)");
        let source = crate::tempdir()?;
        let mut clone = workspace::command("git clone --quiet --shared --no-checkout .");
        workspace::run(clone.arg(source.path()))?;
        let mut checkout = workspace::command(&format!("git checkout --quiet {RELEASE_COMMIT}"));
        workspace::run(checkout.current_dir(source.path()))?;
        let mut install = workspace::cargo("install --debug --locked --path node-bin --root");
        // With a shared target directory, the build would overwrite the current server.
        install.arg(&dir).env_remove("CARGO_TARGET_DIR");
        // That release bundles its own `protoc`, and rejects a current one.
        install.env_remove("PROTOC");
        workspace::run(install.current_dir(source.path()))?;
    }
    Ok(binary)
}
