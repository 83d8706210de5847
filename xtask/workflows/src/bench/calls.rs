//! `cargo xtask bench [tls]`: puts and ranges of one key, as fast as our members and Go's respond.
//!
//! A single client puts at the leader, because a put at a follower takes one more hop. Many clients are spread over all
//! members.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use serde_json::json;

use super::{
    clients::Measured,
    figure::{
        Figure,
        Kind::{Cost, NoisyCost, Plain, Rate},
    },
    rounds::{Case, Server, rounds},
    usage::thread_cpu_seconds,
};

/// Length of one round.
const ROUND: Duration = Duration::from_secs(3);
/// Time at the start of a round that is not measured.
const WARM_UP: Duration = Duration::from_millis(500);
/// Size of a value.
pub const VALUE_BYTES: usize = 256;
/// Number of connections and of clients for each, if there are many.
pub const MANY: (usize, usize) = (100, 10);
/// The names of node-bin's threads that every put passes through, each with its figure. The busiest of them bounds the
/// throughput on a machine with more cores.
const THREADS: [(&str, &str); 4] = [
    ("raft", "leader's Raft thread CPU per put (µs)"),
    ("raft-wal", "leader's WAL thread CPU per put (µs)"),
    ("raft-apply", "leader's apply thread CPU per put (µs)"),
    ("kv-flush", "leader's database thread CPU per put (µs)"),
];

pub const CASES: &[Case] = &[
    rounds("put, 1 client", |server| calls(server, "put", (1, 1))),
    rounds("put, 8 clients", |server| calls(server, "put", (8, 1))),
    rounds("put, 1000 clients", |server| calls(server, "put", MANY)),
    rounds("linearizable range, 1000 clients", |server| {
        calls(server, "linearizable_range", MANY)
    }),
    rounds("serializable range, 1000 clients", |server| {
        calls(server, "serializable_range", MANY)
    }),
    Case {
        members: 1,
        ..rounds("put, 1 client, one member", |server| {
            calls(server, "put", (1, 1))
        })
    },
];

/// Lets all clients call for [`ROUND`], and measures the CPU time of the servers.
pub fn calls(
    server: &Server,
    operation: &str,
    (connections, clients): (usize, usize),
) -> Result<Vec<Figure>> {
    let load = json!({
        "load": "calls",
        "operation": operation,
        "urls": server.endpoints[..connections.min(server.endpoints.len())],
        "authority": server.authority,
        "connections": connections,
        "clients_per_connection": clients,
        "value_bytes": VALUE_BYTES,
        "warm_up_ms": WARM_UP.as_millis(),
        "length_ms": ROUND.as_millis(),
    });
    let mut started = server.clients.start(&load)?;
    let cpu_before = server.cpu_seconds_of_all()?;
    let threads_before = thread_cpu_seconds(server.members[0])?;
    let measured = Measured {
        figures: started.figures()?,
        cpu_seconds: server.cpu_seconds_of_all()? - cpu_before,
    };
    let threads_after = thread_cpu_seconds(server.members[0])?;
    let calls = measured.figure("/calls")?;
    let values = [
        calls / measured.figure("/seconds")?,
        measured.cpu_seconds * 1e6 / calls.max(1.0),
        measured.figure("/latency_us/p50")?,
        measured.figure("/latency_us/p99")?,
    ];
    let mut figures = named(values);
    // Client TLS runs on other threads, so its table would only repeat these figures.
    if operation == "put" && server.authority.is_none() {
        figures.extend(thread_figures(&threads_before, &threads_after, calls));
    }
    Ok(figures)
}

/// The CPU time per put of each of the [`THREADS`]. Empty for etcd, which has no such threads.
fn thread_figures(
    before: &BTreeMap<String, f64>,
    after: &BTreeMap<String, f64>,
    puts: f64,
) -> Vec<Figure> {
    THREADS
        .into_iter()
        .filter_map(|(thread, name)| {
            let seconds = after.get(thread)? - before.get(thread)?;
            Some(Plain.of(name, seconds * 1e6 / puts.max(1.0)))
        })
        .collect()
}

/// The figures of each case.
pub fn named([rate, cpu_us, median_us, p99_us]: [f64; 4]) -> Vec<Figure> {
    vec![
        Rate.of("operations per second", rate),
        Cost.of("server CPU per operation (µs)", cpu_us),
        Cost.of("median latency (µs)", median_us),
        NoisyCost.of("p99 latency (µs)", p99_us),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_threads_are_reported_per_put() {
        let sample = |seconds: f64| {
            BTreeMap::from(["raft-wal", "raft-snap"].map(|name| (name.to_owned(), seconds)))
        };
        let figures = thread_figures(&sample(1.0), &sample(1.5), 10_000.0);
        assert_eq!(figures.len(), 1);
        assert_eq!((figures[0].name, figures[0].value), (THREADS[1].1, 50.0));
    }
}
