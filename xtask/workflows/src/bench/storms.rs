//! `cargo xtask bench storms`: busy clients ask one of three members for more than it can give.
//!
//! Each row starts a new cluster with 100 MB of data. A member with more than 2 GB is killed.
//! Beside the busy clients, a quiet one renews a lease, puts and reads,
//! and probes ask every member for `/livez` and at its peer port. The workflow fails if our server misses a limit of
//! [`report`].
//!
//! | storm | the busy clients |
//! |---|---|
//! | `lists` | 40 read all keys |
//! | `slow lists` | 100 do so, at 1 MB/s each |
//! | `transaction` | one reads all keys 100 times in one transaction, at 1 MB/s |
//! | `large puts` | 1000 put 1 MiB |
//! | `small puts` | 10 000 put 1 kB; 2000 at the gateway, where each has a connection |
//! | `watchers` | 200 watch all keys from the first revision on, at 1 MB/s each |
//!
//! The places are `leader`, `follower`, the leader's JSON `gateway`, and the leader with a million `small keys` instead
//! of 10 000 large ones.

pub mod container;
mod observers;
mod report;
mod rows;

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::StatusRequest;
use xtask::cli;
use xtask::conclusion::Conclusion;

use self::{
    container::Container,
    observers::Observers,
    report::{Rule, StormResult},
    rows::{BUSY_ADDRESS, Place, Row},
};
use super::{
    clients::Clients,
    du::json_of,
    report::Report,
    rounds::{GO, Programs},
    usage::{forget_peaks, peak_mb},
    writing::load,
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    workspace,
};

/// The members have their default settings, but large puts would soon fill the default quota.
const FLAGS: &[&str] = &["--quota-backend-bytes=-1"];
/// A member with more memory is killed, so that the machine survives.
const KILLED_ABOVE_MB: f64 = 2000.0;
/// Time between two looks at the members' memory.
const LOOK_PAUSE: Duration = Duration::from_millis(20);
/// Slightly more than a time slot of `etcdctl top`.
const TOP_SLOT: Duration = Duration::from_secs(11);
/// The limit of `--container`.
const CONTAINER_BYTES: u64 = 512 << 20;
/// Default length of a storm, and that with `--short`.
const SECONDS: u64 = 20;
const SHORT_SECONDS: u64 = 3;
/// With `--short`, data and crowds are this many times smaller.
const SHORT_DIVISOR: usize = 10;

/// The options of the workflow.
pub struct Options {
    is_short: bool,
    only_ours: bool,
    in_container: bool,
    length: Duration,
    /// Number of our server's threads for clients.
    workers: Option<usize>,
}

impl From<cli::Storms> for Options {
    fn from(given: cli::Storms) -> Options {
        let usual = if given.short { SHORT_SECONDS } else { SECONDS };
        Options {
            is_short: given.short,
            only_ours: given.only_ours || given.short,
            in_container: given.container,
            length: Duration::from_secs(given.seconds.unwrap_or(usual)),
            workers: given.workers,
        }
    }
}

impl Options {
    fn rule(&self) -> Rule {
        match (self.is_short, self.in_container) {
            (true, _) => Rule::Short,
            (false, true) => Rule::Survival,
            (false, false) => Rule::Full,
        }
    }
}

/// Runs the rows whose names contain `part`. Each row is one check.
pub fn bench(
    options: &Options,
    part: &str,
    programs: &Programs,
    report: &mut Report,
) -> Result<()> {
    let mut rows = rows::all(options.is_short);
    rows.retain(|row| row.name().contains(part));
    if rows.is_empty() {
        bail!("no case contains `{part}`");
    }
    if options.in_container && workspace::or_skip(Container::new(CONTAINER_BYTES))?.is_none() {
        return Ok(());
    }
    raise_limit_of_files();
    let server = programs.server()?;
    let clients = Clients::build()?;
    let baseline = (!options.only_ours).then(|| programs.baseline());
    let baseline = baseline.transpose()?;
    for row in rows {
        let name = row.name();
        println!("{name}:");
        let run = |label: &str, program: &Path| {
            let result = run_storm(program, &server, &row, options, &clients);
            let result = result.with_context(|| format!("{name}, {label}"))?;
            println!("  {label:<5} {result}");
            anyhow::Ok(result)
        };
        let ours = run("ours", &server)?;
        let mut of_theirs = Vec::new();
        let mut misses = ours.misses(options.rule());
        if let Some(baseline) = &baseline {
            let theirs = run(baseline.name, &baseline.program)?;
            of_theirs.push(theirs.figures());
            if baseline.name != GO && options.rule() == Rule::Full {
                misses.extend(ours.is_behind(&theirs));
            }
        }
        report.record(&name, &[ours.figures()], &of_theirs);
        let conclusion = match misses.is_empty() {
            true => Conclusion::Passed,
            false => Conclusion::Failed,
        };
        let misses = misses.join("; ");
        println!("  {conclusion}  {misses}");
        report.count(conclusion, format!("{name}: {misses}"));
    }
    Ok(())
}

/// The busy clients inherit the limit, and need a socket each at the gateway.
fn raise_limit_of_files() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // Otherwise the errors of the clients tell of it.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Runs one storm on a new cluster. `tool` provides `etcdctl top`.
fn run_storm(
    program: &Path,
    tool: &Path,
    row: &Row,
    options: &Options,
    clients: &Clients,
) -> Result<StormResult> {
    // Declared first, so that the members end before their containers are removed.
    let mut containers = Vec::new();
    let mut cluster = Cluster::new(&[program; 3], FLAGS)?;
    for member in &mut cluster.members {
        if let Some(workers) = options.workers {
            member.launcher = vec!["env".into(), format!("TOKIO_WORKER_THREADS={workers}")];
        }
        if options.in_container {
            let container = Container::new(CONTAINER_BYTES)?;
            member.launcher.extend(container.launcher());
            containers.push(container);
        }
    }
    cluster.run(|cluster| {
        let divisor = if options.is_short { SHORT_DIVISOR } else { 1 };
        let (keys, value_bytes) = row.data();
        let first = &cluster.members[0].client_url;
        block_on(load(first, 0..(keys / divisor) as u64, value_bytes))?;
        // A linearizable read at each member waits until it has all keys.
        cluster.wait_healthy()?;
        // Loading the data must not count as part of the storm, and `top` looks back up to one slot further than asked.
        let last = format!("{}s", options.length.as_secs());
        if program == tool {
            sleep(TOP_SLOT);
        }
        let called = (cluster.leader()? + usize::from(row.place == Place::Follower)) % 3;
        let url = cluster.members[called].client_url.clone();
        let term_before = highest_term(cluster)?;
        forget_peaks(&cluster.members)?;

        let observers = Observers::start(cluster, &url)?;
        let mut clients = clients.start(&row.load(&url, divisor, options.length))?;
        let (peak_mb, mut lost) = look_after(cluster, options.length);
        let busy = lost.is_none().then(|| clients.figures()).transpose()?;
        drop(clients);
        let observed = observers.finish()?;
        let wrong_top = match json_of(
            tool,
            &[
                "etcdctl",
                "top",
                "--endpoints",
                &url,
                "--last",
                &last,
                "--command-timeout=30s",
            ],
        ) {
            Ok(top) if top["rows"][0]["client"] == BUSY_ADDRESS => None,
            Ok(top) => Some(top["rows"][0].to_string()),
            Err(error) => Some(format!("{error:#}")),
        };
        let mut elections = 0;
        if lost.is_none() {
            match highest_term(cluster) {
                Ok(term) => elections = term - term_before,
                Err(error) => {
                    lost = Some(format!("a member does not answer afterwards: {error:#}"))
                }
            }
        }
        Ok(StormResult {
            peak_mb,
            lost,
            elections,
            observed,
            wrong_top,
            busy: busy.unwrap_or_default(),
        })
    })
}

/// Watches the members for this long. Returns their peak of memory, and what happened if one of them was lost.
fn look_after(cluster: &mut Cluster, length: Duration) -> (f64, Option<String>) {
    let begun = Instant::now();
    let mut peak = 0.0_f64;
    while begun.elapsed() < length {
        sleep(LOOK_PAUSE);
        let ended = cluster
            .members
            .iter()
            .find_map(|member| match peak_mb([member]) {
                Ok(own) => {
                    peak = peak.max(own);
                    (own > KILLED_ABOVE_MB).then_some("was killed for its memory")
                }
                Err(_) => Some("ended"),
            });
        if let Some(how) = ended {
            // The observers then fail at once.
            cluster.members.iter_mut().for_each(|member| member.kill());
            let after = begun.elapsed();
            return (peak, Some(format!("a member {how} after {after:.1?}")));
        }
    }
    (peak, None)
}

/// Each election raises the term, also one that the old leader wins.
fn highest_term(cluster: &Cluster) -> Result<u64> {
    cluster.members.iter().try_fold(0, |highest, member| {
        let status = block_on(Client::lazy(&member.client_url)?.call(StatusRequest {}))?;
        Ok(status.raft_term.max(highest))
    })
}
