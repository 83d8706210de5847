//! `cargo xtask simulate`: runs clusters of real members under simulated time, with faults, and checks all answers.
//!
//! A seed decides the plan of a run, which thread runs, and what time it is. So a run can be repeated exactly.
//! `README.md` beside this folder has the options.

#![allow(unreachable_pub, reason = "a program exports nothing")]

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

use std::{io, ops::Range, path::PathBuf, process::ExitCode, time::Duration};

use plan::Plan;
use runner::Runner;
use search::Search;
use xtask::{
    arguments::Arguments,
    workspace::{self, Outcome},
};

/// Longest real time of a run.
const RUN_SECONDS_MAX: u32 = 300;
/// Each planted bug must be found by one of these seeds.
const PLANTED_SEEDS: Range<u64> = 0..1000;

fn main() -> ExitCode {
    xtask::conclusion::exit_code("simulate", simulate(Arguments::of_program()))
}

fn simulate(mut args: Arguments) -> Outcome {
    if let Some(printed) = args.option::<String>("--here")? {
        return here(&printed);
    }
    // Containers often forbid it.
    if let Err(error) = system::fix_addresses() {
        eprintln!("Runs may not repeat, because random addresses cannot be switched off: {error}");
    }
    let seed = args.option("--seed")?;
    let seeds = args.seeds(seed)?;
    if args.flag("--planted") {
        args.end()?;
        return planted::find_all(seeds.unwrap_or(PLANTED_SEEDS));
    }
    let file: Option<PathBuf> = args.option("--plan")?;
    let bug = args.option("--bug")?;
    let plan_of =
        match ["--replica", "--heal", "--mistakes", "--backup"].map(|flag| args.flag(flag)) {
            [false, false, false, false] => Plan::of,
            [true, false, false, false] => |seed| Plan::of(seed).for_replicas(),
            [false, true, false, false] => Plan::of_healing,
            [false, false, true, false] => Plan::of_mistakes,
            [false, false, false, true] => Plan::of_backup,
            _ => return Err("choose one of --replica, --heal, --mistakes and --backup".into()),
        };
    let mut search = Search {
        runner: Runner::this(),
        twice: args.flag("--twice"),
        prints_log: args.flag("--log"),
        shrinks: file.is_none(),
        time_max: args.option("--seconds")?.map(Duration::from_secs),
    };
    args.end()?;
    if let Some(bug) = bug {
        search.runner = planted::runner(bug)?;
    }
    let Some(file) = file else {
        let new = u64::from(rand::random::<u32>());
        let seeds = seeds.unwrap_or(new..search.time_max.map_or(new + 1, |_| u64::MAX));
        return search.run(seeds.map(plan_of));
    };
    let plan: Plan = workspace::read(&file)?
        .parse()
        .map_err(|error| format!("{}: {error}", file.display()))?;
    match seeds {
        Some(seeds) => search.run(seeds.map(|seed| plan.with_seed(seed))),
        None => search.run([plan].into_iter()),
    }
}

/// The process of one run: reads its plan, and prints its verdict in the last line.
fn here(printed: &str) -> Outcome {
    system::end_after(RUN_SECONDS_MAX);
    let plan = io::read_to_string(io::stdin()).map_err(|error| error.to_string())?;
    let verdict = run::run(plan.parse()?, printed == "steps", printed == "log")?;
    println!(
        "{}",
        serde_json::to_string(&verdict).map_err(|error| error.to_string())?
    );
    Ok(())
}
