//! The options of commands that have no subcommands.

use std::{ops::Range, path::PathBuf};

use clap::Args;

/// The options of `up`.
#[derive(Args, Debug, PartialEq)]
pub struct Up {
    /// Generate client traffic.
    #[arg(long)]
    pub load: bool,
    /// Enable continuous backup to a local directory.
    #[arg(long)]
    pub backup: bool,
    /// Run a smoke test and exit.
    #[arg(long)]
    pub check: bool,
    /// Use an optimized build of the server.
    #[arg(long)]
    pub release: bool,
}

/// The options of `test`.
#[derive(Args, Debug, Default, PartialEq)]
pub struct Test {
    /// A package name or directory, such as node-tools or node-bin/tools; anything else is used as the filter.
    #[arg(value_name = "CRATE")]
    pub package: Option<String>,
    /// Run only the tests whose names contain this text.
    pub filter: Option<String>,
    /// Skip integration tests, crash simulations and doctests.
    #[arg(long)]
    pub fast: bool,
    /// Also run the tests that are marked `#[ignore = "needs …"]`.
    #[arg(long)]
    pub all: bool,
    /// Run only the ignored tests.
    #[arg(long, conflicts_with = "all")]
    pub ignored: bool,
    /// The number of tests to run in parallel (default: six per core).
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
}

/// The options of `check-crates`.
#[derive(Args, Debug, PartialEq)]
pub struct CheckCrates {
    /// The crates to check (default: all published crates).
    #[arg(value_name = "CRATE")]
    pub crates: Vec<String>,
    /// Disable default features.
    #[arg(long)]
    pub minimal: bool,
    /// Check instead that raft-node-replica and node-client with `tls-light` build from at most 153 crates.
    #[arg(long, exclusive = true)]
    pub light: bool,
    /// Check instead that a replica built with `panic = "abort"` reports why it exits.
    #[arg(long, exclusive = true)]
    pub abort: bool,
}

/// The options of `nightly`.
#[derive(Args, Debug, PartialEq)]
pub struct Nightly {
    /// Run only the workflows whose command lines contain this text, even if they have already passed.
    pub text: Option<String>,
    /// Run the checks at their full length.
    #[arg(long)]
    pub long: bool,
    /// Test this prebuilt server. `suites robustness` still builds one, because it needs failpoints.
    #[arg(long, value_name = "PROGRAM")]
    pub server: Option<PathBuf>,
}

/// The options of `simulate`.
#[derive(Args, Debug, PartialEq)]
pub struct Simulate {
    /// Run this seed (default: a new one).
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Run these seeds on all processors, and print a line for each.
    #[arg(long, value_name = "A..B", value_parser = parse_seed_range)]
    pub seeds: Option<Range<u64>>,
    /// Do not start new runs after this time; without seeds, keep trying new ones until then.
    #[arg(long, value_name = "N")]
    pub seconds: Option<u64>,
    /// Simulate raft-node-replica instead of the server.
    #[arg(long, group = "kind")]
    pub replica: bool,
    /// Enable self-healing.
    #[arg(long, group = "kind")]
    pub heal: bool,
    /// Enable self-healing and inject operator mistakes.
    #[arg(long, group = "kind")]
    pub mistakes: bool,
    /// Enable continuous backup on every member.
    #[arg(long, group = "kind")]
    pub backup: bool,
    /// Restart members gracefully under load; no request may fail.
    #[arg(long, group = "kind")]
    pub restarts: bool,
    /// Edit a members file, with a different delay for each member.
    #[arg(long, group = "kind")]
    pub members_file: bool,
    /// Recover, force and restore clusters, as a tired operator would.
    #[arg(long, group = "kind")]
    pub recovery: bool,
    /// Replay a saved plan; seeds vary the thread schedule.
    #[arg(long, value_name = "FILE")]
    pub plan: Option<PathBuf>,
    /// Run each seed twice, and show the first step that differs.
    #[arg(long)]
    pub twice: bool,
    /// Also print the plan and the logs of all members.
    #[arg(long)]
    pub log: bool,
    /// Run a server with this planted bug.
    #[arg(long, value_name = "NAME")]
    pub bug: Option<String>,
    /// Check that every planted bug is found (default seeds: 0..1000).
    #[arg(long, conflicts_with_all = ["kind", "seconds", "plan", "twice", "log", "bug"])]
    pub planted: bool,
    /// Be the process of one run: read the plan from stdin, and print its `log`, its `steps` or `none`.
    #[arg(long, value_name = "WHAT", hide = true)]
    pub here: Option<String>,
}

/// The options of `dist`.
#[derive(Args, Debug, PartialEq)]
pub struct Dist {
    /// Build the packages without testing them.
    #[arg(long)]
    pub only_make: bool,
    /// Test the packages from an earlier run.
    #[arg(long)]
    pub only_try: bool,
    /// Optimize with this profile from `pgo`.
    #[arg(long, value_name = "FILE")]
    pub profile: Option<PathBuf>,
}

/// The range given by `--seeds`, or otherwise a range that holds only `--seed`.
pub fn chosen_seeds(seed: Option<u64>, seeds: Option<Range<u64>>) -> Option<Range<u64>> {
    seeds.or(seed.map(|seed| seed..seed.saturating_add(1)))
}

pub(super) fn parse_seed_range(text: &str) -> Result<Range<u64>, &'static str> {
    match text.split_once("..").map(|(a, b)| (a.parse(), b.parse())) {
        Some((Ok(first), Ok(end))) if first < end => Ok(first..end),
        _ => Err("expected a range such as 0..100"),
    }
}
