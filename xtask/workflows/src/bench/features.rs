//! `cargo xtask bench features`: runs `peers/features`, which prints a row for each feature, and fails if any of them
//! takes more than half of etcd's CPU time.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Result, ensure};

use super::rounds::Binaries;
use crate::{
    go_etcd::{self, BENCHMARK_RELEASE, GoEtcd},
    workspace,
};

const PROGRAMS: [&str; 3] = ["etcd", "etcdctl", "etcdutl"];

/// Runs the rows whose names start with `prefix`.
pub fn bench(seed: Option<u64>, rounds: u32, prefix: &str, binaries: &Binaries) -> Result<()> {
    let seed = seed.unwrap_or_else(|| rand::random::<u32>().into());
    let scratch = tempfile::tempdir_in(workspace::target_subdir("bench")?)?;
    let baseline = match &binaries.baseline {
        Some(other) => PROGRAMS.map(|_| other.clone()),
        None => {
            let etcd = GoEtcd::obtain(BENCHMARK_RELEASE)?;
            let etcdutl = etcd.etcdutl()?;
            [etcd.etcd, etcd.etcdctl, etcdutl]
        }
    };
    let server = binaries.server()?;
    let ours = link_programs(
        &scratch.path().join("ours"),
        PROGRAMS.map(|_| server.clone()),
    )?;
    let theirs = link_programs(&scratch.path().join("baseline"), baseline)?;
    let mut command = workspace::new_command(go_etcd::build_peer("features")?);
    command
        .args([format!("-seed={seed}"), format!("-rounds={rounds}")])
        .args([ours, theirs, prefix.into()])
        // The data belongs on a real disk.
        .env("TMPDIR", scratch.path());
    eprintln!("--seed {seed} repeats these sizes");
    ensure!(
        command.status()?.success(),
        "the rows in bold are above the limit, or a row has failed"
    );
    Ok(())
}

/// Creates a directory in which the programs have etcd's names.
fn link_programs(dir: &Path, programs: [PathBuf; 3]) -> Result<PathBuf> {
    fs::create_dir(dir)?;
    for (name, program) in PROGRAMS.into_iter().zip(programs) {
        symlink(program, dir.join(name))?;
    }
    Ok(dir.into())
}
