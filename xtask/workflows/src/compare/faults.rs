//! `cargo xtask compare faults`: who is served while one of three members has a fault, at ours and at Go's.
//!
//! Each row of the table is a fault, the role of the faulty member, and a load. It runs with a new cluster of our
//! server and then with one of Go's, both with their default settings. [`fault`] makes and heals the fault, [`observe`]
//! has the clients, and [`verdict`] compares what they saw.
//!
//! Each fault but `stall` has four rows: at the `leader` and at a `follower`, in a `quiet` cluster (two puts) and a
//! `busy` one (up to 40 puts a second). It lasts 16 s. The servers have their default settings. Their data is in
//! memory, and their logs are in `target/faults/`.
//!
//! | fault | what happens to the member |
//! |---|---|
//! | `full` | another file fills its disk; then 80 MB of puts use up the space that its WAL has reserved |
//! | `slow` | each sync takes 250 ms |
//! | `hang` | no sync returns |
//! | `stall` | no sync of a follower returns for 1.5, 3 and 5 s. Its clients know only this member, and repeat no call |
//! | `pause` | its process is stopped |
//! | `cut` | it exchanges no byte with its peers; clients still reach it |
//! | `wipe` | it starts with an empty directory, and its flags name only itself, as those of kubeadm's first member do |
//!
//! Putters, a reader, a watcher and a lease holder begin at the faulty member and move on after an error. A call times
//! out after 1.5 s. A member that ends is started again. A row fails if:
//!
//! - ours loses an acknowledged put, answers a stale read, misses an event or does not recover, whatever Go's does;
//! - the clients of `stall` get an error that Go's do not get;
//! - ours loses a renewed lease that Go's keeps, or keeps an abandoned one over 6 s longer;
//! - a call, an event or the recovery takes over 3 s longer than at Go's;
//! - a probe misleads over 3 s longer than Go's: `/health`, `/readyz` or gRPC health passes while reads fail, or
//!   `/livez` fails while they work.
//!
//! Elections are random and cores are shared, so a row gets a second try for all but the first reason. The last table
//! names those rows.

pub mod fault;
mod observe;
mod probes;
mod stalls;
mod verdict;

use std::{
    fmt,
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use tokio::runtime::Handle;
use xtask::cli;

use self::{
    fault::{Fault, FaultyCluster, Role},
    observe::{Load, Observers},
    verdict::ClientRecord,
};
use crate::{
    go_etcd::{COMPARED, GoEtcd},
    sandbox, workspace,
};

/// How long a fault lasts: a wait until its end is longer than any that [`verdict`] tolerates.
const FAULT_TIME: Duration = Duration::from_secs(16);
/// Rows that run at the same time. They mostly wait.
const AT_ONCE: usize = 3;
/// The rows of `--short`: one of each fault.
const SHORT: [&str; 7] = [
    "full follower quiet",
    "slow leader busy",
    "hang leader quiet",
    "stall follower busy",
    "pause leader busy",
    "cut follower busy",
    "wipe follower quiet",
];

#[derive(Clone, Copy)]
struct Row {
    fault: Fault,
    role: Role,
    load: Load,
}

/// How a row ended.
enum Ending {
    Passed,
    PassedSecondTry,
    Failed(String),
}

/// Runs the rows whose names contain a text.
pub fn compare(options: cli::CompareFaults) -> Result<()> {
    let text = options.text.unwrap_or_default();
    let is_short = options.short;
    let rows = select(&text, is_short)?;
    let needed = sandbox::check().and_then(|()| GoEtcd::obtain(COMPARED));
    let Some(go) = workspace::or_skip(needed)? else {
        return Ok(());
    };
    let server = workspace::given_or_built_server(options.server)?;
    if sandbox::is_inside() {
        sandbox::set_up()?;
        return run_table(rows, &server, &go, !options.no_timings);
    }
    let mut again = sandbox::command()?;
    again.args(["compare", "faults", &text, "--server"]);
    again.arg(server).args(is_short.then_some("--short"));
    sandbox::run(again.args(options.no_timings.then_some("--no-timings")))
}

/// The rows whose names contain `text`. Neighbours have different faults, so the costly ones do not run together.
fn select(text: &str, is_short: bool) -> Result<Vec<Row>> {
    let mut rows = Vec::new();
    for load in [Load::Quiet, Load::Busy] {
        for role in [Role::Leader, Role::Follower] {
            rows.extend(Fault::ALL.map(|fault| Row { fault, role, load }));
        }
    }
    rows.push(Row {
        fault: Fault::Stall,
        role: Role::Follower,
        load: Load::Busy,
    });
    rows.retain(|row| {
        let name = row.to_string();
        name.contains(text) && (!is_short || SHORT.contains(&&*name))
    });
    if rows.is_empty() {
        bail!(
            "no row contains `{text}`; rows have names like `{}`",
            SHORT[0]
        );
    }
    Ok(rows)
}

fn run_table(all: Vec<Row>, server: &Path, go: &GoEtcd, judges_timings: bool) -> Result<()> {
    let mut rows = Vec::new();
    for row in all {
        let possible = row.fault.check().with_context(|| format!("{row}"));
        rows.extend(workspace::or_skip(possible)?.map(|()| row));
    }
    let count = rows.len();
    if count == 0 {
        return Ok(());
    }
    println!(
        "== {count} faults at Go {} and at ours, {AT_ONCE} at a time; each takes about a minute",
        go.version
    );
    let next = AtomicUsize::new(0);
    let done = AtomicUsize::new(0);
    let runtime = Handle::current();
    let begun = Instant::now();
    let work = || {
        let _entered = runtime.enter();
        let mut endings = Vec::new();
        while let Some(&row) = rows.get(next.fetch_add(1, Ordering::Relaxed)) {
            let ending = run_row(row, server, &go.etcd, judges_timings);
            endings.push((
                row,
                ending.unwrap_or_else(|why| Ending::Failed(format!("{why:#}"))),
            ));
            let done = done.fetch_add(1, Ordering::Relaxed) + 1;
            println!("{done} of {count}, {} s", begun.elapsed().as_secs());
        }
        endings
    };
    let endings: Result<Vec<_>, _> = thread::scope(|threads| {
        let workers: Vec<_> = (0..AT_ONCE).map(|_| threads.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join()).collect()
    });
    let endings = endings.ok().context("a row panicked")?;
    summarize(endings.into_iter().flatten().collect())
}

fn summarize(mut endings: Vec<(Row, Ending)>) -> Result<()> {
    endings.sort_by_key(|(row, _)| row.to_string());
    println!();
    let mut failed = 0;
    for (row, ending) in &endings {
        let result = match ending {
            Ending::Passed => "passed".into(),
            Ending::PassedSecondTry => "passed at the second try".into(),
            Ending::Failed(why) => {
                failed += 1;
                format!("FAILED: {why}")
            }
        };
        println!("{:<22} {result}", row.to_string());
    }
    match failed {
        0 => Ok(()),
        _ => bail!(
            "{failed} of {} rows failed; the logs of the members are in {}",
            endings.len(),
            workspace::folder("faults")?.display()
        ),
    }
}

fn run_row(row: Row, server: &Path, go: &Path, judges_timings: bool) -> Result<Ending> {
    let mut worse = Vec::new();
    for (attempt, passed) in [(1, Ending::Passed), (2, Ending::PassedSecondTry)] {
        let at = |program, name| {
            let logs = format!("faults/{row}/{name}-{attempt}").replace(' ', "-");
            let seen = run(row, program, &workspace::folder(&logs)?);
            seen.with_context(|| format!("the run with {name} broke off"))
        };
        let own = at(server, "ours")?;
        if !judges_timings && own.wrong.is_empty() && own.errors.is_empty() && !own.lost_lease {
            return Ok(passed);
        }
        let theirs = at(go, "go")?;
        if judges_timings && theirs.put >= FAULT_TIME.mul_f32(0.75) {
            // Then ours could not be worse.
            let took = theirs.put;
            bail!("a put at Go's took {took:?}: its majority did not work");
        }
        let title = format!("{row}, try {attempt}");
        println!("\n{}", verdict::table(&title, &own, &theirs));
        worse = match judges_timings {
            true => verdict::worse(&own, &theirs),
            false => verdict::losses(&own, &theirs),
        };
        if worse.is_empty() {
            return Ok(passed);
        }
        if !own.wrong.is_empty() {
            break;
        }
    }
    Ok(Ending::Failed(worse.join("; ")))
}

/// Takes a new cluster of one server through the fault of a row.
fn run(row: Row, program: &Path, logs: &Path) -> Result<ClientRecord> {
    let mut cluster = FaultyCluster::start(program, row.fault, row.role, logs)?;
    if row.fault == Fault::Stall {
        return stalls::run(cluster);
    }
    let mut observers = Observers::start(&cluster.endpoints(), row.load)?;
    cluster.make_fault()?;
    observers.fault_is_made();
    sleep(FAULT_TIME / 2);
    let ended = cluster.restart_if_ended()?;
    sleep(FAULT_TIME / 2);
    observers.stop_probes();
    cluster.heal()?;
    let recovery = cluster.recover();
    let mut seen = observers.finish(recovery.is_ok())?;
    seen.ended = ended;
    match recovery {
        Ok(took) => seen.recovery = took,
        Err(why) => seen.wrong.push(format!("{why:#}")),
    }
    Ok(seen)
}

impl fmt::Display for Row {
    fn fmt(&self, out: &mut fmt::Formatter) -> fmt::Result {
        let name = format!("{:?} {:?} {:?}", self.fault, self.role, self.load);
        out.write_str(&name.to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_text_selects_rows() {
        let count = |text, is_short| select(text, is_short).map(|rows| rows.len());
        assert_eq!(count("", false).unwrap(), 25);
        assert_eq!(count("hang leader", false).unwrap(), 2);
        assert_eq!(count("", true).unwrap(), SHORT.len());
        assert!(count("flood", false).is_err());
    }
}
