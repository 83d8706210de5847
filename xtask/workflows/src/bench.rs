//! `cargo xtask bench`: measures our server and Go's in the same run.
//!
//! Each [`Benchmark`] is a module; `calls` has the default one and `tls`.
//!
//! Both servers take turns, so that other load on the machine slows both. The figures are medians over the rounds and
//! ratios of these medians. The module `report` judges each ratio.

mod all;
mod backup;
mod calls;
mod chart;
mod clients;
mod du;
mod figure;
mod generator;
mod kubernetes;
mod large;
mod lease;
mod links;
mod nodes;
mod page;
mod pods;
mod quiet;
mod ranges;
mod reading;
mod replica;
mod report;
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
mod writing;

use std::{path, time::Duration};

use anyhow::{Result, bail};
use serde_json::Value;
pub use training::train;
use xtask::cli::{self, Benchmark};

pub use self::{
    du::json_of,
    links::wire::{Shape, Wires},
    storms::container::Container,
    usage::{cpu_seconds, own_bytes},
};
use self::{
    report::{Reference, Report},
    rounds::Programs,
};
use crate::workspace;

/// Runs the workflow.
pub fn bench(options: cli::Bench) -> Result<()> {
    let what = options.part;
    let case = options.case;
    let json = options.json;
    let programs = Programs {
        // The paths must be absolute, because members run in a different working directory.
        server: options.server.map(path::absolute).transpose()?,
        against: options.against.map(path::absolute).transpose()?,
    };
    let names_no_other = case.is_none() && programs.against.is_none();
    let has_no_options = names_no_other && programs.server.is_none();

    let is_on_page = !matches!(&what, Some(Benchmark::Store(store)) if !store.has_default_size());
    let page = workspace::read(&page::path())?;
    let name = what.as_ref().map_or("", name);
    let table = page::read(&page, format!("bench {name}").trim_end());
    let mut report = Report::new(match what {
        Some(Benchmark::Backup) => Reference::WithoutBackup,
        Some(Benchmark::Tools) => Reference::GoTools,
        _ if programs.against.is_some() => Reference::OtherBuild,
        _ => Reference::Page(table.ok().filter(|_| is_on_page).unwrap_or_default()),
    });
    let part = case.as_deref().unwrap_or_default();
    let measure = |cases, secure, report| rounds::measure(cases, part, secure, &programs, report);
    match what {
        Some(Benchmark::All { text }) if names_no_other && json.is_none() => {
            return all::bench(&text.unwrap_or_default(), &programs);
        }
        Some(Benchmark::Storms(options)) => {
            storms::bench(&options.into(), part, &programs, &mut report)
        }
        Some(Benchmark::Store(options)) if case.is_none() => {
            store::bench(&options, &programs, &mut report)
        }
        Some(Benchmark::Large { keys }) if programs.against.is_none() => {
            large::bench(keys, part, &programs, &mut report)
        }
        Some(Benchmark::Usage { keys }) => du::bench(keys, part, &programs, &mut report)
            .and_then(|()| top::bench(part, &programs, &mut report)),
        None => measure(calls::CASES, false, &mut report),
        Some(Benchmark::Tls) => measure(calls::CASES, true, &mut report),
        Some(Benchmark::Generator) => measure(generator::CASES, false, &mut report),
        Some(Benchmark::Nodes) => nodes::bench(part, &programs, &mut report),
        Some(Benchmark::Quiet) => quiet::bench(part, &programs, &mut report),
        Some(Benchmark::Ranges) => measure(ranges::CASES, false, &mut report),
        Some(Benchmark::Restarts { only_ours }) => {
            restarts::bench(part, only_ours, &programs, &mut report)
        }
        Some(Benchmark::Watch) => measure(watch::CASES, false, &mut report),
        Some(Benchmark::Lease) => measure(lease::CASES, false, &mut report),
        Some(Benchmark::Kubernetes) if case.is_none() => kubernetes::bench(&programs, &mut report),
        Some(Benchmark::Backup) if names_no_other => backup::bench(&programs, &mut report),
        Some(Benchmark::Links) => links::bench(part, &programs, &mut report),
        Some(Benchmark::Tools) if names_no_other => tools::bench(&programs, &mut report),
        Some(Benchmark::Transport) if has_no_options => transport::bench(&mut report),
        Some(Benchmark::Replica) if has_no_options => replica::bench(&mut report),
        _ => bail!("`{name}` does not take these options"),
    }?;
    // With a case missing, `bench all` would take the file for the whole table.
    if let Some(path) = json.filter(|_| workspace::first_skip().is_none()) {
        workspace::write(&path, format!("{:#}\n", Value::from(&*report.cases)))?;
    }
    report.conclude()
}

/// The sub-verb, which also names the table on the page.
fn name(benchmark: &Benchmark) -> &'static str {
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
        Benchmark::Tools => "tools",
        Benchmark::Usage { .. } => "usage",
        Benchmark::Store(_) => "store",
        Benchmark::Storms(_) => "storms",
    }
}

/// The median; of an even number of values the greater of the two in the middle. 0 without values.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

/// A quantile of times, in microseconds.
fn percentile(times: &mut [Duration], part: f64) -> f64 {
    times.sort_unstable();
    let at = (times.len() as f64 * part) as usize;
    let time = times.get(at.min(times.len().saturating_sub(1)));
    time.map_or(0.0, |time| time.as_secs_f64() * 1e6)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_does_not_care_for_order() {
        assert_eq!(median(vec![9.0, 1.0, 3.0]), 3.0);
        assert_eq!(median(vec![2.0, 1.0]), 2.0);
        assert_eq!(median(Vec::new()), 0.0);
    }
}
