//! Runs many plans, adds up what they contained, and explains the first failure.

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

/// Longest time for shortening a plan.
const SHRINK_MAX: Duration = Duration::from_secs(120);

pub struct Search {
    pub runner: Runner,
    pub twice: bool,
    pub prints_log: bool,
    pub shrinks: bool,
    /// After this time, no further run begins.
    pub time_max: Option<Duration>,
}

impl Search {
    /// Runs all plans, also after a failure. Prints a line for each.
    pub fn run(&self, plans: impl Iterator<Item = Plan> + Send) -> Result<()> {
        let runner = &self.runner;
        let begun = Instant::now();
        let plans = plans.take_while(|_| self.time_max.is_none_or(|most| begun.elapsed() < most));
        let run = |plan: &Plan| {
            if self.prints_log {
                println!("{plan}{}", runner.printing(plan, "log")?.1);
            }
            if self.twice {
                runner.twice(plan)
            } else {
                runner.run(plan)
            }
        };
        let mut runs = 0;
        let mut failed = 0;
        let mut first = None;
        let mut time = Duration::ZERO;
        let mut sums = BTreeMap::new();
        run_all::<()>(plans, run, |plan, verdict| {
            let seed = plan.settings.seed;
            let summary = verdict.summary;
            let counts = verdict.counts;
            match verdict.failure {
                None => println!("seed {seed}: {summary}; {}", listed(&counts)),
                Some(failure) => {
                    let first_line = failure.page.lines().next().unwrap_or_default().trim();
                    println!("seed {seed} FAILS: {}: {first_line:.200}", failure.rule);
                    failed += 1;
                    first.get_or_insert((plan, failure));
                }
            }
            runs = runs + 1;
            time = time + summary.time;
            for (what, count) in counts {
                *sums.entry(what).or_default() += count;
            }
            ControlFlow::Continue(())
        })?;
        let hours = time.as_secs_f64() / 3600.0;
        let took = begun.elapsed();
        println!(
            "\n{hours:.2} simulated hours in {took:.0?}; {}",
            listed(&sums)
        );
        println!("{} passed, {failed} failed", runs - failed);
        ensure!(runs > 0, "no run has begun; raise --seconds");
        first.map_or(Ok(()), |(plan, failure)| self.explain(plan, failure))
    }

    /// Prints the report of a failure, and saves its plan.
    fn explain(&self, mut plan: Plan, mut failure: Failure) -> Result<()> {
        let runner = &self.runner;
        let seed = plan.settings.seed;
        let begun = Instant::now();
        if self.shrinks && !self.prints_log {
            eprint!(
                "\nShortening the plan of seed {seed}; its steps: {}",
                plan.steps.len()
            );
            plan = shrink(plan, |plans| {
                let plans = plans
                    .into_iter()
                    .take_while(|_| begun.elapsed() < SHRINK_MAX);
                run_all(
                    plans,
                    |plan| runner.run(plan),
                    |plan, verdict| match verdict.failure {
                        Some(again) if again.rule == failure.rule => {
                            eprint!(" {}", plan.steps.len());
                            failure = again;
                            ControlFlow::Break(plan)
                        }
                        _ => ControlFlow::Continue(()),
                    },
                )
            })?;
            eprintln!();
        }
        let Failure { rule, page } = failure;
        let file = workspace::folder("plans")?.join(format!("{seed}.plan"));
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

fn listed(counts: &BTreeMap<String, u64>) -> String {
    let counts = counts.iter().map(|(what, count)| format!("{what} {count}"));
    counts.collect::<Vec<_>>().join(", ")
}
