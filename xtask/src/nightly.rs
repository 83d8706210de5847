//! `cargo xtask nightly [TEXT]`: runs the long workflows that have not passed on this commit, and prints a table of all.

use anyhow::{Result, bail};
use xtask::{
    cli,
    conclusion::Conclusion,
    series::{Series, select},
    workspace,
};

/// The workflows with their arguments.
const RUNS: &[&str] = &[
    "interop",
    "crash --seed 1",
    "crash --seed 2",
    "crash --seed 3",
    "simulate --seeds 0..500 --twice",
    "simulate --seconds 3600",
    "simulate --planted",
    "simulate --replica --seeds 0..2000",
    "simulate --heal --seeds 0..5000",
    "simulate --mistakes --seeds 0..5000",
    "simulate --backup --seeds 0..2000",
    "soak",
    "soak space",
    "soak healing",
    "soak kubernetes",
    "clients",
    "clients faults",
    "suites",
    "suites proxy",
    "suites --release 3.7.3",
    "suites robustness --rounds 5",
    "suites robustness --rounds 5 --release 3.7.3",
    "compare",
    "compare certificates",
    "compare settings",
    "compare faults",
    "compare clients",
    "monitoring",
    "monitoring doctor",
    "monitoring layouts",
    "monitoring console",
    "monitoring lint",
    "monitoring idle",
    "failover",
    "api",
    "alone",
    "alone --minimal",
    "alone --light",
    "alone --abort",
    "fuzz --seconds 20",
    "bench",
    "bench tls",
    "bench generator",
    "bench kubernetes",
    "bench backup",
    "bench transport",
    "bench replica",
    "bench ranges",
    "bench watch",
    "bench lease",
    "bench store",
    "bench tools",
    "bench storms",
    "bench links",
    "pgo",
    "dist",
];

/// Runs those whose names contain TEXT, also after a failure.
pub fn nightly(options: cli::Nightly) -> Result<()> {
    let text = options.text.unwrap_or_default();
    if workspace::uses_test_builds() {
        bail!("its results are about an optimised server, so unset SERVER_PROFILE");
    }
    let series = Series::open("nightly")?;
    for name in select(RUNS, &text)? {
        if !matches!(series.result(name), Some((Conclusion::Passed, _))) {
            series.run(name, &[])?;
        }
    }
    series.conclude(RUNS)
}
