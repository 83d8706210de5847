//! Runs the same command lines with Go's `etcdutl` and ours, on copies of a data directory, and compares stdout and exit
//! status.
//!
//! The status of a database has the hash of all its rows, so that it also shows what a migration has changed.

use std::path::Path;

use anyhow::Result;

use super::{
    FLAGS,
    formats::{
        Compared::{Bytes, Status},
        Printed, compare, run,
    },
};
use crate::{cluster::Cluster, go_etcd::GoEtcd, steps::put_many, workspace};

/// Number of keys.
const KEYS: usize = 100;
const DATABASE: &str = "member/snap/db";
const MIGRATE: &str = "migrate --data-dir=. --target-version";
/// Targets of the migrations, one after the other. Neither tool knows 3.8, whereas only node-bin's knows 3.7.
#[rustfmt::skip]
const VERSIONS: [&str; 10] =
    ["3.6", "3.5", "3.5", "3.8", "3.6", "3.8 --force", "3.6", "3.6 --force", "3.4", "3.6.0"];

/// Compares our `etcdutl` with Go's.
pub fn files(server: &Path, ours: &Path, go: &GoEtcd) -> Result<()> {
    let gos = go.etcdutl()?;
    for source in [server, &go.etcd] {
        let mut cluster = Cluster::new(&[source], FLAGS)?;
        cluster.start_all()?;
        put_many(&cluster.members[0].client_url, "k", KEYS)?;
        cluster.members[0].terminate()?;
        let data = &cluster.members[0].data_dir;
        compare("etcdutl", &record(data, ours)?, &record(data, &gos)?, go)?;
    }
    Ok(())
}

/// Runs all command lines on a copy of a data directory.
fn record(data: &Path, etcdutl: &Path) -> Result<Vec<Printed>> {
    let dir = crate::tempdir()?;
    workspace::run(
        workspace::command("cp -r")
            .arg(data.join("member"))
            .arg(dir.path()),
    )?;
    let status = format!("snapshot status {DATABASE}");
    let formats = ["simple", "fields", "json", "table", "protobuf", "x"];
    let mut lines: Vec<_> = formats
        .map(|format| (Bytes, format!("{status} -w {format}")))
        .into();
    for version in VERSIONS {
        // The size depends on the pages that a tool has freed.
        let changed = format!("{status} | cut -d, -f1-3,5");
        lines.extend([(Bytes, format!("{MIGRATE}={version}")), (Bytes, changed)]);
    }
    let plain = [
        "version x -w x",
        "snapshot status",
        "snapshot restore a b",
        "hashkv",
        "completion x",
        "migrate",
        "defrag",
    ];
    lines.extend(plain.map(|line| (Bytes, line.into())));
    // Their texts for help differ.
    lines.extend(["snapshot", "nonsense", "help migrate"].map(|line| (Status, line.into())));
    // Go's tool changes the file.
    lines.push((Bytes, format!("hashkv {DATABASE}")));
    let lines = lines.into_iter();
    lines
        .map(|line| run(etcdutl, (dir.path(), ""), line, ""))
        .collect()
}
