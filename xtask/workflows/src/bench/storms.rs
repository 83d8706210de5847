//! `cargo xtask bench storms`: busy clients overload one of three members.
//!
//! Each case starts a new cluster with 100 MB of data. A member that uses more than 2 GB is killed. Alongside the busy
//! clients, a quiet client renews a lease, puts and reads, and probes poll `/livez` and the peer port of every member.
//! The benchmark fails if node-bin exceeds one of the limits in [`report`].
//!
//! | workload | what the busy clients do |
//! |---|---|
//! | `lists` | 40 clients read all keys |
//! | `slow lists` | 100 clients read all keys, at 1 MB/s each |
//! | `transaction` | one client reads all keys 100 times in a single transaction, at 1 MB/s |
//! | `large puts` | 1000 clients put 1 MiB values |
//! | `small puts` | 10 000 clients put 1 kB values; 2000 on the gateway, where each has its own connection |
//! | `watchers` | 200 clients watch all keys from the first revision, at 1 MB/s each |
//!
//! The targets are `leader`, `follower`, the leader's JSON `gateway`, and the leader with a million `small keys`
//! instead of 10 000 large ones.

pub mod container;
mod observers;
mod report;
mod workloads;

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use kvstore::pb::etcdserverpb::StatusRequest;
use xtask::cli;
use xtask::outcome::Outcome;

use self::{
    container::Container,
    observers::Observers,
    report::{OverloadResult, Strictness},
    workloads::{BUSY_ADDRESS, OverloadCase, Target},
};
use super::{
    clients::Clients,
    du::run_tool_json,
    measurement::Kind,
    puts::load,
    report::Report,
    rounds::{Binaries, ETCD_NAME},
    usage::{peak_mb, reset_peak_memory},
};
use crate::{
    client::{Client, block_on},
    cluster::Cluster,
    workspace,
};

/// The members have their default settings, but large puts would soon fill the default quota.
const FLAGS: &[&str] = &["--quota-backend-bytes=-1"];
/// A member that uses more memory than this is killed, to protect the machine.
const KILL_THRESHOLD_MB: f64 = 2000.0;
/// The interval at which the members' memory usage is polled.
const MEMORY_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Slightly more than a time slot of `etcdctl top`.
const TOP_SLOT: Duration = Duration::from_secs(11);
/// The memory limit with `--container`.
const CONTAINER_BYTES: u64 = 512 << 20;
/// The duration of a workload, by default and with `--short`.
const DEFAULT_SECONDS: u64 = 20;
const SHORT_SECONDS: u64 = 3;
/// With `--short`, the amount of data and the number of clients are divided by this.
const SHORT_DIVISOR: usize = 10;

/// The options of the benchmark.
pub struct Options {
    is_short: bool,
    skip_baseline: bool,
    in_container: bool,
    duration: Duration,
    /// The number of tokio worker threads with which node-bin serves clients.
    workers: Option<usize>,
}

impl From<cli::Storms> for Options {
    fn from(args: cli::Storms) -> Options {
        let default_seconds = if args.short {
            SHORT_SECONDS
        } else {
            DEFAULT_SECONDS
        };
        Options {
            is_short: args.short,
            skip_baseline: args.only_ours || args.short,
            in_container: args.container,
            duration: Duration::from_secs(args.seconds.unwrap_or(default_seconds)),
            workers: args.workers,
        }
    }
}

impl Options {
    fn strictness(&self) -> Strictness {
        match (self.is_short, self.in_container) {
            (true, _) => Strictness::Short,
            (false, true) => Strictness::Survival,
            (false, false) => Strictness::Full,
        }
    }
}

/// Runs the cases whose names contain `case_filter`. Each case is one check.
pub fn bench(
    options: &Options,
    case_filter: &str,
    binaries: &Binaries,
    report: &mut Report,
) -> Result<()> {
    let mut cases = workloads::all(options.is_short);
    cases.retain(|case| case.name().contains(case_filter));
    if cases.is_empty() {
        bail!("no case contains `{case_filter}`");
    }
    if options.in_container && workspace::or_skip(Container::new(CONTAINER_BYTES))?.is_none() {
        return Ok(());
    }
    raise_open_file_limit();
    let server = binaries.server()?;
    let clients = Clients::build()?;
    let baseline = (!options.skip_baseline).then(|| binaries.baseline());
    let baseline = baseline.transpose()?;
    for case in cases {
        let name = case.name();
        println!("{name}:");
        let run = |label: &str, binary: &Path| {
            let result = run_overload_case(binary, &server, &case, options, &clients);
            let result = result.with_context(|| format!("{name}, {label}"))?;
            println!("  {label:<5} {result}");
            anyhow::Ok(result)
        };
        let node_bin_result = run("ours", &server)?;
        let mut baseline_rounds = Vec::new();
        let mut violations = node_bin_result.violations(options.strictness());
        // No check depends on etcd's results, so etcd runs only the cases that are published.
        if let Some(baseline) = &baseline
            && (case.is_published() || baseline.name != ETCD_NAME)
        {
            let baseline_result = run(baseline.name, &baseline.binary)?;
            baseline_rounds.push(baseline_result.measurements());
            if baseline.name != ETCD_NAME && options.strictness() == Strictness::Full {
                violations.extend(node_bin_result.throughput_regression(&baseline_result));
            }
        }
        let mut measurements = node_bin_result.measurements();
        if !case.is_published() {
            for measurement in &mut measurements {
                measurement.kind = Kind::Detail;
            }
        }
        report.record(&name, &[measurements], &baseline_rounds);
        let outcome = if violations.is_empty() {
            Outcome::Passed
        } else {
            Outcome::Failed
        };
        let violations = violations.join("; ");
        println!("  {outcome}  {violations}");
        report.record_check(outcome, format!("{name}: {violations}"));
    }
    Ok(())
}

/// Raises the open file limit. The busy clients inherit it, and each needs its own socket at the gateway.
fn raise_open_file_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    // If this fails, it shows up in the clients' errors.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Runs one overload case on a new cluster. `tool` provides `etcdctl top`.
fn run_overload_case(
    binary: &Path,
    tool: &Path,
    case: &OverloadCase,
    options: &Options,
    clients: &Clients,
) -> Result<OverloadResult> {
    // Declared first, so that the members exit before their containers are removed.
    let mut containers = Vec::new();
    let mut cluster = Cluster::new(&[binary; 3], FLAGS)?;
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
        let (keys, value_bytes) = case.dataset_size();
        let first_url = &cluster.members[0].client_url;
        block_on(load(first_url, 0..(keys / divisor) as u64, value_bytes))?;
        // A linearizable read on each member waits until that member has all keys.
        cluster.wait_healthy()?;
        // Loading the data must not count as part of the workload, and `top` looks back up to one slot further than
        // requested.
        let top_window = format!("{}s", options.duration.as_secs());
        if binary == tool {
            sleep(TOP_SLOT);
        }
        let target_index = (cluster.leader()? + usize::from(case.target == Target::Follower)) % 3;
        let url = cluster.members[target_index].client_url.clone();
        let term_before = highest_term(cluster)?;
        reset_peak_memory(&cluster.members)?;

        let observers = Observers::start(cluster, &url)?;
        let mut clients = clients.start(&case.load_spec(&url, divisor, options.duration))?;
        let (peak_mb, mut member_loss) = monitor_members(cluster, options.duration);
        let busy_stats = member_loss
            .is_none()
            .then(|| clients.wait_for_measurements())
            .transpose()?;
        drop(clients);
        let observations = observers.finish()?;
        let top_mismatch = match run_tool_json(
            tool,
            &[
                "etcdctl",
                "top",
                "--endpoints",
                &url,
                "--last",
                &top_window,
                "--command-timeout=30s",
            ],
        ) {
            Ok(top) if top["rows"][0]["client"] == BUSY_ADDRESS => None,
            Ok(top) => Some(top["rows"][0].to_string()),
            Err(error) => Some(format!("{error:#}")),
        };
        let mut elections = 0;
        if member_loss.is_none() {
            match highest_term(cluster) {
                Ok(term) => elections = term - term_before,
                Err(error) => {
                    member_loss = Some(format!("a member does not answer afterwards: {error:#}"))
                }
            }
        }
        Ok(OverloadResult {
            peak_mb,
            member_loss,
            elections,
            observations,
            top_mismatch,
            busy_stats: busy_stats.unwrap_or_default(),
        })
    })
}

/// Monitors the members for `duration`. Returns their peak memory usage, and the reason if a member was lost.
fn monitor_members(cluster: &mut Cluster, duration: Duration) -> (f64, Option<String>) {
    let started = Instant::now();
    let mut peak = 0.0_f64;
    while started.elapsed() < duration {
        sleep(MEMORY_POLL_INTERVAL);
        let loss = cluster
            .members
            .iter()
            .find_map(|member| match peak_mb([member]) {
                Ok(member_peak) => {
                    peak = peak.max(member_peak);
                    (member_peak > KILL_THRESHOLD_MB).then_some("was killed for its memory")
                }
                Err(_) => Some("ended"),
            });
        if let Some(reason) = loss {
            // This makes the observers fail immediately.
            cluster.members.iter_mut().for_each(|member| member.kill());
            let elapsed = started.elapsed();
            return (peak, Some(format!("a member {reason} after {elapsed:.1?}")));
        }
    }
    (peak, None)
}

/// Returns the highest term of any member. Every election raises the term, even one that the old leader wins.
fn highest_term(cluster: &Cluster) -> Result<u64> {
    cluster.members.iter().try_fold(0, |highest, member| {
        let status = block_on(Client::lazy(&member.client_url)?.call(StatusRequest {}))?;
        Ok(status.raft_term.max(highest))
    })
}
