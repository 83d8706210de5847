//! The options of verbs that have no sub-verbs.

use std::{ops::Range, path::PathBuf};

use clap::Args;

/// The options of `up`.
#[derive(Args, Debug, PartialEq)]
pub struct Up {
    /// Run clients.
    #[arg(long)]
    pub load: bool,
    /// Back the members up to a folder.
    #[arg(long)]
    pub backup: bool,
    /// Test the members, and exit.
    #[arg(long)]
    pub check: bool,
    /// Optimise the server.
    #[arg(long)]
    pub release: bool,
}

/// The options of `test`.
#[derive(Args, Debug, Default, PartialEq)]
pub struct Test {
    /// The name or the folder of a package, such as node-tools or node-bin/tools; any other word is the filter.
    #[arg(value_name = "CRATE")]
    pub package: Option<String>,
    /// Run only the tests whose names contain this text.
    pub filter: Option<String>,
    /// Leave out the folders tests/, the simulated crashes and the examples in the documentation.
    #[arg(long)]
    pub fast: bool,
    /// Also run the tests that are marked `#[ignore = "needs …"]`.
    #[arg(long)]
    pub all: bool,
    /// Run only those tests.
    #[arg(long, conflicts_with = "all")]
    pub ignored: bool,
    /// How many run at the same time; by default six for each core.
    #[arg(long, value_name = "N")]
    pub jobs: Option<usize>,
}

/// The options of `alone`.
#[derive(Args, Debug, PartialEq)]
pub struct Alone {
    /// Check only these; by default all published crates.
    #[arg(value_name = "CRATE")]
    pub crates: Vec<String>,
    /// Switch their default features off.
    #[arg(long)]
    pub minimal: bool,
    /// Check instead that raft-node-replica and node-client with `tls-light` build from at most 140 crates.
    #[arg(long, exclusive = true)]
    pub light: bool,
    /// Check instead that a replica built with `panic = "abort"` prints why it ends.
    #[arg(long, exclusive = true)]
    pub abort: bool,
    /// Check instead that the library crates work with the oldest dependency versions that they allow.
    #[arg(long, exclusive = true)]
    pub oldest: bool,
}

/// The options of `nightly`.
#[derive(Args, Debug, PartialEq)]
pub struct Nightly {
    /// Run only the workflows whose command lines contain this text, also if they have passed.
    pub text: Option<String>,
    /// Run them at their full lengths, as before a release.
    #[arg(long)]
    pub long: bool,
}

/// The options of `simulate`.
#[derive(Args, Debug, PartialEq)]
pub struct Simulate {
    /// Run this seed; by default a new one.
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Run these seeds on all processors, and print a line for each.
    #[arg(long, value_name = "A..B", value_parser = seeds)]
    pub seeds: Option<Range<u64>>,
    /// Begin no run after this time; without seeds, run new ones until then.
    #[arg(long, value_name = "N")]
    pub seconds: Option<u64>,
    /// Run replicas in place of the server.
    #[arg(long, group = "kind")]
    pub replica: bool,
    /// Run members that heal.
    #[arg(long, group = "kind")]
    pub heal: bool,
    /// Run members that heal, and operators' mistakes.
    #[arg(long, group = "kind")]
    pub mistakes: bool,
    /// Let each member send a continuous backup.
    #[arg(long, group = "kind")]
    pub backup: bool,
    /// Restart members gracefully under load; no request may fail.
    #[arg(long, group = "kind")]
    pub restarts: bool,
    /// Edit a members file, with a different delay for each member.
    #[arg(long, group = "kind")]
    pub members_file: bool,
    /// Run a saved plan; with seeds, in other orders of threads.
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
    /// Look for each planted bug, by default in the seeds 0..1000.
    #[arg(long, conflicts_with_all = ["kind", "seconds", "plan", "twice", "log", "bug"])]
    pub planted: bool,
    /// Be the process of one run: read the plan from stdin, and print its `log`, its `steps` or `none`.
    #[arg(long, value_name = "WHAT", hide = true)]
    pub here: Option<String>,
}

/// The options of `dist`.
#[derive(Args, Debug, PartialEq)]
pub struct Dist {
    /// Make the packages, and try none.
    #[arg(long)]
    pub only_make: bool,
    /// Try the packages of an earlier run.
    #[arg(long)]
    pub only_try: bool,
    /// Optimise for this record of `pgo`.
    #[arg(long, value_name = "FILE")]
    pub profile: Option<PathBuf>,
}

/// The range of `--seeds`, or else that of the one `--seed`.
pub fn chosen_seeds(seed: Option<u64>, seeds: Option<Range<u64>>) -> Option<Range<u64>> {
    seeds.or(seed.map(|seed| seed..seed.saturating_add(1)))
}

pub(super) fn seeds(text: &str) -> Result<Range<u64>, &'static str> {
    match text.split_once("..").map(|(a, b)| (a.parse(), b.parse())) {
        Some((Ok(first), Ok(end))) if first < end => Ok(first..end),
        _ => Err("this is no range like 0..100"),
    }
}
