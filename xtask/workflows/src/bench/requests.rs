//! `cargo xtask bench [tls]`: sends single-key puts and ranges as fast as node-bin and etcd respond.
//!
//! A single client sends its puts to the leader, because a put through a follower takes an extra hop. Multiple clients
//! are spread over all members.

use std::collections::BTreeMap;

use anyhow::Result;
use serde_json::json;

use super::{
    clients::LoadResult,
    measurement::{
        Kind::{Cost, NoisyCost, Plain, Rate},
        Measurement,
    },
    rounds::{Case, Server, multi_round},
    usage::thread_cpu_seconds,
};

/// Size of a value.
pub const VALUE_BYTES: usize = 256;
/// The load of the single-client cases.
pub const ONE_CLIENT: Concurrency = Concurrency {
    connections: 1,
    clients_per_connection: 1,
    requests: 5000,
};
/// The load of the cases with eight clients, each on its own connection.
const EIGHT_CLIENTS: Concurrency = Concurrency {
    connections: 8,
    clients_per_connection: 1,
    requests: 15_000,
};
/// The load of the high-concurrency cases.
pub const MANY_CLIENTS: Concurrency = Concurrency {
    connections: 100,
    clients_per_connection: 10,
    requests: 100_000,
};
/// The names of node-bin's threads that every put passes through, each with its measurement. The busiest of them bounds
/// the throughput on a machine with more cores.
const THREADS: [(&str, &str); 4] = [
    ("raft", "leader's Raft thread CPU per put (µs)"),
    ("raft-wal", "leader's WAL thread CPU per put (µs)"),
    ("raft-apply", "leader's apply thread CPU per put (µs)"),
    ("kv-flush", "leader's database thread CPU per put (µs)"),
];

pub const CASES: &[Case] = &[
    multi_round("put, 1 client", |server| {
        run_requests(server, "put", ONE_CLIENT)
    }),
    multi_round("put, 8 clients", |server| {
        run_requests(server, "put", EIGHT_CLIENTS)
    }),
    MANY_PUTS,
    MANY_RANGES,
    multi_round("serializable range, 1000 clients", |server| {
        run_requests(server, "serializable_range", MANY_CLIENTS)
    }),
    Case {
        members: 1,
        ..multi_round("put, 1 client, one member", |server| {
            run_requests(server, "put", ONE_CLIENT)
        })
    },
];

/// The cases of `bench tls`. With few clients, TLS makes little difference.
pub const TLS_CASES: &[Case] = &[MANY_PUTS, MANY_RANGES];

const MANY_PUTS: Case = multi_round("put, 1000 clients", |server| {
    run_requests(server, "put", MANY_CLIENTS)
});
const MANY_RANGES: Case = multi_round("linearizable range, 1000 clients", |server| {
    run_requests(server, "linearizable_range", MANY_CLIENTS)
});

/// How many clients send requests, and over how many connections.
#[derive(Clone, Copy)]
pub struct Concurrency {
    pub connections: usize,
    pub clients_per_connection: usize,
    /// The number of requests in a round. It is fixed, so that the faster server does not store more.
    pub requests: usize,
}

/// Sends one round of requests, and measures the CPU time of the servers.
pub fn run_requests(
    server: &Server,
    operation: &str,
    concurrency: Concurrency,
) -> Result<Vec<Measurement>> {
    let Concurrency {
        connections,
        clients_per_connection,
        requests,
    } = concurrency;
    let load = json!({
        "load": "calls",
        "operation": operation,
        "urls": server.endpoints[..connections.min(server.endpoints.len())],
        "authority": server.ca_cert,
        "connections": connections,
        "clients_per_connection": clients_per_connection,
        "value_bytes": VALUE_BYTES,
        "calls": requests,
    });
    let mut running_load = server.clients.start(&load)?;
    let cpu_before = server.cluster_cpu_seconds()?;
    let threads_before = thread_cpu_seconds(server.members[0])?;
    let result = LoadResult {
        measurements: running_load.wait_for_measurements()?,
        cpu_seconds: server.cluster_cpu_seconds()? - cpu_before,
    };
    let threads_after = thread_cpu_seconds(server.members[0])?;
    let request_count = result.measurement("/calls")?;
    let values = [
        request_count / result.measurement("/seconds")?,
        result.cpu_seconds * 1e6 / request_count.max(1.0),
        result.measurement("/latency_us/p50")?,
        result.measurement("/latency_us/p99")?,
    ];
    let mut measurements = standard_measurements(values);
    // Client TLS runs on other threads, so its table would only repeat these measurements.
    if operation == "put" && server.ca_cert.is_none() {
        measurements.extend(thread_measurements(
            &threads_before,
            &threads_after,
            request_count,
        ));
    }
    Ok(measurements)
}

/// The CPU time per put of each of the [`THREADS`]. Empty for etcd, which has no such threads.
fn thread_measurements(
    before: &BTreeMap<String, f64>,
    after: &BTreeMap<String, f64>,
    puts: f64,
) -> Vec<Measurement> {
    THREADS
        .into_iter()
        .filter_map(|(thread, name)| {
            let seconds = after.get(thread)? - before.get(thread)?;
            Some(Plain.measurement(name, seconds * 1e6 / puts.max(1.0)))
        })
        .collect()
}

/// Builds the measurements that every case reports.
pub fn standard_measurements([rate, cpu_us, median_us, p99_us]: [f64; 4]) -> Vec<Measurement> {
    vec![
        Rate.measurement("operations per second", rate),
        Cost.measurement("server CPU per operation (µs)", cpu_us),
        Cost.measurement("median latency (µs)", median_us),
        NoisyCost.measurement("p99 latency (µs)", p99_us),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_per_put_is_reported_only_for_the_listed_threads() {
        let sample = |seconds: f64| {
            BTreeMap::from(["raft-wal", "raft-snap"].map(|name| (name.to_owned(), seconds)))
        };
        let measurements = thread_measurements(&sample(1.0), &sample(1.5), 10_000.0);
        assert_eq!(measurements.len(), 1);
        assert_eq!(
            (measurements[0].name, measurements[0].value),
            (THREADS[1].1, 50.0)
        );
    }
}
