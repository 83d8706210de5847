//! `cargo xtask bench generator`: the cases of `calls` with etcd's own load generator, `tools/benchmark`.
//!
//! It uses Go's client, which sends more metadata and pings than ours, and needs more of the cores for itself.

use anyhow::{Context, Result};

use super::{
    calls::{MANY, VALUE_BYTES, named},
    figure::Figure,
    rounds::{Case, Server, rounds},
};
use crate::{
    client::{Client, block_on},
    go_etcd, workspace,
};

/// Number of calls in a round of one client, and of many.
const CALLS: (usize, usize) = (2000, 30_000);
/// The key that all ranges read.
const KEY: &str = "read";

pub const CASES: &[Case] = &[
    rounds("generator, put, 1 client", |server| put(server, (1, 1))),
    rounds("generator, put, 1000 clients", |server| put(server, MANY)),
    rounds("generator, linearizable range, 1000 clients", |server| {
        range(server, "l")
    }),
    rounds("generator, serializable range, 1000 clients", |server| {
        range(server, "s")
    }),
    Case {
        members: 1,
        ..rounds("generator, put, 1 client, one member", |server| {
            put(server, (1, 1))
        })
    },
];

fn put(server: &Server, clients: (usize, usize)) -> Result<Vec<Figure>> {
    let load = format!("put --val-size {VALUE_BYTES} --key-space-size 100000");
    run(server, &load, clients)
}

fn range(server: &Server, consistency: &str) -> Result<Vec<Figure>> {
    let value = [b'v'; VALUE_BYTES];
    block_on(async { Client::lazy(&server.endpoint)?.put(KEY, value).await })?;
    let load = format!("range {KEY} --consistency {consistency}");
    run(server, &load, MANY)
}

/// Runs the generator, and measures the CPU time of the servers.
fn run(server: &Server, load: &str, (connections, each): (usize, usize)) -> Result<Vec<Figure>> {
    let clients = connections * each;
    let calls = if clients == 1 { CALLS.0 } else { CALLS.1 };
    let urls = server.endpoints[..connections.min(server.endpoints.len())].join(",");
    let options = format!("--conns {connections} --clients {clients} --total {calls}");
    let mut generator = workspace::program(go_etcd::load_generator()?);
    generator.args(format!("{load} {options} --precise --endpoints {urls}").split(' '));
    let before = server.cpu_seconds_of_all()?;
    let report = workspace::output_of(&mut generator)?;
    let cpu_us = (server.cpu_seconds_of_all()? - before) * 1e6 / calls as f64;
    let [rate, median, p99] = figures(&report).with_context(|| format!("it reports:\n{report}"))?;
    Ok(named([rate, cpu_us, median * 1e6, p99 * 1e6]))
}

/// Calls per second, and the median and p99 of their latencies in seconds. `None` if a call has failed.
fn figures(report: &str) -> Option<[f64; 3]> {
    let after = |label: &str| {
        let (_, rest) = report.split_once(label)?;
        rest.split_whitespace().next()?.parse().ok()
    };
    let figures = [after("Requests/sec:")?, after("50% in")?, after("99% in")?];
    (!report.contains("Error distribution")).then_some(figures)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_counts_only_without_failed_calls() {
        let report = "  Requests/sec:\t812.5\n  50% in 0.00125 secs.\n  99% in 4e-03 secs.\n";
        assert_eq!(figures(report), Some([812.5, 0.00125, 0.004]));
        assert_eq!(figures(&format!("{report}Error distribution:\n")), None);
    }
}
