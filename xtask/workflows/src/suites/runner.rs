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

use super::binary::{TestBinary, reason};
use crate::workspace;

/// Number of tests that run at the same time. Most of their time they wait.
const AT_ONCE: usize = 4;
/// Tests that take minutes. They start first, so that the others run meanwhile. A sample leaves them out.
const LONGEST: [&str; 2] = ["TestMemberAdd", "TestMemberRemove"];
/// The name prefix of the tests that require a watch latency below 150 ms. etcd also fails them under CPU load, so they run
/// last, one at a time. Sampled runs exclude them, because those run concurrently with other checks.
const NEEDS_IDLE_CORES: &str = "TestWatchDelay";
/// Longest time for one test. Go then ends it and shows what it waits for.
const DEADLINE: Duration = Duration::from_secs(600);

/// The result of a test.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum TestResult {
    Passed,
    /// It failed beside other tests, and passed alone.
    PassedAtSecondTry,
    Failed,
    /// The test ended itself, because this machine or this build of Go's programs lacks something.
    Skipped,
    /// The documentation says why.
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
        names = sampled(names, seed);
    }
    names.sort_by_key(|name| (name.starts_with(NEEDS_IDLE_CORES), !LONGEST.contains(name)));
    let run_and_print = |(at, name): (usize, &str)| {
        let begun = Instant::now();
        let in_suite = || not_applicable(page, &format!("{suite} {name}"));
        let (verdict, why) = match not_applicable(page, name).or_else(in_suite) {
            Some(why) => (TestResult::NotApplicable, why),
            None => {
                run_one(binary, name).unwrap_or_else(|why| (TestResult::Failed, format!("{why:#}")))
            }
        };
        let seconds = begun.elapsed().as_secs();
        let result = format!("{name}: {verdict:?} after {seconds} s. {why}");
        println!("{:>3}/{} {}", at + 1, names.len(), result.trim_end());
        (at, verdict)
    };
    let (sequential, concurrent): (Vec<_>, Vec<_>) = (names.iter().copied().enumerate())
        .partition(|(_, name)| name.starts_with(NEEDS_IDLE_CORES));
    let next = Mutex::new(concurrent.into_iter());
    let take = || next.lock().ok()?.next();
    let worker = || std::iter::from_fn(|| take().map(run_and_print)).collect::<Vec<_>>();
    let mut verdicts = thread::scope(|scope| {
        let workers = [(); AT_ONCE].map(|()| scope.spawn(worker));
        let verdicts = workers.map(|worker| worker.join().ok().context("a test was lost"));
        verdicts.into_iter().collect::<Result<Vec<_>, _>>()
    })?;
    verdicts.push(sequential.into_iter().map(run_and_print).collect());
    // Some tests wait only for seconds, which may be too short while others run.
    let alone = |at: usize, verdict| match verdict {
        TestResult::Failed => second_try(binary, names[at], || run_and_print((at, names[at])).1),
        _ => verdict,
    };
    let verdicts = verdicts.concat().into_iter();
    Ok(verdicts
        .map(|(at, verdict)| (names[at].to_string(), alone(at, verdict)))
        .collect())
}

/// Prints a table with one row per suite, and fails if any test failed. `dir` is where the logs are.
pub fn conclude(suites: &[(&str, Results)], dir: &Path) -> Result<()> {
    println!("\n          passed  at second try  failed  skipped  not applicable");
    let mut passes = 0;
    let mut failures = 0;
    for (suite, results) in suites {
        let count = |wanted| results.values().filter(|result| **result == wanted).count();
        let passed = count(TestResult::Passed);
        let failed = count(TestResult::Failed);
        let skipped = count(TestResult::Skipped);
        let others = count(TestResult::NotApplicable);
        let late = count(TestResult::PassedAtSecondTry);
        println!("{suite:<8}{passed:>8}{late:>15}{failed:>8}{skipped:>9}{others:>16}");
        passes += passed + late;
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
fn sampled(mut names: Vec<&str>, seed: u64) -> Vec<&str> {
    names.retain(|name| !LONGEST.contains(name) && !name.starts_with(NEEDS_IDLE_CORES));
    names.shuffle(&mut StdRng::seed_from_u64(seed));
    names.truncate(names.len().div_ceil(2));
    names
}

/// Runs a failed test again, and keeps the output of its first try.
fn second_try(binary: &TestBinary, name: &str, run: impl FnOnce() -> TestResult) -> TestResult {
    let log = binary.log(name);
    let first = log.with_extension("first.log");
    // There is none if the test could not start.
    let _ = fs::rename(log, &first);
    if run() != TestResult::Passed {
        return TestResult::Failed;
    }
    println!(
        "{name} passed only at the second try; the first is in {}",
        first.display()
    );
    TestResult::PassedAtSecondTry
}

/// Runs a test. The second value is what a failed test says.
fn run_one(binary: &TestBinary, name: &str) -> Result<(TestResult, String)> {
    let output = binary.run(name, &binary.pattern(name), DEADLINE)?;
    // The exit code also counts what a test leaves behind when no other one follows.
    let says = |result: &str| output.contains(&format!("--- {result}: {name} "));
    Ok(match (says("PASS"), says("SKIP")) {
        (true, _) => (TestResult::Passed, String::new()),
        (_, true) => (TestResult::Skipped, reason(&output)),
        _ => (TestResult::Failed, reason(&output)),
    })
}

/// Why a test is not applicable, if a table of the page says so.
fn not_applicable(page: &str, name: &str) -> Option<String> {
    let row = page
        .lines()
        .find(|line| line.starts_with(&format!("| `{name}` |")))?;
    row.split('|').nth(2).map(|why| why.trim().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_try_does_not_hide_the_first() {
        let dir = tempfile::tempdir().unwrap();
        let tests = TestBinary {
            dir: dir.path().into(),
            ..TestBinary::default()
        };
        fs::write(tests.dir.join("TestA.log"), "why").unwrap();
        let again = |verdict| second_try(&tests, "TestA", || verdict);
        assert_eq!(again(TestResult::Passed), TestResult::PassedAtSecondTry);
        assert_eq!(again(TestResult::Skipped), TestResult::Failed);
        assert_eq!(fs::read(tests.dir.join("TestA.first.log")).unwrap(), b"why");
    }

    #[test]
    fn a_seed_repeats_its_sample_and_other_seeds_reach_the_other_tests() {
        let names = vec![
            "TestA",
            LONGEST[0],
            "TestB",
            "TestWatchDelayForEvent",
            "TestC",
        ];
        let sample = |seed| sampled(names.clone(), seed);
        assert_eq!((sample(7).len(), sample(7)), (2, sample(7)));
        let reached: std::collections::BTreeSet<_> = (0..20).flat_map(sample).collect();
        assert_eq!(reached, ["TestA", "TestB", "TestC"].into());
    }

    #[test]
    fn a_test_is_left_out_only_if_the_page_names_it() {
        let page = "| test | why |\n|---|---|\n| `TestRuntime` | Go's runtime |\n";
        assert_eq!(
            not_applicable(page, "TestRuntime"),
            Some("Go's runtime".into())
        );
        assert_eq!(not_applicable(page, "TestRun"), None);
    }
}
