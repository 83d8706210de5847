//! `cargo xtask bench replica`: commands of 256 bytes through `raft-node-replica`, hashicorp/raft, dragonboat and ezraft.
//!
//! Each run is a new process with three members, which use TCP and sync their logs. Its clients call the leader.
//! `Replica` runs in the bench target of `raft-node-replica`, the Go libraries in `peers/replicas`, and ezraft in
//! `peers/ezraft`.

use std::path::{Path, PathBuf};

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

/// Runs the workflow.
pub fn bench(report: &mut Report) -> Result<()> {
    let ours = workspace::build_bench("raft-node-replica", "commands")?;
    let go = go_etcd::build_peer("replicas")?;
    let ezraft = build_ezraft()?;
    // Each library's name in the output, its program, and its name for that program.
    let libraries = [
        ("hashicorp/raft", &go, "hashicorp"),
        ("dragonboat with Pebble", &go, "dragonboat"),
        ("dragonboat with Tan", &go, "dragonboat-tan"),
        ("ezraft", &ezraft, "ezraft"),
    ];
    for (name, load @ [.., state_bytes]) in LOADS {
        let mut with_view = Vec::new();
        let mut without_view = Vec::new();
        let mut others = libraries.map(|_| Vec::new());
        for _ in 0..ROUNDS {
            with_view.push(run(&ours, "view", load)?);
            if state_bytes > 0 {
                without_view.push(run(&ours, "no-view", load)?);
            }
            for ((_, program, library), rounds) in libraries.iter().zip(&mut others) {
                rounds.push(run(program, library, load)?);
            }
        }
        for ((library, ..), rounds) in libraries.iter().zip(&others) {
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

/// Builds `peers/ezraft`. Like the Go peers, it is always optimised.
fn build_ezraft() -> Result<PathBuf> {
    let mut build =
        workspace::cargo("build --release --locked --manifest-path xtask/peers/ezraft/Cargo.toml");
    build.env("CARGO_TARGET_DIR", workspace::folder("ezraft")?);
    workspace::executable(&mut build, "ezraft-peer").context(
        "cannot build the ezraft peer, which needs pkg-config and OpenSSL's headers (Debian: libssl-dev)",
    )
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
