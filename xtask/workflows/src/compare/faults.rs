//! `cargo xtask compare faults`: compares the availability of node-bin and etcd while one of three members has a fault.
//!
//! Each row of the table combines a fault, the role of the faulty member, and a load. It runs against a new node-bin
//! cluster and then against a new etcd cluster, both with default settings. [`fault`] injects and heals the fault,
//! [`observe`] runs the clients, and [`verdict`] compares what they observed.
//!
//! Every fault except `stall` has four rows: on the `leader` or on a `follower`, in a `quiet` cluster (two puts) or a
//! `busy` one (up to 40 puts a second). A fault lasts 16 s. The servers keep their data in memory, and their logs are
//! in `target/faults/`.
//!
//! | fault | what happens to the member |
//! |---|---|
//! | `full` | another file fills its disk; then 80 MB of puts use up the space that its WAL has reserved |
//! | `slow` | each sync takes 250 ms |
//! | `hang` | every sync blocks indefinitely |
//! | `stall` | a follower's syncs block for 1.5, 3 and 5 s. Its clients know only this member, and do not retry requests |
//! | `pause` | its process is suspended |
//! | `cut` | it is partitioned from its peers; clients can still reach it |
//! | `wipe` | it starts with an empty data directory, and with flags that list only itself, like kubeadm's first member |
//!
//! Writers, a reader, a watcher and a lease holder start on the faulty member and fail over after an error. A request
//! times out after 1.5 s. A member that exits is restarted. A row fails if:
//!
//! - node-bin loses an acknowledged put, serves a stale read, misses an event or does not recover, even if etcd does
//!   too;
//! - the clients of `stall` get an error that etcd's clients do not get;
//! - node-bin loses a renewed lease that etcd retains, or retains an abandoned one over 6 s longer;
//! - a request, an event or the recovery takes over 3 s longer than with etcd;
//! - a probe is wrong for over 3 s longer than etcd's: a health check passes while reads fail (`/health`, `/readyz`,
//!   gRPC health), or `/livez` fails while they succeed.
//!
//! Elections are random and CPU cores are shared, so a row that fails for any reason but the first is retried once. The
//! final table lists those rows.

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
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    sandbox, workspace,
};

/// How long a fault lasts. A client that blocks for the whole fault exceeds every tolerance in [`verdict`].
const FAULT_DURATION: Duration = Duration::from_secs(16);
/// Number of rows that run concurrently. They spend most of their time waiting.
const CONCURRENCY: usize = 3;
/// The rows that `--short` runs: one per fault.
const SHORT_ROWS: [&str; 7] = [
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

/// The outcome of a row.
enum Outcome {
    Passed,
    PassedOnRetry,
    Failed(String),
}

/// Runs the rows whose names contain the filter text.
pub fn compare(options: cli::CompareFaults) -> Result<()> {
    let filter = options.text.unwrap_or_default();
    let is_short = options.short;
    let rows = select_rows(&filter, is_short)?;
    let prerequisites = sandbox::check().and_then(|()| GoEtcd::obtain(REFERENCE_RELEASE));
    let Some(etcd) = workspace::or_skip(prerequisites)? else {
        return Ok(());
    };
    let server = workspace::resolve_server_binary(options.server)?;
    if sandbox::is_inside() {
        sandbox::set_up()?;
        return run_table(rows, &server, &etcd, !options.no_timings);
    }
    let mut sandboxed_command = sandbox::command()?;
    sandboxed_command.args(["compare", "faults", &filter, "--server"]);
    sandboxed_command
        .arg(server)
        .args(is_short.then_some("--short"));
    sandbox::run(sandboxed_command.args(options.no_timings.then_some("--no-timings")))
}

/// The rows whose names contain `filter`. Adjacent rows have different faults, so the expensive ones do not run
/// together.
fn select_rows(filter: &str, is_short: bool) -> Result<Vec<Row>> {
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
        name.contains(filter) && (!is_short || SHORT_ROWS.contains(&&*name))
    });
    if rows.is_empty() {
        bail!(
            "no row contains `{filter}`; rows have names like `{}`",
            SHORT_ROWS[0]
        );
    }
    Ok(rows)
}

fn run_table(
    selected_rows: Vec<Row>,
    server: &Path,
    etcd: &GoEtcd,
    checks_timings: bool,
) -> Result<()> {
    let mut rows = Vec::new();
    for row in selected_rows {
        let support_check = row
            .fault
            .check_supported()
            .with_context(|| format!("{row}"));
        rows.extend(workspace::or_skip(support_check)?.map(|()| row));
    }
    let count = rows.len();
    if count == 0 {
        return Ok(());
    }
    println!(
        "== {count} faults at Go {} and at ours, {CONCURRENCY} at a time; each takes about a minute",
        etcd.version
    );
    let next_index = AtomicUsize::new(0);
    let done = AtomicUsize::new(0);
    let runtime = Handle::current();
    let started = Instant::now();
    let work = || {
        let _entered = runtime.enter();
        let mut outcomes = Vec::new();
        while let Some(&row) = rows.get(next_index.fetch_add(1, Ordering::Relaxed)) {
            let outcome = run_row(row, server, &etcd.etcd, checks_timings);
            outcomes.push((
                row,
                outcome.unwrap_or_else(|error| Outcome::Failed(format!("{error:#}"))),
            ));
            let done = done.fetch_add(1, Ordering::Relaxed) + 1;
            println!("{done} of {count}, {} s", started.elapsed().as_secs());
        }
        outcomes
    };
    let outcomes: Result<Vec<_>, _> = thread::scope(|threads| {
        let workers: Vec<_> = (0..CONCURRENCY).map(|_| threads.spawn(work)).collect();
        workers.into_iter().map(|worker| worker.join()).collect()
    });
    let outcomes = outcomes.ok().context("a row panicked")?;
    summarize(outcomes.into_iter().flatten().collect())
}

fn summarize(mut outcomes: Vec<(Row, Outcome)>) -> Result<()> {
    outcomes.sort_by_key(|(row, _)| row.to_string());
    println!();
    let mut failure_count = 0;
    for (row, outcome) in &outcomes {
        let result = match outcome {
            Outcome::Passed => "passed".into(),
            Outcome::PassedOnRetry => "passed at the second try".into(),
            Outcome::Failed(error) => {
                failure_count += 1;
                format!("FAILED: {error}")
            }
        };
        println!("{:<22} {result}", row.to_string());
    }
    match failure_count {
        0 => Ok(()),
        _ => bail!(
            "{failure_count} of {} rows failed; the logs of the members are in {}",
            outcomes.len(),
            workspace::target_subdir("faults")?.display()
        ),
    }
}

fn run_row(row: Row, server: &Path, etcd: &Path, checks_timings: bool) -> Result<Outcome> {
    let mut regressions = Vec::new();
    for (attempt, pass_outcome) in [(1, Outcome::Passed), (2, Outcome::PassedOnRetry)] {
        let run_with = |binary, name| {
            let log_dir = format!("faults/{row}/{name}-{attempt}").replace(' ', "-");
            let record = run(row, binary, &workspace::target_subdir(&log_dir)?);
            record.with_context(|| format!("the run with {name} broke off"))
        };
        let node_bin_record = run_with(server, "ours")?;
        if !checks_timings
            && node_bin_record.violations.is_empty()
            && node_bin_record.errors.is_empty()
            && !node_bin_record.lost_lease
        {
            return Ok(pass_outcome);
        }
        let etcd_record = run_with(etcd, "go")?;
        if checks_timings && etcd_record.max_put_latency >= FAULT_DURATION.mul_f32(0.75) {
            // node-bin could not be worse than this, so the comparison would be meaningless.
            let elapsed = etcd_record.max_put_latency;
            bail!("a put at Go's took {elapsed:?}: its majority did not work");
        }
        let title = format!("{row}, try {attempt}");
        println!(
            "\n{}",
            verdict::table(&title, &node_bin_record, &etcd_record)
        );
        regressions = if checks_timings {
            verdict::regressions(&node_bin_record, &etcd_record)
        } else {
            verdict::non_timing_regressions(&node_bin_record, &etcd_record)
        };
        if regressions.is_empty() {
            return Ok(pass_outcome);
        }
        if !node_bin_record.violations.is_empty() {
            break;
        }
    }
    Ok(Outcome::Failed(regressions.join("; ")))
}

/// Starts a new cluster from one server binary and subjects it to the row's fault.
fn run(row: Row, binary: &Path, log_dir: &Path) -> Result<ClientRecord> {
    let mut cluster = FaultyCluster::start(binary, row.fault, row.role, log_dir)?;
    if row.fault == Fault::Stall {
        return stalls::run(cluster);
    }
    let mut observers = Observers::start(&cluster.endpoints(), row.load)?;
    cluster.inject_fault()?;
    observers.on_fault_injected();
    sleep(FAULT_DURATION / 2);
    let has_exited = cluster.restart_if_exited()?;
    sleep(FAULT_DURATION / 2);
    observers.stop_probes();
    cluster.heal()?;
    let recovery = cluster.recover();
    let mut record = observers.finish(recovery.is_ok())?;
    record.exited = has_exited;
    match recovery {
        Ok(elapsed) => record.recovery_time = elapsed,
        Err(error) => record.violations.push(format!("{error:#}")),
    }
    Ok(record)
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        let name = format!("{:?} {:?} {:?}", self.fault, self.role, self.load);
        f.write_str(&name.to_lowercase())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_filtered_by_name() {
        let count = |filter, is_short| select_rows(filter, is_short).map(|rows| rows.len());
        assert_eq!(count("", false).unwrap(), 25);
        assert_eq!(count("hang leader", false).unwrap(), 2);
        assert_eq!(count("", true).unwrap(), SHORT_ROWS.len());
        assert!(count("flood", false).is_err());
    }
}
