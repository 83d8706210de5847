//! `cargo xtask bench transport`: sends appends between two transports, and compares them with etcd's rafthttp and raw
//! TCP.
//!
//! Each variant is one process that runs both ends. This workspace's transport and raw TCP, which sends the same bytes,
//! are in the bench target of `transport-http`; etcd's transport is in `peers/bench`. The window is the number of
//! messages in flight; a window of one measures a round trip. A message is counted when the receiver's `process` is
//! called. The allocations that create the message are not counted.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use super::{
    measurement::{
        Kind::{Cost, Detail, Plain},
        Measurement,
    },
    report::Report,
};
use crate::{background::BackgroundProcess, go_etcd, workspace};

const ROUNDS: usize = 5;
/// Length of one run.
const RUN_DURATION: Duration = Duration::from_millis(300);
/// The payload size in bytes, and the number of messages in flight.
const CASES: [(usize, usize); 5] = [
    (256, 1),
    (1 << 20, 1),
    (256, 64),
    (1 << 20, 64),
    (256, 2048),
];

/// Runs the benchmark.
pub fn bench(report: &mut Report) -> Result<()> {
    let binary = workspace::build_bench("transport-http", "transport")?;
    let start = |mode| BackgroundProcess::start(workspace::new_command(&binary).arg(mode));
    let mut transport = start("transport")?;
    let mut tcp = start("tcp")?;
    let etcd = workspace::or_skip(go_etcd::build_peer("bench"))?;
    let etcd = etcd.map(|etcd| BackgroundProcess::start(&mut workspace::new_command(etcd)));
    let mut etcd = etcd.transpose()?;
    for (size, window) in CASES {
        // Each process reads a run's parameters from a line of stdin, and responds with one line of JSON.
        let run = |process: &mut BackgroundProcess| {
            process.write_line(&format!("{size} {window} {}", RUN_DURATION.as_millis()))?;
            let response = process.read_line()?;
            parse_measurements(&response).with_context(|| format!("no figures in `{response}`"))
        };
        let mut transport_rounds = Vec::new();
        let mut etcd_rounds = Vec::new();
        for _ in 0..ROUNDS {
            let mut measurements = run(&mut transport)?;
            measurements.push(Plain.measurement("raw TCP (µs)", run(&mut tcp)?[0].value));
            transport_rounds.push(measurements);
            etcd_rounds.extend(etcd.as_mut().map(run).transpose()?);
        }
        report.add(
            &format!("{}, {window} in flight", format_size(size)),
            &transport_rounds,
            &etcd_rounds,
        );
    }
    Ok(())
}

/// Parses a response into per-message costs. The first measurement is the time.
fn parse_measurements(response: &str) -> Option<Vec<Measurement>> {
    let response: Value = serde_json::from_str(response).ok()?;
    let messages = response["messages"].as_f64().filter(|count| *count > 0.0)?;
    let per_message = |name: &str| Some(response[name].as_f64()? / messages);
    Some(vec![
        Cost.measurement("time (µs)", per_message("ns")? / 1e3),
        Detail.measurement("CPU time (µs)", per_message("cpu_ns")? / 1e3),
        Detail.measurement("allocations", per_message("allocs")?),
    ])
}

fn format_size(bytes: usize) -> String {
    format!("{:.0}", bytesize::ByteSize(bytes as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_cpu_and_allocations_are_reported_per_message() {
        let parsed =
            parse_measurements(r#"{"messages":4,"ns":400,"cpu_ns":600,"allocs":2}"#).unwrap();
        assert!(
            parsed
                .iter()
                .map(|measurement| measurement.value)
                .eq([0.1, 0.15, 0.5])
        );
        assert!(parse_measurements(r#"{"messages":0,"ns":400,"cpu_ns":600,"allocs":2}"#).is_none());
        assert!(parse_measurements("").is_none());
    }

    #[test]
    fn sizes_are_formatted_with_binary_units() {
        assert_eq!(
            [256, 1 << 10, 1 << 20].map(format_size),
            ["256 B", "1 KiB", "1 MiB"]
        );
    }
}
