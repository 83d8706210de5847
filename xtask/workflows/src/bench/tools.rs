//! `cargo xtask bench tools`: measures the run time of `etcdctl` and `etcdutl` commands from process start to exit,
//! alternating between node-bin's tools and etcd's.

use std::{path::Path, time::Instant};

use anyhow::Result;

use super::{measurement::Kind::Cost, puts::load, report::Report, rounds::Binaries};
use crate::{
    client::block_on,
    cluster::Cluster,
    go_etcd::{BENCHMARK_RELEASE, GoEtcd},
    workspace,
};

/// 400 MB of data in total.
const KEYS: u64 = 400_000;
const VALUE_BYTES: usize = 900;
const FLAGS: &[&str] = &["--quota-backend-bytes=-1"];
/// Number of runs of each command.
const RUNS: usize = 20;

/// Runs the benchmark.
pub fn bench(binaries: &Binaries, report: &mut Report) -> Result<()> {
    let server = binaries.server()?;
    let etcd = GoEtcd::obtain(BENCHMARK_RELEASE)?;
    let etcdutl = etcd.etcdutl()?;
    let mut cluster = Cluster::new(&[&server], FLAGS)?;
    cluster.start_all()?;
    let url = cluster.members[0].client_url.clone();
    block_on(load(&url, 0..KEYS, VALUE_BYTES))?;
    let file = cluster.members[0].data_dir.join("saved.db");
    let file = file.to_string_lossy();
    let get = ["get", "k", "--endpoints", &url];
    let status = ["endpoint", "status", "--endpoints", &url];
    let save = ["snapshot", "save", &file, "--endpoints", &url];
    // The last command reads the file that the previous one saves.
    let commands: [(&str, &Path, &[&str]); 4] = [
        ("etcdctl get", &etcd.etcdctl, &get),
        ("etcdctl endpoint status", &etcd.etcdctl, &status),
        ("etcdctl snapshot save", &etcd.etcdctl, &save),
        (
            "etcdutl snapshot status",
            &etcdutl,
            &["snapshot", "status", &file],
        ),
    ];
    for (title, etcd_tool, args) in commands {
        let node_bin_args = [&[&title[.."etcdctl".len()]], args].concat();
        let mut node_bin_rounds = Vec::new();
        let mut etcd_rounds = Vec::new();
        for _ in 0..RUNS {
            node_bin_rounds.push(vec![
                Cost.measurement("time (ms)", run_time_ms(&server, &node_bin_args)?),
            ]);
            etcd_rounds.push(vec![
                Cost.measurement("time (ms)", run_time_ms(etcd_tool, args)?),
            ]);
        }
        report.add(title, &node_bin_rounds, &etcd_rounds);
    }
    Ok(())
}

fn run_time_ms(binary: &Path, args: &[&str]) -> Result<f64> {
    let started = Instant::now();
    workspace::output_of(workspace::new_command(binary).args(args))?;
    Ok(started.elapsed().as_secs_f64() * 1e3)
}
