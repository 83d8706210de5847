//! `cargo xtask bench`: benchmarks node-bin and etcd in the same run.
//!
//! Each [`Benchmark`] has its own module; `requests` implements both the default benchmark and `tls`.
//!
//! The two servers run alternately, so that other load on the machine affects both. The measurements are medians over
//! the rounds, and ratios of those medians. The `report` module checks each ratio.

mod all;
mod backup;
mod chart;
mod clients;
mod du;
mod features;
mod generator;
mod kubernetes;
mod large;
mod lease;
mod links;
mod measurement;
mod nodes;
mod page;
mod pods;
mod proxy;
mod puts;
mod quiet;
mod ranges;
mod raw_codec;
mod replica;
mod report;
mod requests;
mod restarts;
mod rounds;
mod store;
mod storms;
mod tools;
mod top;
mod training;
mod transport;
pub mod usage;
mod watch;

use std::{path, time::Duration};

use anyhow::{Result, bail};
use serde_json::Value;
pub use training::train;
use xtask::cli::{self, Benchmark};

pub use self::{
    du::run_tool_json,
    links::throttle::{LinkShape, ThrottledRelays},
    storms::container::Container,
    usage::{anonymous_bytes, cpu_seconds},
};
use self::{
    report::{Reference, Report},
    rounds::Binaries,
};
use crate::workspace;

/// Runs the `bench` command.
pub fn bench(options: cli::Bench) -> Result<()> {
    let benchmark = options.part;
    let case = options.case;
    let json = options.json;
    let binaries = Binaries {
        // The paths must be absolute, because members run in a different working directory.
        server: options.server.map(path::absolute).transpose()?,
        baseline: options.against.map(path::absolute).transpose()?,
    };
    let has_no_case_or_baseline = case.is_none() && binaries.baseline.is_none();
    let has_no_options = has_no_case_or_baseline && binaries.server.is_none();

    let is_on_page =
        !matches!(&benchmark, Some(Benchmark::Store(store)) if !store.has_default_size());
    let page = workspace::read(&page::appendix_path())?;
    let name = benchmark.as_ref().map_or("", subcommand_name);
    let table = page::read(&page, format!("bench {name}").trim_end());
    let mut report = Report::new(match benchmark {
        Some(Benchmark::Backup) => Reference::WithoutBackup,
        Some(Benchmark::Tools) => Reference::EtcdTools,
        _ if binaries.baseline.is_some() => Reference::OtherBuild,
        _ => Reference::Page(table.ok().filter(|_| is_on_page).unwrap_or_default()),
    });
    let case_filter = case.as_deref().unwrap_or_default();
    let measure =
        |cases, use_tls, report| rounds::measure(cases, case_filter, use_tls, &binaries, report);
    match benchmark {
        Some(Benchmark::All { text }) if has_no_case_or_baseline && json.is_none() => {
            return all::bench(&text.unwrap_or_default(), &binaries);
        }
        Some(Benchmark::Features { seed, rounds }) if json.is_none() => {
            return features::bench(seed, rounds, case_filter, &binaries);
        }
        Some(Benchmark::Storms(options)) => {
            storms::bench(&options.into(), case_filter, &binaries, &mut report)
        }
        Some(Benchmark::Store(options)) if case.is_none() => {
            store::bench(&options, &binaries, &mut report)
        }
        Some(Benchmark::Large { keys }) if binaries.baseline.is_none() => {
            large::bench(keys, case_filter, &binaries, &mut report)
        }
        Some(Benchmark::Usage { keys }) => du::bench(keys, case_filter, &binaries, &mut report)
            .and_then(|()| top::bench(case_filter, &binaries, &mut report)),
        None => measure(requests::CASES, false, &mut report),
        Some(Benchmark::Tls) => measure(requests::TLS_CASES, true, &mut report),
        Some(Benchmark::Generator) => measure(generator::CASES, false, &mut report),
        Some(Benchmark::Nodes) => nodes::bench(case_filter, &binaries, &mut report),
        Some(Benchmark::Quiet) => quiet::bench(case_filter, &binaries, &mut report),
        Some(Benchmark::Ranges) => measure(ranges::CASES, false, &mut report),
        Some(Benchmark::Restarts { only_ours }) => {
            restarts::bench(case_filter, only_ours, &binaries, &mut report)
        }
        Some(Benchmark::Watch) => measure(watch::CASES, false, &mut report),
        Some(Benchmark::Lease) => measure(lease::CASES, false, &mut report),
        Some(Benchmark::Kubernetes) if case.is_none() => kubernetes::bench(&binaries, &mut report),
        Some(Benchmark::Backup) if has_no_case_or_baseline => backup::bench(&binaries, &mut report),
        Some(Benchmark::Links) => links::bench(case_filter, &binaries, &mut report),
        Some(Benchmark::Tools) if has_no_case_or_baseline => tools::bench(&binaries, &mut report),
        Some(Benchmark::Transport) if has_no_options => transport::bench(&mut report),
        Some(Benchmark::Replica) if has_no_options => replica::bench(&mut report),
        _ => bail!("`{name}` does not take these options"),
    }?;
    // If a case was skipped, `bench all` would mistake the file for the complete table.
    if let Some(path) = json.filter(|_| workspace::first_skip().is_none()) {
        workspace::write(&path, format!("{:#}\n", Value::from(&*report.cases)))?;
    }
    report.finish()
}

/// Returns the subcommand's name, which also identifies its table on the performance page.
fn subcommand_name(benchmark: &Benchmark) -> &'static str {
    match benchmark {
        Benchmark::All { .. } => "all",
        Benchmark::Tls => "tls",
        Benchmark::Generator => "generator",
        Benchmark::Kubernetes => "kubernetes",
        Benchmark::Nodes => "nodes",
        Benchmark::Quiet => "quiet",
        Benchmark::Backup => "backup",
        Benchmark::Transport => "transport",
        Benchmark::Links => "links",
        Benchmark::Replica => "replica",
        Benchmark::Ranges => "ranges",
        Benchmark::Restarts { .. } => "restarts",
        Benchmark::Watch => "watch",
        Benchmark::Large { .. } => "large",
        Benchmark::Lease => "lease",
        Benchmark::Features { .. } => "features",
        Benchmark::Tools => "tools",
        Benchmark::Usage { .. } => "usage",
        Benchmark::Store(_) => "store",
        Benchmark::Storms(_) => "storms",
    }
}

/// Returns the median: the greater of the two middle values for an even count, or 0 if there are none.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// Returns a quantile of the durations, in microseconds.
fn percentile(times: &mut [Duration], quantile: f64) -> f64 {
    times.sort_unstable();
    let index = (times.len() as f64 * quantile) as usize;
    let time = times.get(index.min(times.len().saturating_sub(1)));
    time.map_or(0.0, |time| time.as_secs_f64() * 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_independent_of_input_order() {
        assert_eq!(median(vec![9.0, 1.0, 3.0]), 3.0);
        assert_eq!(median(vec![2.0, 1.0]), 2.0);
        assert_eq!(median(Vec::new()), 0.0);
    }
}
