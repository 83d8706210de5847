//! `cargo xtask bench tools`: commands of `etcdctl` and `etcdutl` from the start of the process to its end, with our
//! tools and Go's in turn.

use std::{path::Path, time::Instant};

use anyhow::Result;

use super::{figure::Kind::Cost, report::Report, rounds::Programs, writing::load};
use crate::{
    client::block_on,
    cluster::Cluster,
    go_etcd::{GoEtcd, MEASURED},
    workspace,
};

/// Together 400 MB.
const KEYS: u64 = 400_000;
const VALUE_BYTES: usize = 900;
const FLAGS: &[&str] = &["--quota-backend-bytes=-1"];
/// Number of runs of each command.
const RUNS: usize = 20;

/// Runs the workflow.
pub fn bench(programs: &Programs, report: &mut Report) -> Result<()> {
    let server = programs.server()?;
    let go = GoEtcd::obtain(MEASURED)?;
    let etcdutl = go.etcdutl()?;
    let mut cluster = Cluster::new(&[&server], FLAGS)?;
    cluster.start_all()?;
    let url = cluster.members[0].client_url.clone();
    block_on(load(&url, 0..KEYS, VALUE_BYTES))?;
    let file = cluster.members[0].data_dir.join("saved.db");
    let file = file.to_string_lossy();
    let get = ["get", "k", "--endpoints", &url];
    let status = ["endpoint", "status", "--endpoints", &url];
    let save = ["snapshot", "save", &file, "--endpoints", &url];
    // The last one reads the file of the one before.
    let commands: [(&str, &Path, &[&str]); 4] = [
        ("etcdctl get", &go.etcdctl, &get),
        ("etcdctl endpoint status", &go.etcdctl, &status),
        ("etcdctl snapshot save", &go.etcdctl, &save),
        (
            "etcdutl snapshot status",
            &etcdutl,
            &["snapshot", "status", &file],
        ),
    ];
    for (title, gos, words) in commands {
        let ours = [&[&title[.."etcdctl".len()]], words].concat();
        let mut of_ours = Vec::new();
        let mut of_go = Vec::new();
        for _ in 0..RUNS {
            of_ours.push(vec![Cost.of("time (ms)", milliseconds(&server, &ours)?)]);
            of_go.push(vec![Cost.of("time (ms)", milliseconds(gos, words)?)]);
        }
        report.add(title, &of_ours, &of_go);
    }
    Ok(())
}

fn milliseconds(program: &Path, words: &[&str]) -> Result<f64> {
    let begun = Instant::now();
    workspace::output_of(workspace::program(program).args(words))?;
    Ok(begun.elapsed().as_secs_f64() * 1e3)
}
