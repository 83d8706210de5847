//! `cargo xtask compare settings`: starts etcd and node-bin with the same command lines, environments and configuration
//! files.
//!
//! Either both must start or both must reject the configuration, and the settings in the log line `starting an etcd
//! server` must be equal. Each run has its own working directory, loopback ports and data directory, and is stopped as
//! soon as its outcome is known. Intentional differences are listed in `known`. `misplaced` compares which clients the
//! servers accept.
//!
//! `deployments` runs real-world command lines and the manual's examples with their real paths, and compares their
//! effects.

mod cases;
mod deployments;
mod known;
mod misplaced;
mod start;

use std::{
    fs, panic,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Instant,
};

use anyhow::{Result, bail};

use self::{
    cases::Case,
    known::KnownDifference,
    start::{StartOutcome, StartResult},
};
use crate::{cluster::free_ports, go_etcd::GoEtcd, sandbox};

/// Number of cases that run concurrently.
const CONCURRENCY: usize = 4;
/// Number of cases between progress messages.
const PROGRESS_INTERVAL: usize = 50;

/// Runs the cases whose names contain `filter`, and lists every difference.
pub fn compare(node_bin: &Path, etcd: &GoEtcd, filter: &str) -> Result<()> {
    if sandbox::is_inside() {
        return deployments::run_case(&etcd.etcd);
    }
    deployments::compare(node_bin, filter)?;
    misplaced::compare(node_bin, &etcd.etcd, filter)?;
    let mut cases = cases::all();
    cases.retain(|case| case.name.contains(filter));
    println!(
        "== {} configurations for Go {} and ours",
        cases.len(),
        etcd.version
    );
    let temp_dir = crate::tempdir()?;
    let next_number = AtomicUsize::new(1);
    let started = Instant::now();
    let outcomes = parallel_map(&cases, CONCURRENCY, |case| {
        let number = next_number.fetch_add(1, Ordering::Relaxed);
        let dir = temp_dir.path().join(number.to_string());
        let outcome = run(case, &dir, &etcd.etcd, node_bin);
        if let Err(difference) = &outcome {
            println!("{difference:#}\n");
        }
        if number.is_multiple_of(PROGRESS_INTERVAL) {
            println!("{number} of {}, {:?}", cases.len(), started.elapsed());
        }
        // Failure is harmless: the parent directory is deleted at the end.
        let _ = fs::remove_dir_all(&dir);
        outcome
    });
    let mismatch_count = outcomes.iter().filter(|outcome| outcome.is_err()).count();
    if mismatch_count > 0 {
        bail!("{mismatch_count} configurations have another effect");
    }
    let observed_differences: Vec<_> = outcomes.into_iter().flatten().flatten().collect();
    let obsolete = known::ALL
        .iter()
        .find(|known| !observed_differences.contains(known));
    match obsolete.filter(|_| filter.is_empty()) {
        Some(known) => bail!("this difference is gone: {known}"),
        None => {
            let count = cases.len();
            let elapsed = started.elapsed();
            println!("{count} configurations have the same effect, after {elapsed:?}");
            Ok(())
        }
    }
}

/// Starts both servers, one after the other, on the same ports. Returns the known differences, or an error that
/// describes a new one.
fn run(
    case: &Case,
    dir: &Path,
    etcd: &Path,
    node_bin: &Path,
) -> Result<Vec<&'static KnownDifference>> {
    let ports = free_ports(3)?;
    let start_server =
        |binary: &Path, name: &str| start::start(case, binary, &dir.join(name), &ports);
    let etcd_run = start_server(etcd, "go")?;
    let node_bin_run = start_server(node_bin, "ours")?;
    let mut known_differences = Vec::new();
    for (field, etcd_value, node_bin_value) in differences(&etcd_run, &node_bin_run) {
        match known::find(&case.name, &field) {
            Some(difference) => known_differences.push(difference),
            None => {
                bail!(
                    "{}\n  {field} at Go's: {etcd_value}\n  {field} at ours: {node_bin_value}",
                    case.name
                );
            }
        }
    }
    Ok(known_differences)
}

/// Each field that differs, with its two values. A server that rejects its configuration may do so before or after
/// logging its settings.
fn differences(
    etcd_run: &StartOutcome,
    node_bin_run: &StartOutcome,
) -> Vec<(String, String, String)> {
    if etcd_run.verdict != node_bin_run.verdict {
        return vec![(
            "verdict".into(),
            etcd_run.to_string(),
            node_bin_run.to_string(),
        )];
    }
    if etcd_run.verdict == StartResult::Refuses {
        return Vec::new();
    }
    let fields = etcd_run.settings.iter().map(|(name, value)| {
        let value = value.to_string();
        let node_bin_value = node_bin_run.settings.get(name);
        (
            name.clone(),
            value,
            node_bin_value.map_or("absent".into(), ToString::to_string),
        )
    });
    fields
        .filter(|(_, etcd_value, node_bin_value)| etcd_value != node_bin_value)
        .collect()
}

/// Applies `work` to all items on `threads` threads. The results are in the order of the items.
fn parallel_map<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let next_index = AtomicUsize::new(0);
    let worker = || {
        let mut results = Vec::new();
        loop {
            let index = next_index.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else {
                return results;
            };
            results.push((index, work(item)));
        }
    };
    let mut results = Vec::new();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..threads).map(|_| scope.spawn(worker)).collect();
        for worker in workers {
            results.extend(
                worker
                    .join()
                    .unwrap_or_else(|payload| panic::resume_unwind(payload)),
            );
        }
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
