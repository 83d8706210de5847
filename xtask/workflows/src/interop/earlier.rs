//! A cluster of this server, our last release and Go's. The release must see nothing that it cannot handle.

use std::path::{Path, PathBuf};

use anyhow::Result;

use super::{
    FLAGS,
    members::{FILLING_PUTS, caught_up_by_snapshot, leaders, snapshots},
};
use crate::{
    cluster::Cluster,
    go_etcd::GoEtcd,
    steps::{move_leader, put_many},
    workspace,
};

/// The commit of the last release.
const RELEASED: &str = "ccccb318";

/// Each member leads, and the two builds of ours send each other a snapshot.
pub fn earlier(server: &Path, go: &GoEtcd) -> Result<()> {
    let Some(released) = workspace::or_skip(build_release())? else {
        return Ok(());
    };
    Cluster::new(&[server, &released, &go.etcd], FLAGS)?.run(|cluster| {
        leaders(cluster)?;
        for (leader, member) in [(0, 1), (1, 0)] {
            move_leader(cluster, leader)?;
            let url = &cluster.members[leader].client_url;
            put_many(url, &format!("earlier{leader}"), FILLING_PUTS)?;
            caught_up_by_snapshot(cluster, member, leader)?;
        }
        println!("this server and {RELEASED} received each other's snapshots");
        snapshots(cluster)
    })
}

/// Builds the server of the release from the history of this repository, once and without optimisation.
fn build_release() -> Result<PathBuf> {
    let dir = workspace::folder(&format!("earlier/{RELEASED}"))?;
    let program = dir.join("bin/node-bin");
    if !program.is_file() {
        eprintln!("building {RELEASED} (some minutes the first time)");
        let source = crate::tempdir()?;
        let mut clone = workspace::command("git clone --quiet --shared --no-checkout .");
        workspace::run(clone.arg(source.path()))?;
        let mut check_out = workspace::command(&format!("git checkout --quiet {RELEASED}"));
        workspace::run(check_out.current_dir(source.path()))?;
        let mut install = workspace::cargo("install --debug --locked --path node-bin --root");
        // In a shared target directory it would replace the present server.
        install.arg(&dir).env_remove("CARGO_TARGET_DIR");
        // That release brings its `protoc`, and refuses a current one.
        install.env_remove("PROTOC");
        workspace::run(install.current_dir(source.path()))?;
    }
    Ok(program)
}
