//! `cargo xtask compare settings`: starts Go's server and ours with the same command lines, environments and files.
//!
//! Both must start or both refuse, and the settings in the log line `starting an etcd server` must be equal. Each start
//! has a folder, ports on loopback and a data directory of its own, and ends as soon as its outcome is known. Differences
//! that are meant are listed in `known`. `misplaced` compares whom they let in.
//!
//! `deployments` runs real command lines and the manual with their real paths, and compares what took effect.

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
    known::Known,
    start::{StartResult, Started},
};
use crate::{cluster::free_ports, go_etcd::GoEtcd, sandbox};

/// Cases that run at the same time.
const AT_ONCE: usize = 4;
/// Number of cases between two lines of progress.
const PROGRESS: usize = 50;

/// Runs the cases whose names contain `part`, and lists every difference.
pub fn compare(ours: &Path, go: &GoEtcd, part: &str) -> Result<()> {
    if sandbox::is_inside() {
        return deployments::run_trial(&go.etcd);
    }
    deployments::compare(ours, part)?;
    misplaced::compare(ours, &go.etcd, part)?;
    let mut cases = cases::all();
    cases.retain(|case| case.name.contains(part));
    println!(
        "== {} configurations for Go {} and ours",
        cases.len(),
        go.version
    );
    let folder = crate::tempdir()?;
    let next = AtomicUsize::new(1);
    let begun = Instant::now();
    let outcomes = in_parallel(&cases, AT_ONCE, |case| {
        let number = next.fetch_add(1, Ordering::Relaxed);
        let dir = folder.path().join(number.to_string());
        let outcome = run(case, &dir, &go.etcd, ours);
        if let Err(difference) = &outcome {
            println!("{difference:#}\n");
        }
        if number.is_multiple_of(PROGRESS) {
            println!("{number} of {}, {:?}", cases.len(), begun.elapsed());
        }
        // A failure does no harm: the parent directory is deleted at the end.
        let _ = fs::remove_dir_all(&dir);
        outcome
    });
    let different = outcomes.iter().filter(|outcome| outcome.is_err()).count();
    if different > 0 {
        bail!("{different} configurations have another effect");
    }
    let used: Vec<_> = outcomes.into_iter().flatten().flatten().collect();
    let gone = known::ALL.iter().find(|known| !used.contains(known));
    match gone.filter(|_| part.is_empty()) {
        Some(known) => bail!("this difference is gone: {known}"),
        None => {
            let count = cases.len();
            let took = begun.elapsed();
            println!("{count} configurations have the same effect, after {took:?}");
            Ok(())
        }
    }
}

/// Starts both servers, one after the other, on the same ports. Returns the known differences, or describes a new one.
fn run(case: &Case, dir: &Path, go: &Path, ours: &Path) -> Result<Vec<&'static Known>> {
    let ports = free_ports(3)?;
    let begin = |program: &Path, name: &str| start::start(case, program, &dir.join(name), &ports);
    let theirs = begin(go, "go")?;
    let own = begin(ours, "ours")?;
    let mut known = Vec::new();
    for (what, theirs, own) in differences(&theirs, &own) {
        match known::find(&case.name, &what) {
            Some(difference) => known.push(difference),
            None => {
                bail!(
                    "{}\n  {what} at Go's: {theirs}\n  {what} at ours: {own}",
                    case.name
                );
            }
        }
    }
    Ok(known)
}

/// What differs, and its two values. Servers that refuse to start may do so before or after they log their settings.
fn differences(theirs: &Started, own: &Started) -> Vec<(String, String, String)> {
    if theirs.verdict != own.verdict {
        return vec![("verdict".into(), theirs.to_string(), own.to_string())];
    }
    if theirs.verdict == StartResult::Refuses {
        return Vec::new();
    }
    let fields = theirs.settings.iter().map(|(name, value)| {
        let value = value.to_string();
        let own = own.settings.get(name);
        (
            name.clone(),
            value,
            own.map_or("absent".into(), ToString::to_string),
        )
    });
    fields.filter(|(_, theirs, own)| theirs != own).collect()
}

/// Applies `work` to all items on this many threads. The results are in the order of the items.
fn in_parallel<T: Sync, R: Send>(
    items: &[T],
    threads: usize,
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let next = AtomicUsize::new(0);
    let worker = || {
        let mut results = Vec::new();
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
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
            results.extend(worker.join().unwrap_or_else(|it| panic::resume_unwind(it)));
        }
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}
