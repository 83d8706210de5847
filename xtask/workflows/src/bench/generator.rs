//! `cargo xtask bench generator`: runs three cases of `requests` with etcd's own load generator, `tools/benchmark`.
//!
//! It uses etcd's Go client, which sends more metadata and pings than this workspace's client, and uses more CPU
//! itself.

use anyhow::{Context, Result};

use super::{
    measurement::Measurement,
    requests::{Concurrency, MANY_CLIENTS, ONE_CLIENT, VALUE_BYTES, standard_measurements},
    rounds::{Case, Server, multi_round},
};
use crate::{
    client::{Client, block_on},
    go_etcd, workspace,
};

/// This client is slower, so its rounds are shorter.
const MAX_REQUESTS_PER_ROUND: usize = 30_000;
/// The key that all ranges read.
const KEY: &str = "read";

pub const CASES: &[Case] = &[
    multi_round("generator, put, 1000 clients", |server| {
        put(server, MANY_CLIENTS)
    }),
    multi_round("generator, linearizable range, 1000 clients", range),
    Case {
        members: 1,
        ..multi_round("generator, put, 1 client, one member", |server| {
            put(server, ONE_CLIENT)
        })
    },
];

fn put(server: &Server, concurrency: Concurrency) -> Result<Vec<Measurement>> {
    let load = format!("put --val-size {VALUE_BYTES} --key-space-size 100000");
    run(server, &load, concurrency)
}

fn range(server: &Server) -> Result<Vec<Measurement>> {
    let value = [b'v'; VALUE_BYTES];
    block_on(async { Client::lazy(&server.endpoint)?.put(KEY, value).await })?;
    run(
        server,
        &format!("range {KEY} --consistency l"),
        MANY_CLIENTS,
    )
}

/// Runs the generator, and measures the CPU time of the servers.
fn run(server: &Server, load: &str, concurrency: Concurrency) -> Result<Vec<Measurement>> {
    let Concurrency {
        connections,
        clients_per_connection,
        requests,
    } = concurrency;
    let requests = requests.min(MAX_REQUESTS_PER_ROUND);
    let clients = connections * clients_per_connection;
    let urls = server.endpoints[..connections.min(server.endpoints.len())].join(",");
    let options = format!("--conns {connections} --clients {clients} --total {requests}");
    let mut generator = workspace::new_command(go_etcd::load_generator()?);
    generator.args(format!("{load} {options} --precise --endpoints {urls}").split(' '));
    let before = server.cluster_cpu_seconds()?;
    let report = workspace::output_of(&mut generator)?;
    let cpu_us = (server.cluster_cpu_seconds()? - before) * 1e6 / requests as f64;
    let [rate, median, p99] =
        parse_report(&report).with_context(|| format!("it reports:\n{report}"))?;
    Ok(standard_measurements([
        rate,
        cpu_us,
        median * 1e6,
        p99 * 1e6,
    ]))
}

/// Parses the requests per second, and the median and p99 latency in seconds. Returns `None` if any request failed.
fn parse_report(report: &str) -> Option<[f64; 3]> {
    let value_after = |label: &str| {
        let (_, rest) = report.split_once(label)?;
        rest.split_whitespace().next()?.parse().ok()
    };
    let values = [
        value_after("Requests/sec:")?,
        value_after("50% in")?,
        value_after("99% in")?,
    ];
    (!report.contains("Error distribution")).then_some(values)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_with_failed_requests_is_rejected() {
        let report = "  Requests/sec:\t812.5\n  50% in 0.00125 secs.\n  99% in 4e-03 secs.\n";
        assert_eq!(parse_report(report), Some([812.5, 0.00125, 0.004]));
        assert_eq!(
            parse_report(&format!("{report}Error distribution:\n")),
            None
        );
    }
}
