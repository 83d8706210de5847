//! `cargo xtask test`: builds the tests, chooses a tier, and runs each test in a process of its own.
//!
//! The first tier needs only Rust and a C compiler. The second is marked `#[ignore = "needs …"]`. A test that is ignored
//! for another reason is in neither.

mod pool;
mod program;

use std::{
    collections::BTreeMap,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use xtask::{
    cli,
    workspace::{self, Package},
};

use self::{
    pool::{Job, Pool},
    program::Program,
};

/// Tests that run at the same time, for each core and at most. Most wait for timers, disks and other processes.
const JOBS_PER_CORE: usize = 6;
const JOBS_MAX: usize = 32;
/// A test that takes this long hangs. The slowest take a few minutes beside the others.
const DEADLINE: Duration = Duration::from_secs(1800);
/// Unit tests that simulate thousands of crashes. `--fast` leaves them out.
const CRASHES: [&str; 2] = ["tests::crashes::", "sim::"];
/// The slowest tests have this in their names. They start first, so that none of them runs alone at the end.
const LONGEST: [&str; 2] = ["simulation::", "tls::certificates::"];
/// A test with this need runs last, and alone.
const IDLE_CORES: &str = "idle cores";

/// Runs the tests of a crate or of all, and of these the ones whose names contain the filter.
pub fn test(options: cli::Test) -> Result<()> {
    let all = workspace::packages(&workspace::root())?;
    let wanted = options
        .package
        .as_deref()
        .map(|word| word.trim_end_matches('/'));
    let package = all
        .iter()
        .find(|package| [Some(&*package.name), Some(&*package.folder)].contains(&wanted));
    let filter = match (package, &options.package) {
        (None, Some(word)) => {
            ensure!(options.filter.is_none(), "no crate is called `{word}`");
            Some(word)
        }
        _ => options.filter.as_ref(),
    };
    let is_chosen = |name: &str| {
        let is_slow = CRASHES.iter().any(|part| name.contains(part));
        filter.is_none_or(|filter| name.contains(filter)) && !(options.fast && is_slow)
    };

    let (packages, targets) = selection(package, options.fast);
    let build = format!("test --no-run {packages}{targets}");
    let artifacts = workspace::artifacts(&mut workspace::cargo(&build))?;
    let begun = Instant::now();
    let mut programs = Vec::new();
    let mut alone = Vec::new();
    let mut left_out = BTreeMap::new();
    for program in artifacts.iter().filter_map(Program::new) {
        let mut jobs = Vec::new();
        for (name, need) in program
            .tests()?
            .into_iter()
            .filter(|(name, _)| is_chosen(name))
        {
            match need {
                None if options.ignored => {}
                Some(need) if !(options.all || options.ignored) => {
                    *left_out.entry(need).or_insert(0) += 1
                }
                Some(need) if need == IDLE_CORES => alone.push(program.job(&name)),
                _ => jobs.push(program.job(&name)),
            }
        }
        programs.push(jobs);
    }
    let has_library = package.is_none_or(|package| package.library.is_some());
    if has_library && filter.is_none() && !options.fast && !options.ignored {
        // Only cargo can build the examples.
        programs.push(vec![Job {
            name: "the examples in the documentation".into(),
            command: workspace::cargo(&format!("test --doc {packages}")),
        }]);
    }
    let mut jobs = interleaved(programs);
    jobs.sort_by_key(|job| !LONGEST.iter().any(|part| job.name.contains(part)));
    if let (Some(filter), 0) = (filter, jobs.len() + alone.len()) {
        match left_out.keys().next() {
            Some(need) => bail!("the tests with `{filter}` in their names need {need}; add --all"),
            None => bail!("no crate is called `{filter}`, and no test has that in its name"),
        }
    }

    let cores = thread::available_parallelism().map_or(1, usize::from);
    let at_once = options.jobs.unwrap_or(JOBS_MAX.min(JOBS_PER_CORE * cores));
    let mut pool = Pool::new("test-output", DEADLINE)?;
    pool.stop_on_signals()?;
    pool.run(jobs, at_once.max(1))?;
    pool.run(alone, 1)?;
    summarize(&pool, &left_out, begun.elapsed())
}

/// Spreads the tests of each program evenly over the run, so that those that wait run beside those that compute.
fn interleaved<T>(programs: Vec<Vec<T>>) -> Vec<T> {
    let mut placed = Vec::new();
    for tests in programs {
        let count = tests.len() as f64;
        placed.extend(
            tests
                .into_iter()
                .enumerate()
                .map(|(at, test)| (at as f64 / count, test)),
        );
    }
    placed.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    placed.into_iter().map(|(_, test)| test).collect()
}

/// Prints the last lines. `left_out` counts the tests of the second tier that have not run, by their need.
fn summarize(pool: &Pool, left_out: &BTreeMap<String, usize>, took: Duration) -> Result<()> {
    let passed = pool.passed;
    let failed = pool.failures.len();
    println!(
        "\nThe tests took {} s.\n{passed} passed, {failed} failed",
        took.as_secs()
    );
    if !left_out.is_empty() {
        let needs = Vec::from_iter(
            left_out
                .iter()
                .map(|(need, count)| format!("{need} ({count})")),
        );
        let count: usize = left_out.values().sum();
        println!(
            "{count} more did not run, because they need: {}.",
            needs.join(", ")
        );
        println!("`cargo xtask test --all` runs them too.");
    }
    ensure!(
        failed == 0,
        "these have failed:\n{}",
        pool.failures.join("\n")
    );
    Ok(())
}

/// Cargo's options for the packages, and those for their targets with a space before each.
fn selection(package: Option<&Package>, fast: bool) -> (String, String) {
    let Some(package) = package else {
        let targets = if fast { " --lib --bins" } else { "" };
        return ("--workspace --all-features".into(), targets.into());
    };
    let library = package.library.as_ref().map(|_| "--lib");
    let others = package.targets.iter().map(String::as_str);
    let targets = library.into_iter().chain(others);
    let targets = targets.filter(|target| !(fast && target.starts_with("--test")));
    (
        format!(
            "{} --package {1} --config profile.test.package.{1}.incremental=true",
            workspace::WORKSPACE_FEATURES,
            package.name
        ),
        targets.map(|target| format!(" {target}")).collect(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_targets_of_a_nested_crate_are_built() {
        let all = workspace::packages(&workspace::root()).unwrap();
        let simulator = all
            .iter()
            .find(|package| package.folder == "xtask/simulator");
        assert_eq!(
            selection(simulator, false).1,
            " --bin simulator --test plans"
        );
        assert_eq!(selection(simulator, true).1, " --bin simulator");
    }

    #[test]
    fn programs_take_turns_by_their_sizes() {
        let order = interleaved(vec![vec![1, 2, 3, 4], vec![], vec![10, 20]]);
        assert_eq!(order, [1, 10, 2, 3, 20, 4]);
    }
}
