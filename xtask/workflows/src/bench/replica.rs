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
/// Clients, milliseconds of a run, and bytes of the state. The last run is long enough for snapshots.
const LOADS: [[usize; 3]; 3] = [[1, 2000, 0], [1000, 2000, 0], [1000, 6000, 200_000_000]];
/// The first two are ours.
const LIBRARIES: [&str; 5] = [
    "view",
    "no-view",
    "hashicorp",
    "dragonboat",
    "dragonboat-tan",
];

/// Commands per second; then CPU time, median, 99th percentile and longest latency of one command, in microseconds.
type Figures = [f64; 5];

/// Runs the workflow.
pub fn bench() -> Outcome<Vec<Value>> {
    let ours = workspace::build_bench("raft-node-replica", "commands")?;
    let go = go_etcd::build_peer("replicas")?;
    println!(
        "clients  state MB  library         per second    CPU µs  median µs    99 % µs  longest ms  ours, relative to it"
    );
    let mut results = Vec::new();
    for load @ [clients, _, state_bytes] in LOADS {
        let libraries = LIBRARIES
            .into_iter()
            .filter(|name| state_bytes > 0 || *name != "no-view");
        let libraries = Vec::from_iter(libraries);
        let mut rounds = vec![Vec::new(); libraries.len()];
        for _ in 0..ROUNDS {
            for (library, figures) in libraries.iter().zip(&mut rounds) {
                let program = if LIBRARIES[..2].contains(library) {
                    &ours
                } else {
                    &go
                };
                figures.push(run(program, library, load)?);
            }
        }
        let medians = |rounds: &[Figures]| -> Figures {
            std::array::from_fn(|at| median(rounds.iter().map(|figures| figures[at]).collect()))
        };
        for (library, figures) in libraries.iter().zip(&rounds) {
            let name = match *library {
                "view" => "ours",
                "no-view" => "ours, no view",
                other => other,
            };
            let (figures, state_mb) = (medians(figures), state_bytes / 1_000_000);
            let ratios = medians(&rounds[0]).into_iter().zip(figures);
            let ratios: String = ratios
                .map(|(ours, other)| format!(" {:5.2}", ours / other))
                .collect();
            let [rate, cpu, p50, p99, longest] = figures;
            let longest = longest / 1e3;
            println!(
                "{clients:>7} {state_mb:>9}  {name:<15} {rate:>10.0} {cpu:>9.1} {p50:>10.0} {p99:>10.0} {longest:>11.0} {ratios}"
            );
            results.push(json!({
                "clients": clients, "impl": name, "per_second": rate, "cpu_us": cpu, "p50_us": p50, "p99_us": p99,
                "state_mb": state_mb, "longest_ms": longest,
            }));
        }
    }
    Ok(results)
}

fn run(program: &Path, library: &str, load: [usize; 3]) -> Outcome<Figures> {
    // Not the system's folder for temporary files, which may be in memory.
    let dir =
        tempfile::tempdir_in(workspace::folder("bench")?).map_err(|error| error.to_string())?;
    let mut command = workspace::program(program);
    command
        .arg(library)
        .arg(dir.path())
        .args(load.map(|number| number.to_string()));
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
        micros("max_ns")?,
    ])
}
