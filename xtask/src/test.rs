//! `cargo xtask test`: builds the tests, selects a tier, and runs each test in its own process.
//!
//! First-tier tests need only Rust and a C compiler. Second-tier tests are marked `#[ignore = "needs …"]`. A test that
//! is ignored for any other reason is in neither tier.

mod binary;
mod pool;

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
    binary::TestBinary,
    pool::{Job, Pool},
};

/// The number of concurrent tests, per core and in total. Most tests wait for timers, disks and other processes.
const JOBS_PER_CORE: usize = 6;
const MAX_JOBS: usize = 32;
/// A test that runs this long is considered hung. The slowest take a few minutes when run concurrently with the others.
const TEST_TIMEOUT: Duration = Duration::from_secs(1800);
/// Unit tests that simulate thousands of crashes. `--fast` leaves them out.
const CRASH_TESTS: [&str; 2] = ["tests::crashes::", "sim::"];
/// Name patterns of the slowest tests. They start first, so that none of them is left running alone at the end.
const SLOWEST_TESTS: [&str; 2] = ["simulation::", "tls::certificates::"];
/// A test with this requirement runs last, with no other test running.
const IDLE_CORES: &str = "idle cores";

/// Runs the tests of one crate or of the whole workspace, optionally filtered by name.
pub fn test(options: cli::Test) -> Result<()> {
    let all_packages = workspace::packages(&workspace::root())?;
    let package_arg = options
        .package
        .as_deref()
        .map(|arg| arg.trim_end_matches('/'));
    let package = all_packages
        .iter()
        .find(|package| [Some(&*package.name), Some(&*package.dir)].contains(&package_arg));
    let filter = match (package, &options.package) {
        (None, Some(arg)) => {
            ensure!(options.filter.is_none(), "no crate is called `{arg}`");
            Some(arg)
        }
        _ => options.filter.as_ref(),
    };
    let is_selected = |name: &str| {
        let is_slow = CRASH_TESTS.iter().any(|pattern| name.contains(pattern));
        filter.is_none_or(|filter| name.contains(filter)) && !(options.fast && is_slow)
    };

    let (packages, targets) = cargo_selection_args(package, options.fast);
    let build = format!("test --no-run {packages}{targets}");
    let artifacts = workspace::artifacts(&mut workspace::cargo(&build))?;
    let started = Instant::now();
    let mut jobs_by_binary = Vec::new();
    let mut exclusive_jobs = Vec::new();
    let mut skipped_counts = BTreeMap::new();
    for binary in artifacts.iter().filter_map(TestBinary::new) {
        let mut jobs = Vec::new();
        for (name, requirement) in binary
            .tests()?
            .into_iter()
            .filter(|(name, _)| is_selected(name))
        {
            match requirement {
                None if options.ignored => {}
                Some(requirement) if !(options.all || options.ignored) => {
                    *skipped_counts.entry(requirement).or_insert(0) += 1
                }
                Some(requirement) if requirement == IDLE_CORES => {
                    exclusive_jobs.push(binary.job(&name))
                }
                _ => jobs.push(binary.job(&name)),
            }
        }
        jobs_by_binary.push(jobs);
    }
    let has_library = package.is_none_or(|package| package.library.is_some());
    if has_library && filter.is_none() && !options.fast && !options.ignored {
        // Only cargo can build doc tests.
        jobs_by_binary.push(vec![Job {
            name: "the examples in the documentation".into(),
            command: workspace::cargo(&format!("test --doc {packages}")),
        }]);
    }
    let mut jobs = interleave(jobs_by_binary);
    jobs.sort_by_key(|job| {
        !SLOWEST_TESTS
            .iter()
            .any(|pattern| job.name.contains(pattern))
    });
    if let (Some(filter), 0) = (filter, jobs.len() + exclusive_jobs.len()) {
        match skipped_counts.keys().next() {
            Some(requirement) => {
                bail!("the tests with `{filter}` in their names need {requirement}; add --all")
            }
            None => bail!("no crate is called `{filter}`, and no test has that in its name"),
        }
    }

    let cores = thread::available_parallelism().map_or(1, usize::from);
    let concurrency = options.jobs.unwrap_or(MAX_JOBS.min(JOBS_PER_CORE * cores));
    let mut pool = Pool::new("test-output", TEST_TIMEOUT)?;
    pool.stop_on_signals()?;
    pool.run(jobs, concurrency.max(1))?;
    pool.run(exclusive_jobs, 1)?;
    summarize(&pool, &skipped_counts, started.elapsed())
}

/// Spreads each binary's tests evenly over the run, so that tests that mostly wait overlap with CPU-bound ones.
fn interleave<T>(jobs_by_binary: Vec<Vec<T>>) -> Vec<T> {
    let mut tests_with_position = Vec::new();
    for tests in jobs_by_binary {
        let count = tests.len() as f64;
        tests_with_position.extend(
            tests
                .into_iter()
                .enumerate()
                .map(|(index, test)| (index as f64 / count, test)),
        );
    }
    tests_with_position.sort_by(|(a, _), (b, _)| a.total_cmp(b));
    tests_with_position
        .into_iter()
        .map(|(_, test)| test)
        .collect()
}

/// Prints the summary. `skipped_counts` counts the second-tier tests that did not run, by requirement.
fn summarize(
    pool: &Pool,
    skipped_counts: &BTreeMap<String, usize>,
    elapsed: Duration,
) -> Result<()> {
    let passed = pool.passed;
    let failed = pool.failures.len();
    println!(
        "\nThe tests took {} s.\n{passed} passed, {failed} failed",
        elapsed.as_secs()
    );
    if !skipped_counts.is_empty() {
        let requirements = Vec::from_iter(
            skipped_counts
                .iter()
                .map(|(requirement, count)| format!("{requirement} ({count})")),
        );
        let count: usize = skipped_counts.values().sum();
        println!(
            "{count} more did not run, because they need: {}.",
            requirements.join(", ")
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

/// Returns cargo's package options and its target options. Each target option has a leading space.
fn cargo_selection_args(package: Option<&Package>, fast: bool) -> (String, String) {
    let Some(package) = package else {
        let targets = if fast { " --lib --bins" } else { "" };
        return ("--workspace --all-features".into(), targets.into());
    };
    let library = package.library.as_ref().map(|_| "--lib");
    let other_targets = package.targets.iter().map(String::as_str);
    let targets = library.into_iter().chain(other_targets);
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
        let all_packages = workspace::packages(&workspace::root()).unwrap();
        let simulator = all_packages
            .iter()
            .find(|package| package.dir == "xtask/simulator");
        assert_eq!(
            cargo_selection_args(simulator, false).1,
            " --bin simulator --test plans"
        );
        assert_eq!(cargo_selection_args(simulator, true).1, " --bin simulator");
    }

    #[test]
    fn binaries_are_interleaved_in_proportion_to_their_test_counts() {
        let order = interleave(vec![vec![1, 2, 3, 4], vec![], vec![10, 20]]);
        assert_eq!(order, [1, 10, 2, 3, 20, 4]);
    }
}
