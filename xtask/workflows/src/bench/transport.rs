//! `cargo xtask bench transport`: appends between two transports, compared with Go's transport and raw TCP.
//!
//! Each variant is one process with both ends. Our transport and raw TCP, which sends the same bytes, are in the bench
//! target of `transport-http`; Go's is `peers/bench`. The window is the number of messages in flight; a window of one
//! measures a round trip. A message counts when the receiver's `process` is called. The allocations that create the
//! message do not count.

use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::Value;

use super::{
    figure::{
        Figure,
        Kind::{Cost, Detail, Plain},
    },
    report::Report,
};
use crate::{background::Background, go_etcd, workspace};

const ROUNDS: usize = 5;
/// Length of one run.
const RUN: Duration = Duration::from_millis(300);
/// Payloads in bytes.
const SIZES: [usize; 6] = [64, 256, 1 << 10, 4 << 10, 64 << 10, 1 << 20];
/// Messages in flight, and the largest payload for this window.
const WINDOWS: [(usize, usize); 3] = [(1, 1 << 20), (64, 1 << 20), (2048, 16 << 10)];

/// Runs the workflow.
pub fn bench(report: &mut Report) -> Result<()> {
    let program = workspace::build_bench("transport-http", "transport")?;
    let start = |mode| Background::start(workspace::program(&program).arg(mode));
    let mut ours = start("transport")?;
    let mut tcp = start("tcp")?;
    let go = workspace::or_skip(go_etcd::build_peer("bench"))?;
    let go = go.map(|go| Background::start(&mut workspace::program(go)));
    let mut go = go.transpose()?;
    for (window, largest) in WINDOWS {
        for size in SIZES.into_iter().filter(|size| *size <= largest) {
            // A program reads a run from each line of stdin, and answers with one line of JSON.
            let run = |program: &mut Background| {
                program.say(&format!("{size} {window} {}", RUN.as_millis()))?;
                let answer = program.line()?;
                figures(&answer).with_context(|| format!("no figures in `{answer}`"))
            };
            let mut of_ours = Vec::new();
            let mut of_go = Vec::new();
            for _ in 0..ROUNDS {
                let mut figures = run(&mut ours)?;
                figures.push(Plain.of("raw TCP (µs)", run(&mut tcp)?[0].value));
                of_ours.push(figures);
                of_go.extend(go.as_mut().map(run).transpose()?);
            }
            report.add(
                &format!("{}, {window} in flight", shown(size)),
                &of_ours,
                &of_go,
            );
        }
    }
    Ok(())
}

/// The cost of one message. The time is first.
fn figures(answer: &str) -> Option<Vec<Figure>> {
    let answer: Value = serde_json::from_str(answer).ok()?;
    let messages = answer["messages"].as_f64().filter(|count| *count > 0.0)?;
    let per_message = |name: &str| Some(answer[name].as_f64()? / messages);
    Some(vec![
        Cost.of("time (µs)", per_message("ns")? / 1e3),
        Detail.of("CPU time (µs)", per_message("cpu_ns")? / 1e3),
        Detail.of("allocations", per_message("allocs")?),
    ])
}

fn shown(bytes: usize) -> String {
    match bytes {
        0..0x400 => format!("{bytes} B"),
        0x400..0x10_0000 => format!("{} KiB", bytes >> 10),
        _ => format!("{} MiB", bytes >> 20),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_are_per_message() {
        let read = figures(r#"{"messages":4,"ns":400,"cpu_ns":600,"allocs":2}"#).unwrap();
        assert!(read.iter().map(|figure| figure.value).eq([0.1, 0.15, 0.5]));
        assert!(figures(r#"{"messages":0,"ns":400,"cpu_ns":600,"allocs":2}"#).is_none());
        assert!(figures("").is_none());
    }

    #[test]
    fn sizes_are_shown_in_their_unit() {
        assert_eq!(
            SIZES.map(shown),
            ["64 B", "256 B", "1 KiB", "4 KiB", "64 KiB", "1 MiB"]
        );
    }
}
