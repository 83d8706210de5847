//! `cargo xtask simulate`: runs clusters of real members under simulated time, injects faults, and checks all
//! responses.
//!
//! The seed determines the plan of a run, the thread schedule and the clock, so a run can be reproduced exactly.
//! `README.md` next to this directory describes the faults and how to reproduce a failure.

#![allow(unreachable_pub, reason = "a program exports nothing")]

use std::process::ExitCode;

use anyhow::Result;
use xtask::cli::{self, XtaskCommand};

cfg_select! {
    target_os = "linux" => {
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
        mod recovery;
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
        const MAX_RUN_CPU_SECS: u16 = 300;
        /// Each planted bug must be found by one of these seeds.
        const PLANTED_SEEDS: Range<u64> = 0..1000;
    }
    _ => {
        fn simulate(_: cli::Simulate) -> Result<()> {
            xtask::workspace::skip("the simulator needs Linux: it replaces functions of glibc".into())
        }
    }
}

fn main() -> ExitCode {
    cli::run(Some("simulate"), |command| match command {
        XtaskCommand::Simulate(options) => simulate(options),
        _ => unreachable!("the verb is implied"),
    })
}

#[cfg(target_os = "linux")]
fn simulate(options: cli::Simulate) -> Result<()> {
    if let Some(output_mode) = options.here {
        return run_in_process(&output_mode);
    }
    let seeds = cli::chosen_seeds(options.seed, options.seeds);
    if options.planted {
        return planted::find_all(seeds.unwrap_or(PLANTED_SEEDS));
    }
    let plan_for_seed = if options.replica {
        |seed| Plan::from_seed(seed).for_replicas()
    } else if options.heal {
        Plan::healing_from_seed
    } else if options.mistakes {
        Plan::mistakes_from_seed
    } else if options.backup {
        Plan::backup_from_seed
    } else if options.members_file {
        Plan::members_file_from_seed
    } else if options.recovery {
        Plan::recovery_from_seed
    } else if options.restarts {
        Plan::restarts_from_seed
    } else {
        Plan::from_seed
    };
    let mut search = Search {
        runner: Runner::current_exe(),
        run_twice: options.twice,
        print_log: options.log,
        should_shrink: options.plan.is_none(),
        time_limit: options.seconds.map(Duration::from_secs),
    };
    if let Some(bug) = options.bug {
        search.runner = planted::runner(bug)?;
    }
    let Some(file) = options.plan else {
        let random_seed = u64::from(rand::random::<u32>());
        let seeds =
            seeds.unwrap_or(random_seed..search.time_limit.map_or(random_seed + 1, |_| u64::MAX));
        return search.run(seeds.map(plan_for_seed));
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

/// The entry point of a single run's process: reads the plan and prints the verdict as the last line.
#[cfg(target_os = "linux")]
fn run_in_process(output_mode: &str) -> Result<()> {
    system::set_time_limit(MAX_RUN_CPU_SECS);
    let plan = io::read_to_string(io::stdin())?;
    let verdict = run::run(
        plan.parse().map_err(anyhow::Error::msg)?,
        output_mode == "steps",
        output_mode == "log",
    )?;
    println!("{}", serde_json::to_string(&verdict)?);
    Ok(())
}
