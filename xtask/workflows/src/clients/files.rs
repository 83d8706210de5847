//! Runs the same command lines with the `etcdutl` of etcd and of node-bin, on copies of a data directory, and compares
//! stdout and exit status.
//!
//! `snapshot status` includes a hash of the whole database, so it also shows what a migration changed.

use std::path::Path;

use anyhow::Result;

use super::{
    FLAGS,
    formats::{
        CommandOutput,
        CompareMode::{Bytes, Status},
        compare, run,
    },
};
use crate::{cluster::Cluster, go_etcd::GoEtcd, steps::put_many, workspace};

/// Number of keys.
const KEYS: usize = 100;
const DATABASE: &str = "member/snap/db";
const MIGRATE: &str = "migrate --data-dir=. --target-version";
/// The target versions of the migrations, in order. Neither tool supports 3.8, and only node-bin's supports 3.7.
#[rustfmt::skip]
const VERSIONS: [&str; 10] =
    ["3.6", "3.5", "3.5", "3.8", "3.6", "3.8 --force", "3.6", "3.6 --force", "3.4", "3.6.0"];

/// Compares node-bin's `etcdutl` with etcd's.
pub fn compare_etcdutl(server: &Path, node_bin_etcdutl: &Path, etcd: &GoEtcd) -> Result<()> {
    let etcd_etcdutl = etcd.etcdutl()?;
    for source in [server, &etcd.etcd] {
        let mut cluster = Cluster::new(&[source], FLAGS)?;
        cluster.start_all()?;
        put_many(&cluster.members[0].client_url, "k", KEYS)?;
        cluster.members[0].terminate()?;
        let data_dir = &cluster.members[0].data_dir;
        compare(
            "etcdutl",
            &record_outputs(data_dir, node_bin_etcdutl)?,
            &record_outputs(data_dir, &etcd_etcdutl)?,
            etcd,
        )?;
    }
    Ok(())
}

/// Runs all command lines on a copy of a data directory.
fn record_outputs(data_dir: &Path, etcdutl: &Path) -> Result<Vec<CommandOutput>> {
    let dir = crate::tempdir()?;
    workspace::run(
        workspace::command("cp -r")
            .arg(data_dir.join("member"))
            .arg(dir.path()),
    )?;
    let status = format!("snapshot status {DATABASE}");
    let formats = ["simple", "fields", "json", "table", "protobuf", "x"];
    let mut lines: Vec<_> = formats
        .map(|format| (Bytes, format!("{status} -w {format}")))
        .into();
    for version in VERSIONS {
        // The size depends on the pages that a tool has freed.
        let status_without_size = format!("{status} | cut -d, -f1-3,5");
        lines.extend([
            (Bytes, format!("{MIGRATE}={version}")),
            (Bytes, status_without_size),
        ]);
    }
    let plain_lines = [
        "version x -w x",
        "snapshot status",
        "snapshot restore a b",
        "hashkv",
        "completion x",
        "migrate",
        "defrag",
    ];
    lines.extend(plain_lines.map(|line| (Bytes, line.into())));
    // The tools' help texts differ.
    lines.extend(["snapshot", "nonsense", "help migrate"].map(|line| (Status, line.into())));
    // This comes last, because etcd's tool modifies the file.
    lines.push((Bytes, format!("hashkv {DATABASE}")));
    let lines = lines.into_iter();
    lines
        .map(|(mode, line)| run(etcdutl, dir.path(), "", mode, line, ""))
        .collect()
}
