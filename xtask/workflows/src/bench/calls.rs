//! `cargo xtask bench [tls]`: puts and ranges of one key, as fast as our members and Go's respond.
//!
//! A single client puts at the leader, because a put at a follower takes one more hop. Many clients are spread over all
//! members.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::{
    figure::{
        Figure,
        Kind::{Cost, NoisyCost, Rate},
    },
    rounds::{Case, Server, rounds},
};

/// Length of one round.
const ROUND: Duration = Duration::from_secs(3);
/// Time at the start of a round that is not measured.
const WARM_UP: Duration = Duration::from_millis(500);
/// Size of a value.
pub const VALUE_BYTES: usize = 256;
/// Number of connections and of clients for each, if there are many.
pub const MANY: (usize, usize) = (100, 10);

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
    let measured = server.clients.run(&load, || server.cpu_seconds_of_all())?;
    let calls = measured.figure("/calls")?;
    let values = [
        calls / measured.figure("/seconds")?,
        measured.cpu_seconds * 1e6 / calls.max(1.0),
        measured.figure("/latency_us/p50")?,
        measured.figure("/latency_us/p99")?,
    ];
    Ok(named(values))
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
