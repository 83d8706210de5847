//! `cargo xtask simulate`: runs clusters of real members under simulated time, with faults, and checks all answers.
//!
//! A seed decides the plan of a run, which thread runs, and what time it is. So a run can be repeated exactly.
//! `README.md` beside this folder describes the faults, and how to repeat a failure.

#![allow(unreachable_pub, reason = "a program exports nothing")]

use std::process::ExitCode;

use anyhow::Result;
use xtask::cli::{self, Verb};

// rustfmt finds the modules in this macro.
cfg_if::cfg_if! {
    if #[cfg(target_os = "linux")] {
        mod audit;
        mod channel;
        mod check;
        mod client;
        mod cluster;
        mod disk;
        mod exports;
        mod history;
        mod journal;
        mod ledger;
        mod member;
        mod model;
        mod network;
        mod operator;
        mod plan;
        mod planted;
        mod replicas;
        mod report;
        mod restore;
        mod run;
        mod runner;
        mod scheduler;
        mod search;
        mod shrink;
        mod system;
        mod work;

        use std::{io, ops::Range, time::Duration};

        use anyhow::Context;
        use plan::Plan;
        use runner::Runner;
        use search::Search;
        use xtask::workspace;

        /// Maximum CPU time of a run.
        const RUN_SECONDS_MAX: u16 = 300;
        /// Each planted bug must be found by one of these seeds.
        const PLANTED_SEEDS: Range<u64> = 0..1000;
    } else {
        fn simulate(_: cli::Simulate) -> Result<()> {
            xtask::workspace::skip("the simulator needs Linux: it replaces functions of glibc".into())
        }
    }
}

fn main() -> ExitCode {
    cli::run(Some("simulate"), |verb| match verb {
        Verb::Simulate(options) => simulate(options),
        _ => unreachable!("the verb is implied"),
    })
}

#[cfg(target_os = "linux")]
fn simulate(options: cli::Simulate) -> Result<()> {
    if let Some(printed) = options.here {
        return here(&printed);
    }
    // Containers often forbid it.
    if let Err(error) = system::fix_addresses() {
        eprintln!("Runs may not repeat, because random addresses cannot be switched off: {error}");
    }
    let seeds = cli::chosen_seeds(options.seed, options.seeds);
    if options.planted {
        return planted::find_all(seeds.unwrap_or(PLANTED_SEEDS));
    }
    let plan_of = if options.replica {
        |seed| Plan::of(seed).for_replicas()
    } else if options.heal {
        Plan::of_healing
    } else if options.mistakes {
        Plan::of_mistakes
    } else if options.backup {
        Plan::of_backup
    } else if options.members_file {
        Plan::of_members_file
    } else if options.restarts {
        Plan::of_restarts
    } else {
        Plan::of
    };
    let mut search = Search {
        runner: Runner::this(),
        twice: options.twice,
        prints_log: options.log,
        shrinks: options.plan.is_none(),
        time_max: options.seconds.map(Duration::from_secs),
    };
    if let Some(bug) = options.bug {
        search.runner = planted::runner(bug)?;
    }
    let Some(file) = options.plan else {
        let new = u64::from(rand::random::<u32>());
        let seeds = seeds.unwrap_or(new..search.time_max.map_or(new + 1, |_| u64::MAX));
        return search.run(seeds.map(plan_of));
    };
    let plan: Plan = workspace::read(&file)?
        .parse()
        .map_err(anyhow::Error::msg)
        .with_context(|| file.display().to_string())?;
    match seeds {
        Some(seeds) => search.run(seeds.map(|seed| plan.with_seed(seed))),
        None => search.run([plan].into_iter()),
    }
}

/// The process of one run: reads its plan, and prints its verdict in the last line.
#[cfg(target_os = "linux")]
fn here(printed: &str) -> Result<()> {
    system::end_after(RUN_SECONDS_MAX);
    let plan = io::read_to_string(io::stdin())?;
    let verdict = run::run(
        plan.parse().map_err(anyhow::Error::msg)?,
        printed == "steps",
        printed == "log",
    )?;
    println!("{}", serde_json::to_string(&verdict)?);
    Ok(())
}
