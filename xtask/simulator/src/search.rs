//! Runs many plans, sums up their counters, and explains the first failure.

use std::{
    collections::BTreeMap,
    ops::ControlFlow,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use xtask::workspace;

use crate::{
    plan::Plan,
    report::Failure,
    runner::{Runner, run_all},
    shrink::shrink,
};

/// Maximum time to spend shrinking a plan.
const SHRINK_TIMEOUT: Duration = Duration::from_secs(120);

pub struct Search {
    pub runner: Runner,
    pub run_twice: bool,
    pub print_log: bool,
    pub should_shrink: bool,
    /// No new run starts after this time.
    pub time_limit: Option<Duration>,
}

impl Search {
    /// Runs all plans, even after a failure, and prints a line for each.
    pub fn run(&self, plans: impl Iterator<Item = Plan> + Send) -> Result<()> {
        let runner = &self.runner;
        let started = Instant::now();
        let plans = plans.take_while(|_| {
            self.time_limit
                .is_none_or(|limit| started.elapsed() < limit)
        });
        let run = |plan: &Plan| {
            if self.print_log {
                println!("{plan}{}", runner.run_with_output(plan, "log")?.1);
            }
            if self.run_twice {
                runner.run_twice(plan)
            } else {
                runner.run(plan)
            }
        };
        let mut runs = 0;
        let mut failed = 0;
        let mut first_failure = None;
        let mut simulated_time = Duration::ZERO;
        let mut totals = BTreeMap::new();
        run_all::<()>(plans, run, |plan, run_result| {
            let seed = plan.settings.seed;
            let summary = run_result.summary;
            let counts = run_result.counts;
            match run_result.failure {
                None => println!("seed {seed}: {summary}; {}", format_counts(&counts)),
                Some(failure) => {
                    let first_line = failure.page.lines().next().unwrap_or_default().trim();
                    println!("seed {seed} FAILS: {}: {first_line:.200}", failure.rule);
                    failed += 1;
                    first_failure.get_or_insert((plan, failure));
                }
            }
            runs += 1;
            simulated_time += summary.time;
            for (name, count) in counts {
                *totals.entry(name).or_default() += count;
            }
            ControlFlow::Continue(())
        })?;
        let hours = simulated_time.as_secs_f64() / 3600.0;
        let elapsed = started.elapsed();
        println!(
            "\n{hours:.2} simulated hours in {elapsed:.0?}; {}",
            format_counts(&totals)
        );
        println!("{} passed, {failed} failed", runs - failed);
        ensure!(runs > 0, "no run has begun; raise --seconds");
        first_failure.map_or(Ok(()), |(plan, failure)| self.explain(plan, failure))
    }

    /// Prints the report of a failure, and saves its plan.
    fn explain(&self, mut plan: Plan, mut failure: Failure) -> Result<()> {
        let runner = &self.runner;
        let seed = plan.settings.seed;
        let started = Instant::now();
        if self.should_shrink && !self.print_log && !plan.steps.is_empty() {
            eprint!(
                "\nShortening the plan of seed {seed}; its steps: {}",
                plan.steps.len()
            );
            plan = shrink(plan, |plans| {
                let plans = plans
                    .into_iter()
                    .take_while(|_| started.elapsed() < SHRINK_TIMEOUT);
                run_all(
                    plans,
                    |plan| runner.run(plan),
                    |plan, run_result| match run_result.failure {
                        Some(new_failure) if new_failure.rule == failure.rule => {
                            eprint!(" {}", plan.steps.len());
                            failure = new_failure;
                            ControlFlow::Break(plan)
                        }
                        _ => ControlFlow::Continue(()),
                    },
                )
            })?;
            eprintln!();
        }
        let Failure { rule, page } = failure;
        let file = workspace::target_subdir("plans")?.join(format!("{seed}.plan"));
        workspace::write(&file, format!("# {rule}\n{plan}"))?;
        println!("\n{rule}\n{page}\nThe plan:\n{plan}");
        let bug = runner.bug.as_ref().map(|bug| format!(" --bug {bug}"));
        bail!(
            "`cargo xtask simulate --plan {}{} --log` repeats this run with all logs",
            file.display(),
            bug.unwrap_or_default()
        )
    }
}

fn format_counts(counts: &BTreeMap<String, u64>) -> String {
    let counts = counts.iter().map(|(name, count)| format!("{name} {count}"));
    counts.collect::<Vec<_>>().join(", ")
}
