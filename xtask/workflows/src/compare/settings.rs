//! `cargo xtask compare settings`: starts Go's server and ours with the same command lines, environments and files.
//!
//! Both must start or both refuse, and the settings in the log line `starting an etcd server` must be equal. Each start
//! has a folder, ports on loopback and a data directory of its own, and ends as soon as its outcome is known. Differences
//! that are meant are listed in `known`. `misplaced` compares whom they let in.

mod cases;
mod known;
mod misplaced;
mod start;

use std::{
    fs,
    path::Path,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Instant,
};

use anyhow::{Result, bail};

use self::{
    cases::Case,
    known::Known,
    start::{StartResult, Started},
};
use crate::{cluster::free_ports, go_etcd::GoEtcd};

/// Cases that run at the same time.
const AT_ONCE: usize = 4;
/// Number of cases between two lines of progress.
const PROGRESS: usize = 50;

/// Runs the cases whose names contain `part`, and lists every difference.
pub fn compare(ours: &Path, go: &GoEtcd, part: &str) -> Result<()> {
    misplaced::compare(ours, &go.etcd, part)?;
    let mut cases = cases::all();
    cases.retain(|case| case.name.contains(part));
    println!(
        "== {} configurations for Go {} and ours",
        cases.len(),
        go.version
    );
    let folder = crate::tempdir()?;
    let (next, begun) = (AtomicUsize::new(0), Instant::now());
    let (differences, used) = (Mutex::new(Vec::new()), Mutex::new(Vec::new()));
    let work = || {
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(case) = cases.get(at) else { return };
            let dir = folder.path().join(at.to_string());
            match run(case, &dir, &go.etcd, ours) {
                Ok(known) => lock(&used).extend(known),
                Err(difference) => {
                    println!("{difference:#}\n");
                    lock(&differences).push(at);
                }
            }
            if (at + 1).is_multiple_of(PROGRESS) {
                println!("{} of {}, {:?}", at + 1, cases.len(), begun.elapsed());
            }
            // A failure does no harm: the parent directory is deleted at the end.
            let _ = fs::remove_dir_all(&dir);
        }
    };
    thread::scope(|threads| {
        for _ in 0..AT_ONCE {
            threads.spawn(work);
        }
    });
    let different = lock(&differences).len();
    if different > 0 {
        bail!("{different} configurations have another effect");
    }
    let used = lock(&used);
    let gone = known::ALL.iter().find(|known| !used.contains(known));
    match gone.filter(|_| part.is_empty()) {
        Some(known) => bail!("this difference is gone: {known}"),
        None => {
            let (count, took) = (cases.len(), begun.elapsed());
            println!("{count} configurations have the same effect, after {took:?}");
            Ok(())
        }
    }
}

/// Starts both servers, one after the other, on the same ports. Returns the known differences, or describes a new one.
fn run(case: &Case, dir: &Path, go: &Path, ours: &Path) -> Result<Vec<&'static Known>> {
    let ports = free_ports(3)?;
    let begin = |program: &Path, name: &str| start::start(case, program, &dir.join(name), &ports);
    let (theirs, own) = (begin(go, "go")?, begin(ours, "ours")?);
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
        let (value, own) = (value.to_string(), own.settings.get(name));
        (
            name.clone(),
            value,
            own.map_or("absent".into(), ToString::to_string),
        )
    });
    fields.filter(|(_, theirs, own)| theirs != own).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
