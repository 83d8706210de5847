//! `cargo xtask bench replica`: commands of 256 bytes through `raft-node-replica`, hashicorp/raft and dragonboat.
//!
//! Each run is a new process with three members, which use TCP and sync their logs. Its clients call the leader. Ours is
//! the bench target of `raft-node-replica`; Go's libraries are in `peers/replicas`.

use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;
use xtask::cluster::free_ports;

use super::{
    figure::{
        Figure,
        Kind::{Cost, NoisyCost, Plain, Rate},
    },
    report::Report,
};
use crate::{go_etcd, workspace};

const ROUNDS: usize = 3;
/// Clients, milliseconds of a run, and bytes of the state. The last run is long enough for snapshots.
const LOADS: [(&str, [usize; 3]); 3] = [
    ("1 client", [1, 2000, 0]),
    ("1000 clients", [1000, 2000, 0]),
    ("1000 clients, 200 MB", [1000, 6000, 200_000_000]),
];
/// Go's libraries: their names in the output, and for the program.
const LIBRARIES: [(&str, &str); 3] = [
    ("hashicorp/raft", "hashicorp"),
    ("dragonboat with Pebble", "dragonboat"),
    ("dragonboat with Tan", "dragonboat-tan"),
];

/// Runs the workflow.
pub fn bench(report: &mut Report) -> Result<()> {
    let ours = workspace::build_bench("raft-node-replica", "commands")?;
    let go = go_etcd::build_peer("replicas")?;
    for (name, load @ [.., state_bytes]) in LOADS {
        let (mut with_view, mut without_view) = (Vec::new(), Vec::new());
        let mut of_go = LIBRARIES.map(|_| Vec::new());
        for _ in 0..ROUNDS {
            with_view.push(run(&ours, "view", load)?);
            if state_bytes > 0 {
                without_view.push(run(&ours, "no-view", load)?);
            }
            for ((_, library), rounds) in LIBRARIES.iter().zip(&mut of_go) {
                rounds.push(run(&go, library, load)?);
            }
        }
        for ((library, _), rounds) in LIBRARIES.iter().zip(&of_go) {
            report.add(&format!("{name}, {library}"), &with_view, rounds);
        }
        if state_bytes > 0 {
            report.add(
                &format!("{name}, Replica without a view"),
                &without_view,
                &[],
            );
        }
    }
    Ok(())
}

fn run(program: &Path, library: &str, load: [usize; 3]) -> Result<Vec<Figure>> {
    // Not the system's folder for temporary files, which may be in memory.
    let dir = tempfile::tempdir_in(workspace::folder("bench")?)?;
    let mut command = workspace::program(program);
    command
        .arg(library)
        .arg(dir.path())
        .args(load.map(|number| number.to_string()));
    let printed = workspace::output_of(command.args(free_ports(3)?.iter().map(u16::to_string)))?;
    figures(&printed).with_context(|| format!("no figures in `{printed}`"))
}

fn figures(printed: &str) -> Option<Vec<Figure>> {
    let answer: Value = serde_json::from_str(printed.lines().last()?).ok()?;
    let commands = answer["commands"].as_f64()?;
    let micros = |name: &str| Some(answer[name].as_f64()? / 1e3);
    Some(vec![
        Rate.of("commands per second", commands / micros("ns")? * 1e6),
        Cost.of("CPU time (µs)", micros("cpu_ns")? / commands),
        Cost.of("median latency (ms)", micros("p50_ns")? / 1e3),
        NoisyCost.of("p99 latency (ms)", micros("p99_ns")? / 1e3),
        Plain.of("maximum latency (ms)", micros("max_ns")? / 1e3),
    ])
}
