//! `cargo xtask compare clients`: checks that node-bin's admission control does not degrade ordinary clients that etcd
//! serves.
//!
//! A seed determines a mix of slow, distant, frozen and healthy clients, which `xtask/peers/mixes` generates and runs.
//! [`servers`] runs the mix against a new etcd member and then a new node-bin member, and [`verdict`] compares what the
//! healthy clients observed.
//!
//! Cores are shared, so a mix that fails only on timing is retried. A mix with more errors than on etcd fails
//! immediately.
//!
//! A mix has up to three loads, each over gRPC, the JSON gateway or the proxy. Light background clients use the same
//! routes.
//!
//! | load | what its clients do |
//! |---|---|
//! | frozen watchers, lists or uploads | stall before an event, after sending their list requests, or in the middle of a put |
//! | unread watches | leave watches unread, and send other requests on the same connection |
//! | handlers | send a request for each event before reading the next one |
//! | many lists | read up to 100 lists on one connection, alongside small requests |
//! | slow uploads, slow watchers | transfer large values over links on which each takes two seconds |
//! | far client | puts and reads large values with round-trip times of up to 120 ms; five consecutive requests count as one wait |
//! | burst | send up to 1000 puts concurrently |
//!
//! In half of the mixes, node-bin's member and proxy each have a cgroup of 256 MiB. If cgroups are unavailable, the
//! member gets a quarter of that as `--max-in-flight-bytes`, and the output says so. etcd does not adapt to a memory
//! limit, so it runs without one.
//!
//! node-bin's member and proxy must survive every mix. Everything else is checked only if etcd's member and proxy each
//! stay below half of the limit, or below 1 GB if there is none. In that case, a mix fails if a client that is not
//! frozen:
//!
//! - has more errors than on etcd; requests time out 12 s after the mix starts;
//! - has a maximum wait of more than twice that on etcd, plus a second. Such a mix gets three attempts.
//!
//! A failure prints the mix, the measurements of both servers, and the command that reproduces it. `--short` allows ten
//! seconds instead of one, and times out after 30 s. Use an optimised server for all other runs.

mod mix;
pub(super) mod servers;
mod verdict;

use std::{
    ops::Range,
    path::PathBuf,
    sync::{Mutex, mpsc},
    thread,
    time::Instant,
};

use anyhow::{Context, Result, bail};
use xtask::cli;

use self::{
    mix::{Mix, MixTool},
    servers::MemoryLimit,
    verdict::{LIMIT_BYTES, MixVerdict},
};
use crate::{
    bench::Container,
    go_etcd::{GoEtcd, REFERENCE_RELEASE},
    workspace,
};

/// Default seeds, and those of `--short`.
const SEEDS: Range<u64> = 0..200;
const SHORT_SEEDS: Range<u64> = 0..4;
/// The maximum number of attempts at one mix.
const MAX_ATTEMPTS: u32 = 3;

/// The settings shared by all mixes of a run.
struct Comparison {
    mix_tool: MixTool,
    etcd: PathBuf,
    node_bin: PathBuf,
    /// How node-bin learns of a memory limit.
    limit: MemoryLimit,
    is_short: bool,
    checks_timings: bool,
    /// The command that reproduces a mix, without its seed.
    command: String,
}

/// The outcome of a mix.
#[derive(Clone, Copy, PartialEq)]
enum MixOutcome {
    Passed,
    Inconclusive,
    Failed,
}

/// Runs the mixes of `--seeds`, or that of one seed.
pub fn compare(options: cli::CompareClients, seed: Option<u64>) -> Result<()> {
    let is_short = options.short;
    let jobs = options.jobs.max(1);
    let server = options.server;
    let default_seeds = if is_short { SHORT_SEEDS } else { SEEDS };
    let seeds = cli::chosen_seeds(seed, options.seeds).unwrap_or(default_seeds);
    let prerequisites =
        GoEtcd::obtain(REFERENCE_RELEASE).and_then(|etcd| Ok((etcd, MixTool::build(is_short)?)));
    let Some((etcd, mix_tool)) = workspace::or_skip(prerequisites)? else {
        return Ok(());
    };
    let mut command = String::from("cargo xtask compare clients");
    command.extend(is_short.then_some(" --short"));
    command.extend(options.no_timings.then_some(" --no-timings"));
    command.extend(server.iter().map(|path| format!(" --server {path}")));
    let node_bin = workspace::resolve_server_binary(server)?;
    println!(
        "== mixes {seeds:?} of clients at Go {} and at ours, {jobs} at a time",
        etcd.version
    );
    let limit = Container::new(LIMIT_BYTES).map_or_else(
        |error| {
            println!(
                "{error:#}; instead, our member gets a quarter of the limit as --max-in-flight-bytes"
            );
            MemoryLimit::Flag
        },
        |_| MemoryLimit::Cgroup,
    );
    let comparison = Comparison {
        mix_tool,
        etcd: etcd.etcd,
        node_bin,
        limit,
        is_short,
        checks_timings: !options.no_timings,
        command,
    };
    summarize(comparison.run_all(seeds, jobs))
}

impl Comparison {
    fn run_all(&self, seeds: Range<u64>, jobs: usize) -> Vec<(u64, MixOutcome)> {
        let count = seeds.end - seeds.start;
        let started = Instant::now();
        let seeds = Mutex::new(seeds);
        let mut outcomes = Vec::new();
        let next_seed = || seeds.lock().ok()?.next();
        let (sender, results) = mpsc::sync_channel(jobs);
        thread::scope(|threads| {
            for sender in vec![sender; jobs] {
                threads.spawn(move || {
                    while let Some(seed) = next_seed() {
                        // The receiver outlives the threads.
                        let _ = sender.send((seed, self.run(seed)));
                    }
                });
            }
            for (seed, result) in results {
                let (outcome, text) = result
                    .unwrap_or_else(|error| (MixOutcome::Failed, format!("FAILED: {error:#}")));
                outcomes.push((seed, outcome));
                let done = outcomes.len();
                let seconds = started.elapsed().as_secs();
                println!("{done} of {count}, {seconds} s: mix {seed}, {text}");
                if outcome == MixOutcome::Failed {
                    println!("  to repeat it: {} --seed {seed}\n", self.command);
                }
            }
        });
        outcomes
    }

    /// Runs one mix, with retries, until it has a result. Returns the outcome and a message for the user.
    fn run(&self, seed: u64) -> Result<(MixOutcome, String)> {
        let mix = self.mix_tool.generate(seed)?;
        let mut retry_notes = String::new();
        for _ in 1..MAX_ATTEMPTS {
            match self.run_once(&mix) {
                Ok((MixVerdict::Slower(reason), _)) => {
                    retry_notes += &format!("; repeated after: {reason}")
                }
                // Another process can take a port before the server binds it.
                Err(error) => eprintln!("mix {seed} runs again: {error:#}"),
                Ok((verdict, table)) => return Ok(report(&mix, verdict, table, &retry_notes)),
            }
        }
        let (verdict, table) = self.run_once(&mix)?;
        Ok(report(&mix, verdict, table, &retry_notes))
    }

    /// Returns the verdict, and the measurements of both servers as a table.
    fn run_once(&self, mix: &Mix) -> Result<(MixVerdict, String)> {
        // etcd does not adapt to a limit. Without one, its peak memory shows how much it needs.
        let etcd = servers::run(&self.etcd, MemoryLimit::None, mix);
        let etcd = etcd.context("the run with Go's server broke off")?;
        let limit = if mix.is_limited {
            self.limit
        } else {
            MemoryLimit::None
        };
        let node_bin = servers::run(&self.node_bin, limit, mix);
        let node_bin = node_bin.context("the run with our server broke off")?;
        let verdict = match verdict::evaluate(&node_bin, &etcd, mix.is_limited, self.is_short) {
            MixVerdict::Slower(reason) if !self.checks_timings => MixVerdict::Passed(reason),
            verdict => verdict,
        };
        Ok((verdict, verdict::table(&node_bin, &etcd)))
    }
}

fn report(
    mix: &Mix,
    verdict: MixVerdict,
    table: String,
    retry_notes: &str,
) -> (MixOutcome, String) {
    let title = mix.title();
    match verdict {
        MixVerdict::Passed(details) => (
            MixOutcome::Passed,
            format!("{title}: passed, {details}{retry_notes}"),
        ),
        MixVerdict::Inconclusive(reason) => (
            MixOutcome::Inconclusive,
            format!("{title}: not judged, {reason}"),
        ),
        MixVerdict::Slower(reason) | MixVerdict::Failed(reason) => (
            MixOutcome::Failed,
            format!("{title}: FAILED: {reason}\n{}\n{table}", mix.description()),
        ),
    }
}

fn summarize(mut outcomes: Vec<(u64, MixOutcome)>) -> Result<()> {
    outcomes.sort_by_key(|(seed, _)| *seed);
    let [passed, inconclusive, failed] = [
        MixOutcome::Passed,
        MixOutcome::Inconclusive,
        MixOutcome::Failed,
    ]
    .map(|wanted| {
        let matching = outcomes.iter().filter(|(_, outcome)| *outcome == wanted);
        matching.map(|(seed, _)| *seed).collect::<Vec<_>>()
    });
    let summary = format!("{} passed, {} not judged", passed.len(), inconclusive.len());
    if !failed.is_empty() {
        bail!("{summary}, {} failed: {failed:?}", failed.len());
    }
    if passed.is_empty() && inconclusive.len() > 1 {
        bail!("{summary}: Go's server needed too much memory for every mix");
    }
    if passed.is_empty() {
        return workspace::skip(summary);
    }
    println!("{summary}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_fails_if_any_client_mix_fails_or_all_are_inconclusive() {
        use MixOutcome::*;
        let run = |outcomes: [MixOutcome; 2]| summarize((0..).zip(outcomes).collect());
        run([Passed, Inconclusive]).unwrap();
        assert!(run([Passed, Failed]).is_err() && run([Inconclusive, Inconclusive]).is_err());
    }
}
