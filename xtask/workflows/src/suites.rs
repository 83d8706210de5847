//! `cargo xtask suites`: runs etcd's own tests against our server.
//!
//! The tests are in the Go module `go.etcd.io/etcd/tests/v3`. They start the programs of a folder: our server as `etcd`
//! (with `--go`, Go's), Go's `etcdctl` and `etcdutl` (with `--tools`, ours), and the server of the release before. Each
//! test has a network of its own, because all of them use the same ports.

mod gofail;
mod release;
mod replay;
mod robustness;

use std::{
    fs,
    path::Path,
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use rand::{SeedableRng, rngs::StdRng, seq::SliceRandom};
use xtask::cli::{self, Suite};

use self::release::{Release, reason};
use crate::{
    go_etcd::{GoEtcd, SUITE_RELEASES},
    workspace,
};

/// Number of tests that run at the same time. Most of their time they wait.
const AT_ONCE: usize = 4;
/// Tests that take minutes. They start first, so that the others run meanwhile. A sample leaves them out.
const LONGEST: [&str; 2] = ["TestMemberAdd", "TestMemberRemove"];
/// Longest time for one test. Go then ends it and shows what it waits for.
const DEADLINE: Duration = Duration::from_secs(600);

/// The result of a test.
#[derive(Clone, Copy, Debug, PartialEq)]
enum TestResult {
    Passed,
    /// It failed beside other tests, and passed alone.
    PassedAtSecondTry,
    Failed,
    /// The test ended itself, because this machine or this build of Go's programs lacks something.
    Skipped,
    /// The documentation says why.
    NotApplicable,
}

/// Runs the tests whose names contain TEST, and prints how many passed.
pub fn suites(options: cli::Suites) -> Result<()> {
    let (with_go, with_tools, sample) = (options.go, options.tools, options.sample);
    let (wanted, filter) = (options.release, options.test);
    let mut releases = SUITE_RELEASES.into_iter();
    let (release, before) = releases
        .find(|(release, _)| wanted.as_ref().is_none_or(|wanted| wanted == release))
        .with_context(|| {
            format!(
                "--release takes one of {:?}",
                SUITE_RELEASES.map(|(name, _)| name)
            )
        })?;

    let suites: &[&str] = match options.part {
        None => &["common", "e2e"],
        Some(Suite::Common) => &["common"],
        Some(Suite::E2e) => &["e2e"],
        Some(Suite::Proxy) => &["proxy"],
        Some(Suite::Robustness { rounds }) => {
            ensure!(
                !with_tools && sample.is_none(),
                "the suite `robustness` takes neither --tools nor --sample"
            );
            return robustness::robustness((release, before), filter, rounds, with_go);
        }
    };
    let go = GoEtcd::obtain(release)?;
    let tests = Release::new(release, release)?;
    let page = workspace::read(&workspace::root().join("node-bin/docs/compatibility.md"))?;
    let server = match with_go {
        true => go.etcd.clone(),
        false => workspace::build_server()?,
    };
    tests.link("etcd", &server)?;
    let (etcdctl, etcdutl) = match with_tools {
        // Our server is also these tools.
        true => (workspace::build_server()?, workspace::build_server()?),
        false => (go.etcdctl.clone(), go.etcdutl()?),
    };
    tests.link("etcdctl", &etcdctl)?;
    tests.link("etcdutl", &etcdutl)?;
    tests.link("etcd-last-release", &GoEtcd::obtain(before)?.etcd)?;

    let mut table =
        vec!["          passed  at second try  failed  skipped  not applicable".to_string()];
    let (mut passes, mut failures) = (0, 0);
    for suite in suites {
        let filter = filter.as_deref().unwrap_or_default();
        let verdicts = run(&tests, &page, suite, filter, sample)?;
        let count = |verdict| verdicts.iter().filter(|other| **other == verdict).count();
        let (passed, failed) = (count(TestResult::Passed), count(TestResult::Failed));
        let (skipped, others) = (count(TestResult::Skipped), count(TestResult::NotApplicable));
        let late = count(TestResult::PassedAtSecondTry);
        table.push(format!(
            "{suite:<8}{passed:>8}{late:>15}{failed:>8}{skipped:>9}{others:>16}"
        ));
        passes += passed + late;
        failures += failed;
    }
    println!("\n{}", table.join("\n"));
    match failures {
        0 if passes == 0 => workspace::skip("no test was decided".into()),
        0 => Ok(()),
        _ => bail!(
            "{failures} tests failed; their output is in {}",
            tests.dir.display()
        ),
    }
}

/// Builds a suite and runs its tests.
fn run(
    tests: &Release,
    page: &str,
    suite: &str,
    filter: &str,
    sample: Option<u64>,
) -> Result<Vec<TestResult>> {
    let program = tests.build(suite)?;
    // An empty pattern would run the tests.
    let mut list = workspace::program(&program);
    list.args(["-test.list", &format!("{filter}.*")]);
    let names = workspace::output_of(list.current_dir(&tests.dir))?;
    let mut names: Vec<_> = names
        .lines()
        .filter(|name| name.starts_with("Test"))
        .collect();
    if let Some(seed) = sample {
        names = sampled(names, seed);
    }
    names.sort_by_key(|name| !LONGEST.contains(name));
    let run_and_print = |(at, name): (usize, &str)| {
        let begun = Instant::now();
        let in_suite = || not_applicable(page, &format!("{suite} {name}"));
        let (verdict, why) = match not_applicable(page, name).or_else(in_suite) {
            Some(why) => (TestResult::NotApplicable, why),
            None => run_one(tests, &program, name)
                .unwrap_or_else(|why| (TestResult::Failed, format!("{why:#}"))),
        };
        let seconds = begun.elapsed().as_secs();
        let result = format!("{name}: {verdict:?} after {seconds} s. {why}");
        println!("{:>3}/{} {}", at + 1, names.len(), result.trim_end());
        (at, verdict)
    };
    let next = Mutex::new(names.iter().copied().enumerate());
    let take = || next.lock().ok()?.next();
    let worker = || std::iter::from_fn(|| take().map(run_and_print)).collect::<Vec<_>>();
    let verdicts = thread::scope(|scope| {
        let workers = [(); AT_ONCE].map(|()| scope.spawn(worker));
        let verdicts = workers.map(|worker| worker.join().ok().context("a test was lost"));
        verdicts.into_iter().collect::<Result<Vec<_>, _>>()
    })?;
    // Some tests wait only for seconds, which may be too short while others run.
    let alone = |(at, verdict): (usize, TestResult)| match verdict {
        TestResult::Failed => second_try(tests, names[at], || run_and_print((at, names[at])).1),
        _ => verdict,
    };
    Ok(verdicts.concat().into_iter().map(alone).collect())
}

/// Half of the tests, without those that take minutes.
fn sampled(mut names: Vec<&str>, seed: u64) -> Vec<&str> {
    names.retain(|name| !LONGEST.contains(name));
    names.shuffle(&mut StdRng::seed_from_u64(seed));
    names.truncate(names.len().div_ceil(2));
    names
}

/// Runs a failed test again, and keeps the output of its first try.
fn second_try(tests: &Release, name: &str, run: impl FnOnce() -> TestResult) -> TestResult {
    let log = tests.dir.join(format!("{name}.log"));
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
fn run_one(tests: &Release, program: &Path, name: &str) -> Result<(TestResult, String)> {
    let output = tests.run(program, name, &format!("^{name}$"), DEADLINE)?;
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
        let tests = Release {
            version: "",
            dir: dir.path().into(),
        };
        fs::write(tests.dir.join("TestA.log"), "why").unwrap();
        let again = |verdict| second_try(&tests, "TestA", || verdict);
        assert_eq!(again(TestResult::Passed), TestResult::PassedAtSecondTry);
        assert_eq!(again(TestResult::Skipped), TestResult::Failed);
        assert_eq!(fs::read(tests.dir.join("TestA.first.log")).unwrap(), b"why");
    }

    #[test]
    fn a_seed_repeats_its_sample_and_other_seeds_reach_the_other_tests() {
        let names = vec!["TestA", LONGEST[0], "TestB", "TestC"];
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
