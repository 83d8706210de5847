//! `cargo xtask compare clients`: our admission control must not hurt ordinary clients that Go's server serves.
//!
//! A seed determines a mix of slow, far, frozen and healthy clients; `xtask/peers/mixes` draws and runs it. [`servers`]
//! gives the mix a new member of Go's and then one of ours, and [`verdict`] compares what the healthy clients saw.
//!
//! Cores are shared, so a mix that fails on time alone runs again. More errors than at Go's fail at once.
//!
//! A mix has up to three loads, each over gRPC, the JSON gateway or the proxy. Light bystanders use the same routes.
//!
//! | load | what its clients do |
//! |---|---|
//! | frozen watchers, lists or uploads | stop moving before an event, after sending their lists, or in the middle of a put |
//! | unread watches | leave watches unread, and make other calls on that connection |
//! | handlers | call the server for each event before they read the next one |
//! | many lists | read up to 100 lists on one connection, beside small calls |
//! | slow uploads, slow watchers | move large values over links that need two seconds for them |
//! | far client | puts and reads large values with round trips of up to 120 ms; five calls in a row count as one wait |
//! | burst | send up to 1000 puts at once |
//!
//! In half of the mixes, our member and our proxy each have a cgroup of 256 MiB. Without cgroups, the member gets a
//! quarter of that as `--max-in-flight-bytes`, and the output says so. Go's server does not adapt to a limit, so it
//! runs without one.
//!
//! Our member and proxy must survive every mix. The rest is judged only if Go's member and proxy each stay below half
//! of the limit, or below 1 GB without one. Then a mix fails if a client that is not frozen:
//!
//! - has more errors than at Go's server; calls time out 12 s after the mix begins;
//! - has a longest wait of more than twice that at Go's, plus a second. Such a mix gets three tries.
//!
//! A failure prints the mix, the figures of both servers, and the command that repeats it. `--short` allows ten seconds
//! instead of one, and times out after 30 s. Use an optimised server for all other runs.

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
    mix::{Mix, Mixes},
    servers::Limit,
    verdict::{LIMIT_BYTES, MixVerdict},
};
use crate::{
    bench::Container,
    go_etcd::{COMPARED, GoEtcd},
    workspace,
};

/// Default seeds, and those of `--short`.
const SEEDS: Range<u64> = 0..200;
const SHORT_SEEDS: Range<u64> = 0..4;
/// Most runs of one mix.
const TRIES: u32 = 3;

/// What all mixes of a run share.
struct Comparison {
    mixes: Mixes,
    go: PathBuf,
    ours: PathBuf,
    /// How our server learns of a memory limit.
    limit: Limit,
    is_short: bool,
    judges_timings: bool,
    /// The command that repeats a mix, without its seed.
    command: String,
}

/// How a mix ended.
#[derive(Clone, Copy, PartialEq)]
enum Ending {
    Passed,
    NotJudged,
    Failed,
}

/// Runs the mixes of `--seeds`, or that of one seed.
pub fn compare(options: cli::CompareClients, seed: Option<u64>) -> Result<()> {
    let is_short = options.short;
    let jobs = options.jobs.max(1);
    let server = options.server;
    let usual = if is_short { SHORT_SEEDS } else { SEEDS };
    let seeds = cli::chosen_seeds(seed, options.seeds).unwrap_or(usual);
    let needed = GoEtcd::obtain(COMPARED).and_then(|go| Ok((go, Mixes::build(is_short)?)));
    let Some((go, mixes)) = workspace::or_skip(needed)? else {
        return Ok(());
    };
    let mut command = String::from("cargo xtask compare clients");
    command.extend(is_short.then_some(" --short"));
    command.extend(options.no_timings.then_some(" --no-timings"));
    command.extend(server.iter().map(|path| format!(" --server {path}")));
    let ours = workspace::given_or_built_server(server)?;
    println!(
        "== mixes {seeds:?} of clients at Go {} and at ours, {jobs} at a time",
        go.version
    );
    let limit = Container::new(LIMIT_BYTES).map_or_else(
        |why| {
            println!(
                "{why:#}; instead, our member gets a quarter of the limit as --max-in-flight-bytes"
            );
            Limit::Flag
        },
        |_| Limit::Cgroup,
    );
    let comparison = Comparison {
        mixes,
        go: go.etcd,
        ours,
        limit,
        is_short,
        judges_timings: !options.no_timings,
        command,
    };
    summarize(comparison.run_all(seeds, jobs))
}

impl Comparison {
    fn run_all(&self, seeds: Range<u64>, jobs: usize) -> Vec<(u64, Ending)> {
        let count = seeds.end - seeds.start;
        let begun = Instant::now();
        let seeds = Mutex::new(seeds);
        let mut endings = Vec::new();
        let next = || seeds.lock().ok()?.next();
        let (sender, results) = mpsc::sync_channel(jobs);
        thread::scope(|threads| {
            for sender in vec![sender; jobs] {
                threads.spawn(move || {
                    while let Some(seed) = next() {
                        // The receiver outlives the threads.
                        let _ = sender.send((seed, self.run(seed)));
                    }
                });
            }
            for (seed, result) in results {
                let (ending, text) =
                    result.unwrap_or_else(|why| (Ending::Failed, format!("FAILED: {why:#}")));
                endings.push((seed, ending));
                let done = endings.len();
                let seconds = begun.elapsed().as_secs();
                println!("{done} of {count}, {seconds} s: mix {seed}, {text}");
                if ending == Ending::Failed {
                    println!("  to repeat it: {} --seed {seed}\n", self.command);
                }
            }
        });
        endings
    }

    /// Runs one mix until it has a result. Returns that, and the text for the user.
    fn run(&self, seed: u64) -> Result<(Ending, String)> {
        let mix = self.mixes.draw(seed)?;
        let mut earlier = String::new();
        for _ in 1..TRIES {
            match self.run_once(&mix) {
                Ok((MixVerdict::Slower(why), _)) => earlier += &format!("; repeated after: {why}"),
                // Another process can take a port before the server binds it.
                Err(why) => eprintln!("mix {seed} runs again: {why:#}"),
                Ok(judged) => return Ok(report(&mix, judged, &earlier)),
            }
        }
        Ok(report(&mix, self.run_once(&mix)?, &earlier))
    }

    /// Returns the verdict, and the figures of both servers as a table.
    fn run_once(&self, mix: &Mix) -> Result<(MixVerdict, String)> {
        // Go's server does not adapt to a limit. Without one, its peak shows what it needs.
        let go = servers::run(&self.go, Limit::None, mix);
        let go = go.context("the run with Go's server broke off")?;
        let limit = if mix.is_limited {
            self.limit
        } else {
            Limit::None
        };
        let ours = servers::run(&self.ours, limit, mix);
        let ours = ours.context("the run with our server broke off")?;
        let verdict = match verdict::judge(&ours, &go, mix.is_limited, self.is_short) {
            MixVerdict::Slower(why) if !self.judges_timings => MixVerdict::Passed(why),
            verdict => verdict,
        };
        Ok((verdict, verdict::table(&ours, &go)))
    }
}

fn report(mix: &Mix, (verdict, table): (MixVerdict, String), earlier: &str) -> (Ending, String) {
    let title = mix.title();
    match verdict {
        MixVerdict::Passed(how) => (Ending::Passed, format!("{title}: passed, {how}{earlier}")),
        MixVerdict::NotJudged(why) => (Ending::NotJudged, format!("{title}: not judged, {why}")),
        MixVerdict::Slower(why) | MixVerdict::Failed(why) => (
            Ending::Failed,
            format!("{title}: FAILED: {why}\n{}\n{table}", mix.words()),
        ),
    }
}

fn summarize(mut endings: Vec<(u64, Ending)>) -> Result<()> {
    endings.sort_by_key(|(seed, _)| *seed);
    let [passed, not_judged, failed] =
        [Ending::Passed, Ending::NotJudged, Ending::Failed].map(|wanted| {
            let found = endings.iter().filter(|(_, ending)| *ending == wanted);
            found.map(|(seed, _)| *seed).collect::<Vec<_>>()
        });
    let summary = format!("{} passed, {} not judged", passed.len(), not_judged.len());
    if !failed.is_empty() {
        bail!("{summary}, {} failed: {failed:?}", failed.len());
    }
    if passed.is_empty() && not_judged.len() > 1 {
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
    fn a_run_fails_with_one_mix_or_if_it_judges_nothing() {
        use Ending::*;
        let run = |endings: [Ending; 2]| summarize((0..).zip(endings).collect());
        run([Passed, NotJudged]).unwrap();
        assert!(run([Passed, Failed]).is_err() && run([NotJudged, NotJudged]).is_err());
    }
}
