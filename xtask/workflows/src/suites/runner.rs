//! Runs each test of a suite in its own process, retries failed tests alone, and reports the results.

use std::{
    collections::BTreeMap,
    fs,
    path::Path,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::binary::{TestBinary, failure_reason};
use crate::workspace;

/// Number of tests that run concurrently. They spend most of their time waiting.
const CONCURRENCY: usize = 4;
/// Tests that take minutes. They start first, so that the others run alongside them. Sampled runs exclude them.
const SLOW_TESTS: [&str; 2] = ["TestMemberAdd", "TestMemberRemove"];
/// The name prefix of the tests that require a watch latency below 150 ms. etcd also fails them under CPU load, so they run
/// last, one at a time. Sampled runs exclude them, because those run concurrently with other checks.
const LATENCY_TEST_PREFIX: &str = "TestWatchDelay";
/// Timeout for one test. Go then aborts it and shows what it is waiting for.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);

/// The result of a test.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TestResult {
    Passed,
    /// It failed alongside other tests, and passed alone.
    PassedAtSecondTry,
    Failed,
    /// The test skipped itself, because this machine or this build of etcd's binaries is missing something.
    Skipped,
    /// The test does not apply to node-bin. The compatibility page gives the reason.
    NotApplicable,
}

/// The results of a suite, by test name.
pub type Results = BTreeMap<String, TestResult>;

/// Runs the tests whose names contain `filter`, or a sample of them, and prints each result as it arrives.
pub fn run(binary: &TestBinary, suite: &str, filter: &str, sample: Option<u64>) -> Result<Results> {
    let page = &workspace::read(&workspace::root().join("node-bin/docs/compatibility.md"))?;
    let names = binary.list(filter)?;
    let mut names: Vec<_> = names.iter().map(String::as_str).collect();
    if let Some(seed) = sample {
        names = sample_tests(names, seed);
    }
    names.sort_by_key(|name| {
        (
            name.starts_with(LATENCY_TEST_PREFIX),
            !SLOW_TESTS.contains(name),
        )
    });
    let run_and_print = |(index, name): (usize, &str)| {
        let started = Instant::now();
        let suite_reason = || not_applicable_reason(page, &format!("{suite} {name}"));
        let (verdict, reason) = match not_applicable_reason(page, name).or_else(suite_reason) {
            Some(reason) => (TestResult::NotApplicable, reason),
            None => run_one(binary, name)
                .unwrap_or_else(|error| (TestResult::Failed, format!("{error:#}"))),
        };
        let seconds = started.elapsed().as_secs();
        let result = format!("{name}: {verdict:?} after {seconds} s. {reason}");
        println!("{:>3}/{} {}", index + 1, names.len(), result.trim_end());
        (index, verdict)
    };
    let (sequential, concurrent): (Vec<_>, Vec<_>) = (names.iter().copied().enumerate())
        .partition(|(_, name)| name.starts_with(LATENCY_TEST_PREFIX));
    let queue = Mutex::new(concurrent.into_iter());
    let next_test = || queue.lock().ok()?.next();
    let worker = || std::iter::from_fn(|| next_test().map(run_and_print)).collect::<Vec<_>>();
    let mut verdicts = thread::scope(|scope| {
        let workers = [(); CONCURRENCY].map(|()| scope.spawn(worker));
        let verdicts = workers.map(|worker| worker.join().ok().context("a test was lost"));
        verdicts.into_iter().collect::<Result<Vec<_>, _>>()
    })?;
    verdicts.push(sequential.into_iter().map(run_and_print).collect());
    // Some tests have timeouts of only a few seconds, which may be too short while other tests run.
    let retry_alone = |index: usize, verdict| match verdict {
        TestResult::Failed => retry(binary, names[index], || {
            run_and_print((index, names[index])).1
        }),
        _ => verdict,
    };
    let verdicts = verdicts.concat().into_iter();
    Ok(verdicts
        .map(|(index, verdict)| (names[index].to_string(), retry_alone(index, verdict)))
        .collect())
}

/// Prints a table with one row per suite, and fails if any test failed. `dir` is where the logs are.
pub fn summarize(suites: &[(&str, Results)], dir: &Path) -> Result<()> {
    println!("\n          passed  at second try  failed  skipped  not applicable");
    let mut passes = 0;
    let mut failures = 0;
    for (suite, results) in suites {
        let count = |verdict| {
            results
                .values()
                .filter(|result| **result == verdict)
                .count()
        };
        let passed = count(TestResult::Passed);
        let failed = count(TestResult::Failed);
        let skipped = count(TestResult::Skipped);
        let not_applicable_count = count(TestResult::NotApplicable);
        let passed_on_retry = count(TestResult::PassedAtSecondTry);
        println!(
            "{suite:<8}{passed:>8}{passed_on_retry:>15}{failed:>8}{skipped:>9}{not_applicable_count:>16}"
        );
        passes += passed + passed_on_retry;
        failures += failed;
    }
    let total: usize = suites.iter().map(|(_, results)| results.len()).sum();
    println!("\n{passes} of {total} tests passed");
    match failures {
        0 if passes == 0 => workspace::skip("no test was decided".into()),
        0 => Ok(()),
        _ => bail!(
            "{failures} tests failed; their output is in {}",
            dir.display()
        ),
    }
}

/// Half of the tests, without those that take minutes or need idle cores.
fn sample_tests(mut names: Vec<&str>, seed: u64) -> Vec<&str> {
    names.retain(|name| !SLOW_TESTS.contains(name) && !name.starts_with(LATENCY_TEST_PREFIX));
    names.shuffle(&mut StdRng::seed_from_u64(seed));
    names.truncate(names.len().div_ceil(2));
    names
}

/// Retries a failed test, and saves the output of its first attempt.
fn retry(binary: &TestBinary, name: &str, run: impl FnOnce() -> TestResult) -> TestResult {
    let log = binary.log(name);
    let first_log = log.with_extension("first.log");
    // The log does not exist if the test could not start.
    let _ = fs::rename(log, &first_log);
    if run() != TestResult::Passed {
        return TestResult::Failed;
    }
    println!(
        "{name} passed only at the second try; the first is in {}",
        first_log.display()
    );
    TestResult::PassedAtSecondTry
}

/// Runs a test. The second value is the reason for a failure or a skip.
fn run_one(binary: &TestBinary, name: &str) -> Result<(TestResult, String)> {
    let output = binary.run(name, &binary.pattern(name), TEST_TIMEOUT)?;
    // The exit code is not used, because it also reflects what a test leaks when no other test follows.
    let has_result = |result: &str| output.contains(&format!("--- {result}: {name} "));
    Ok(match (has_result("PASS"), has_result("SKIP")) {
        (true, _) => (TestResult::Passed, String::new()),
        (_, true) => (TestResult::Skipped, failure_reason(&output)),
        _ => (TestResult::Failed, failure_reason(&output)),
    })
}

/// The reason why a test is not applicable, if a table on the compatibility page lists it.
fn not_applicable_reason(page: &str, name: &str) -> Option<String> {
    let row = page
        .lines()
        .find(|line| line.starts_with(&format!("| `{name}` |")))?;
    row.split('|').nth(2).map(|reason| reason.trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_does_not_hide_the_first_failure() {
        let dir = tempfile::tempdir().unwrap();
        let tests = TestBinary {
            dir: dir.path().into(),
            ..TestBinary::default()
        };
        fs::write(tests.dir.join("TestA.log"), "why").unwrap();
        let retry_with = |verdict| retry(&tests, "TestA", || verdict);
        assert_eq!(
            retry_with(TestResult::Passed),
            TestResult::PassedAtSecondTry
        );
        assert_eq!(retry_with(TestResult::Skipped), TestResult::Failed);
        assert_eq!(fs::read(tests.dir.join("TestA.first.log")).unwrap(), b"why");
    }

    #[test]
    fn sampling_is_deterministic_per_seed_and_covers_all_tests_across_seeds() {
        let names = vec![
            "TestA",
            SLOW_TESTS[0],
            "TestB",
            "TestWatchDelayForEvent",
            "TestC",
        ];
        let sample = |seed| sample_tests(names.clone(), seed);
        assert_eq!((sample(7).len(), sample(7)), (2, sample(7)));
        let sampled_tests: std::collections::BTreeSet<_> = (0..20).flat_map(sample).collect();
        assert_eq!(sampled_tests, ["TestA", "TestB", "TestC"].into());
    }

    #[test]
    fn a_test_is_excluded_only_if_the_compatibility_page_lists_it() {
        let page = "| test | why |\n|---|---|\n| `TestRuntime` | Go's runtime |\n";
        assert_eq!(
            not_applicable_reason(page, "TestRuntime"),
            Some("Go's runtime".into())
        );
        assert_eq!(not_applicable_reason(page, "TestRun"), None);
    }
}
