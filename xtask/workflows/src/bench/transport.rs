//! `cargo xtask bench transport`: appends between two transports, compared with Go's transport and raw TCP.
//!
//! Each variant is one process with both ends. Our transport and raw TCP, which sends the same bytes, are in the bench
//! target of `transport-http`; Go's is `peers/bench`. The window is the number of messages in flight; a window of one
//! measures a round trip. A message counts when the receiver's `process` is called. The allocations that create the
//! message do not count.

use std::time::Duration;

use serde_json::{Value, json};

use super::median;
use crate::{
    background::Background,
    go_etcd,
    workspace::{self, Outcome},
};

const ROUNDS: usize = 5;
/// Length of one run.
const RUN: Duration = Duration::from_millis(300);
/// Payloads in bytes.
const SIZES: [usize; 6] = [64, 256, 1 << 10, 4 << 10, 64 << 10, 1 << 20];
/// Messages in flight, and the largest payload for this window.
const WINDOWS: [(usize, usize); 3] = [(1, 1 << 20), (64, 1 << 20), (2048, 16 << 10)];

/// A benchmark program with the label of its figures. It reads a run from each line of stdin and answers with one line
/// of JSON.
type Bencher = (&'static str, Background);

/// The cost of one message.
#[derive(Clone, Copy, Debug)]
struct Figures {
    ns: f64,
    cpu_ns: f64,
    allocs: f64,
}

/// Runs the workflow.
pub fn bench() -> Outcome<Vec<Value>> {
    let ours = workspace::build_bench("transport-http", "transport")?;
    let start = |mode| Background::start(workspace::program(&ours).arg(mode));
    let mut benchers = vec![("ours", start("transport")?), ("tcp", start("tcp")?)];
    match go_etcd::build_peer("bench") {
        Ok(go) => benchers.push(("go", Background::start(&mut workspace::program(go))?)),
        Err(reason) => workspace::skip(reason)?,
    }
    println!(
        "{:<16} {:<5} {:>11} {:>9} {:>11} {:>8}  ours is",
        "case", "", "ns", "MB/s", "CPU ns", "allocs"
    );
    let mut results = Vec::new();
    for (window, largest) in WINDOWS {
        for size in SIZES.into_iter().filter(|size| *size <= largest) {
            let medians = measure(&mut benchers, size, window)?;
            report(&benchers, size, window, &medians, &mut results);
        }
    }
    Ok(results)
}

/// The medians of all variants for one case.
fn measure(benchers: &mut [Bencher], size: usize, window: usize) -> Outcome<Vec<Figures>> {
    let mut rounds = vec![Vec::new(); benchers.len()];
    for _ in 0..ROUNDS {
        for ((name, program), figures) in benchers.iter_mut().zip(&mut rounds) {
            program.say(&format!("{size} {window} {}", RUN.as_millis()))?;
            let answer = program.line()?;
            let found = self::figures(&answer);
            figures.push(found.ok_or_else(|| format!("{name}: no figures in `{answer}`"))?);
        }
    }
    let of = |figures: &[Figures], field: fn(&Figures) -> f64| {
        median(figures.iter().map(field).collect())
    };
    let medians = rounds.iter().map(|figures| Figures {
        ns: of(figures, |f| f.ns),
        cpu_ns: of(figures, |f| f.cpu_ns),
        allocs: of(figures, |f| f.allocs),
    });
    Ok(medians.collect())
}

fn figures(answer: &str) -> Option<Figures> {
    let answer: Value = serde_json::from_str(answer).ok()?;
    let messages = answer["messages"].as_f64().filter(|count| *count > 0.0)?;
    let per_message = |name: &str| Some(answer[name].as_f64()? / messages);
    Some(Figures {
        ns: per_message("ns")?,
        cpu_ns: per_message("cpu_ns")?,
        allocs: per_message("allocs")?,
    })
}

fn report(
    benchers: &[Bencher],
    size: usize,
    window: usize,
    medians: &[Figures],
    results: &mut Vec<Value>,
) {
    let case = format!("{} x {window}", shown(size));
    let ours = medians[0].ns;
    for ((name, _), figures) in benchers.iter().zip(medians) {
        let mb_per_s = size as f64 * 1e3 / figures.ns;
        let ratio = match *name {
            "ours" => String::new(),
            other => format!("{:.2} x {other}", figures.ns / ours),
        };
        println!(
            "{:<16} {:<5} {:>11.0} {mb_per_s:>9.0} {:>11.0} {:>8.2}  {ratio}",
            if *name == "ours" { &case } else { "" },
            name,
            figures.ns,
            figures.cpu_ns,
            figures.allocs,
        );
        results.push(json!({
            "case": case,
            "size": size,
            "window": window,
            "impl": name,
            "ns_per_msg": figures.ns,
            "mb_per_s": mb_per_s,
            "allocs_per_msg": figures.allocs,
            "cpu_ns_per_msg": figures.cpu_ns,
        }));
    }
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
        assert_eq!((read.ns, read.cpu_ns, read.allocs), (100.0, 150.0, 0.5));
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
