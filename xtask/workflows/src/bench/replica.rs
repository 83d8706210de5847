//! `cargo xtask bench replica`: commands of 256 bytes through `raft-node-replica`, hashicorp/raft and dragonboat.
//!
//! Each run is a new process with three members, which use TCP and sync their logs. Its clients call the leader. Ours is
//! the bench target of `raft-node-replica`; Go's libraries are in `peers/replicas`.

use std::path::Path;

use serde_json::{Value, json};
use xtask::cluster::free_ports;

use super::median;
use crate::{
    go_etcd,
    workspace::{self, Outcome},
};

const ROUNDS: usize = 3;
const RUN_MS: &str = "2000";
const CLIENTS: [usize; 2] = [1, 1000];
const GO_LIBRARIES: [&str; 3] = ["hashicorp", "dragonboat", "dragonboat-tan"];

/// Commands per second; then CPU time, median latency and the 99th percentile of one command, in microseconds.
type Figures = [f64; 4];

/// Runs the workflow.
pub fn bench() -> Outcome<Vec<Value>> {
    let ours = workspace::build_bench("raft-node-replica", "commands")?;
    let go = go_etcd::build_peer("replicas")?;
    let libraries: Vec<_> = [None].into_iter().chain(GO_LIBRARIES.map(Some)).collect();
    println!(
        "clients  library         per second    CPU µs  median µs    99 % µs  ours, relative to it"
    );
    let mut results = Vec::new();
    for clients in CLIENTS {
        let mut rounds = vec![Vec::new(); libraries.len()];
        for _ in 0..ROUNDS {
            for (library, figures) in libraries.iter().zip(&mut rounds) {
                figures.push(run(library.map_or(&ours, |_| &go), *library, clients)?);
            }
        }
        let medians = |rounds: &[Figures]| -> Figures {
            std::array::from_fn(|at| median(rounds.iter().map(|figures| figures[at]).collect()))
        };
        for (library, figures) in libraries.iter().zip(&rounds) {
            let (name, figures) = (library.unwrap_or("ours"), medians(figures));
            let ratios = medians(&rounds[0]).into_iter().zip(figures);
            let ratios: String = ratios
                .map(|(ours, other)| format!(" {:5.2}", ours / other))
                .collect();
            let [rate, cpu, p50, p99] = figures;
            println!(
                "{clients:>7}  {name:<15} {rate:>10.0} {cpu:>9.1} {p50:>10.0} {p99:>10.0} {ratios}"
            );
            results.push(json!({
                "clients": clients, "impl": name, "per_second": rate, "cpu_us": cpu, "p50_us": p50, "p99_us": p99,
            }));
        }
    }
    Ok(results)
}

fn run(program: &Path, library: Option<&str>, clients: usize) -> Outcome<Figures> {
    // Not the system's folder for temporary files, which may be in memory.
    let dir =
        tempfile::tempdir_in(workspace::folder("bench")?).map_err(|error| error.to_string())?;
    let mut command = workspace::program(program);
    command
        .args(library)
        .arg(dir.path())
        .args([&clients.to_string(), RUN_MS]);
    let printed = workspace::output_of(command.args(free_ports(3)?.iter().map(u16::to_string)))?;
    figures(&printed).ok_or_else(|| format!("no figures in `{printed}`"))
}

fn figures(printed: &str) -> Option<Figures> {
    let answer: Value = serde_json::from_str(printed.lines().last()?).ok()?;
    let commands = answer["commands"].as_f64()?;
    let micros = |name: &str| Some(answer[name].as_f64()? / 1e3);
    Some([
        commands / micros("ns")? * 1e6,
        micros("cpu_ns")? / commands,
        micros("p50_ns")?,
        micros("p99_ns")?,
    ])
}
