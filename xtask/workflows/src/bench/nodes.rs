//! `cargo xtask bench nodes`: the leases of a large Kubernetes cluster, renewed as fast as three members respond.
//!
//! A round has a fixed number of updates, so both servers store the same data. Its CPU time includes one compaction.

use anyhow::{Result, ensure};
use serde_json::json;

use super::{
    figure::{
        Figure,
        Kind::{Cost, NoisyCost, Rate},
    },
    pods,
    report::Report,
    rounds::{Case, Programs, Server, measure, once, rounds},
};

/// Callers that share the connection to one member.
const CALLERS: usize = 100;
/// Size of a lease as the API server stores it.
const VALUE_BYTES: usize = 450;

const CASES: &[Case] = &[
    rounds("130 000 nodes", |server| renew(server, 130_000, 130_000)),
    once("a million nodes", |server| {
        renew(server, 1_000_000, 400_000)
    }),
];

/// Measures the lease cases and then the [`pods`] cases whose names contain `part`. Each group gets new clusters, so
/// that the data of one does not affect the other.
pub fn bench(part: &str, programs: &Programs, report: &mut Report) -> Result<()> {
    let mut groups = vec![CASES, pods::CASES];
    groups.retain(|cases| cases.iter().any(|case| case.name.contains(part)));
    ensure!(!groups.is_empty(), "no case contains `{part}`");
    for cases in groups {
        measure(cases, part, false, programs, report)?;
    }
    Ok(())
}

fn renew(server: &Server, nodes: u64, updates: u64) -> Result<Vec<Figure>> {
    let load = json!({
        "load": "nodes",
        "urls": server.endpoints,
        "callers_per_connection": CALLERS,
        "nodes": nodes,
        "updates": updates,
        "value_bytes": VALUE_BYTES,
    });
    let measured = server.clients.run(&load, || server.cpu_seconds_of_all())?;
    let updates = updates as f64;
    let figure = |path| measured.figure(path);
    Ok(vec![
        Rate.of("updates per second", updates / figure("/seconds")?),
        Cost.of(
            "server CPU per update (µs)",
            measured.cpu_seconds * 1e6 / updates,
        ),
        NoisyCost.of("p99 latency (ms)", figure("/latency_us/p99")? / 1e3),
        NoisyCost.of(
            "p99 watch event latency (ms)",
            figure("/event_us/p99")? / 1e3,
        ),
    ])
}
