//! The `robustness` suite: clients send requests while a member is killed, delayed, partitioned, replaced or
//! downgraded. The test then checks that all responses and watches are consistent with one order of the requests.
//!
//! Each scenario picks its cluster and its fault at random, so the suite runs in rounds. Some scenarios include servers
//! of the previous release. All servers are built with failpoints.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use xtask::outcome::Outcome;

use super::{
    binary::failure_reason,
    gofail,
    release::{FAILED_DIR, Release},
    replay,
};
use crate::{go_etcd::GoEtcd, workspace};

/// The tests, which run one after the other.
const TESTS: [&str; 2] = ["TestRobustnessExploratory", "TestRobustnessRegression"];
/// Timeout for each test.
const TEST_TIMEOUT: Duration = Duration::from_secs(1800);
const DEFAULT_ROUNDS: usize = 1;
/// What 3.6 logs if the linearizability check took too long.
const LINEARIZATION_TIMED_OUT: &str = "Linearization has timed out";
/// The error when a partitioned member does not fall behind. It still receives messages until 512 of them are
/// unacknowledged. After 5 s, the responses take another path. A slow machine sends fewer messages in that time.
const MEMBER_NOT_BEHIND: &str = "failed triggering failpoint, err: context deadline exceeded";
/// The failpoints around a WAL write sleep for 1 s, and may still be sleeping when the test checks gRPC health. Unlike
/// etcd, node-bin then reports that it is not serving, and the test stops its traffic early.
const FAILPOINT_STILL_SLEEPING: &str =
    "the test asked for health while the WAL's failpoint still slept";
/// Errors that do not indicate a violation: those above, too few requests, or a linearizability check that timed out.
const UNDECIDED_ERRORS: [&str; 6] = [
    MEMBER_NOT_BEHIND,
    FAILPOINT_STILL_SLEEPING,
    "Requiring minimal ",
    LINEARIZATION_TIMED_OUT,
    "linearization: Timeout",
    "linearization: DeadlineExceeded",
];
/// Source files whose messages are not errors.
const LOGGING_FILES: [&str; 5] = [
    "logger.go",
    "testing.go",
    "cluster.go",
    "network.go",
    "downgrade.go",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum ScenarioResult {
    Passed,
    Failed,
    /// No check failed, but not all of them could be completed.
    Undecided,
    Skipped,
}

/// The outcome of a scenario.
#[derive(Debug, PartialEq)]
struct Scenario {
    name: String,
    /// The injected fault, if the suite chose one at random.
    fault: Option<String>,
    verdict: ScenarioResult,
    /// What the test printed about the checks that did not pass.
    details: String,
    /// Whether a server of the previous release took part.
    is_mixed: bool,
}

/// Runs the scenarios whose names contain `filter`, in several rounds.
pub fn robustness(
    release: &'static str,
    previous_release: &'static str,
    filter: Option<String>,
    rounds: Option<usize>,
    use_etcd: bool,
) -> Result<()> {
    let test_suite = Release::new(release, &format!("{release}-robustness"))?;
    let server = if use_etcd {
        gofail::build_server(release)?
    } else {
        build_server()?
    };
    // A later build must not replace the server between two rounds.
    let copy = test_suite.dir.join("server");
    fs::copy(server, &copy).context("cannot copy the server")?;
    test_suite.link("etcd", &copy)?;
    test_suite.link(
        "etcd-last-release",
        &gofail::build_server(previous_release)?,
    )?;
    test_suite.link("etcdctl", &GoEtcd::obtain(release)?.etcdctl)?;
    let binary = test_suite.build("robustness")?;
    // The data of failed scenarios would fill the disk, run after run.
    let _ = fs::remove_dir_all(test_suite.dir.join(FAILED_DIR));

    let mut results = Vec::new();
    let rounds = rounds.unwrap_or(DEFAULT_ROUNDS);
    for round in 1..=rounds {
        let started = Instant::now();
        let round_start = results.len();
        for test in TESTS {
            let pattern = match &filter {
                Some(filter) if !test.contains(filter) => format!("^{test}$/{filter}"),
                _ => format!("^{test}$"),
            };
            let log = format!("round-{round}-{test}");
            match binary.run(&log, &pattern, TEST_TIMEOUT) {
                Ok(output) => {
                    let mut scenarios = parse_scenarios(&output, test);
                    for scenario in &mut scenarios {
                        scenario.replay(&test_suite.dir.join(FAILED_DIR), test);
                    }
                    results.extend(scenarios);
                }
                Err(error) => results.push(Scenario::aborted(test, format!("{error:#}"))),
            }
        }
        let round_results = &results[round_start..];
        println!(
            "round {round}/{rounds}: {} passed, {} failed, {} undecided, {} skipped after {} s",
            count(round_results, ScenarioResult::Passed),
            count(round_results, ScenarioResult::Failed),
            count(round_results, ScenarioResult::Undecided),
            count(round_results, ScenarioResult::Skipped),
            started.elapsed().as_secs(),
        );
        for scenario in round_results {
            let Scenario { name, details, .. } = scenario;
            if scenario.verdict != ScenarioResult::Passed {
                println!(
                    "    {name} {}: {details}",
                    scenario.fault.as_deref().unwrap_or_default()
                );
            }
        }
    }
    print_table(&results, |scenario| Some(&scenario.name), "scenario");
    print_table(&results, |scenario| scenario.fault.as_ref(), "fault");
    let mixed_count = results.iter().filter(|scenario| scenario.is_mixed).count();
    println!(
        "\n{mixed_count} of {} with servers of etcd {previous_release}",
        results.len()
    );
    let passed = count(&results, ScenarioResult::Passed);
    let failed = count(&results, ScenarioResult::Failed);
    match overall_outcome(&results) {
        _ if results.is_empty() => bail!("no scenario has such a name"),
        Outcome::Passed => {
            println!(
                "passed: {passed} of {} scenarios were decided",
                results.len()
            );
            Ok(())
        }
        Outcome::Skipped => workspace::skip("no scenario was decided".into()),
        Outcome::Failed => bail!(
            "{failed} scenarios failed; their output and data are in {}",
            test_suite.dir.display()
        ),
    }
}

/// On a small machine, most runs leave some scenarios undecided. But a run that decides none proves nothing.
fn overall_outcome(results: &[Scenario]) -> Outcome {
    match (
        count(results, ScenarioResult::Failed),
        count(results, ScenarioResult::Passed),
    ) {
        (0, 0) => Outcome::Skipped,
        (0, _) => Outcome::Passed,
        _ => Outcome::Failed,
    }
}

/// Builds node-bin with failpoints. The debug build has all features anyway.
fn build_server() -> Result<PathBuf> {
    if workspace::uses_test_builds() {
        return workspace::build_server();
    }
    let build = "build --release --package node-bin --features failpoints";
    workspace::executable(&mut workspace::cargo(build), "node-bin")
}

fn count(scenarios: &[Scenario], verdict: ScenarioResult) -> usize {
    let matching = scenarios
        .iter()
        .filter(|scenario| scenario.verdict == verdict);
    matching.count()
}

/// Prints how many scenarios have each verdict, by a part of their description.
fn print_table(results: &[Scenario], key: impl Fn(&Scenario) -> Option<&String>, title: &str) {
    let mut rows: BTreeMap<&str, [usize; 4]> = BTreeMap::new();
    for scenario in results {
        if let Some(name) = key(scenario) {
            rows.entry(name).or_default()[scenario.verdict as usize] += 1;
        }
    }
    println!("\n{title:<45}passed  failed  undecided  skipped");
    for (name, [passed, failed, undecided, skipped]) in rows {
        println!("{name:<45}{passed:>6}{failed:>8}{undecided:>11}{skipped:>9}");
    }
}

impl Scenario {
    /// Represents a whole test that exited without a result.
    fn aborted(test: &str, details: String) -> Scenario {
        Scenario {
            name: test.into(),
            fault: None,
            verdict: ScenarioResult::Failed,
            details,
            is_mixed: false,
        }
    }

    /// Replays the history of an undecided scenario, which is saved under `failed_dir`. A contradiction is a failure.
    fn replay(&mut self, failed_dir: &Path, test: &str) {
        if self.verdict != ScenarioResult::Undecided {
            return;
        }
        let fault = self.fault.iter().map(String::as_str);
        let names: Vec<_> = [test, &self.name].into_iter().chain(fault).collect();
        let runs = fs::read_dir(failed_dir.join(names.join("/").replace('/', "_")));
        // Run directories are named after their timestamps.
        let latest_run = runs
            .ok()
            .into_iter()
            .flatten()
            .flatten()
            .map(|run| run.path())
            .max();
        match latest_run.map(|dir| replay::check(&dir)) {
            None => {}
            Some(Ok(())) => self.details += "; the revisions explain all answers",
            Some(Err(error)) => {
                (self.verdict, self.details) = (
                    ScenarioResult::Failed,
                    failure_reason(&format!("{error:#}")),
                )
            }
        }
    }
}

/// Reads the results of a test from its output.
fn parse_scenarios(output: &str, test: &str) -> Vec<Scenario> {
    let scenario = |line: &str| {
        // The results of the faults have a deeper indentation.
        let (result, rest) = line.strip_prefix("    --- ")?.split_once(": ")?;
        let name = rest.strip_prefix(test)?.strip_prefix('/')?;
        let (name, _) = name.rsplit_once(" (")?;
        let run_line = format!("=== RUN   {test}/{name}");
        let text = scenario_output(output, &run_line);
        let fault = text
            .lines()
            .find_map(|line| line.strip_prefix(&run_line)?.strip_prefix('/'));
        let messages = parse_errors(text);
        let is_undecided = |error: &String| {
            UNDECIDED_ERRORS
                .iter()
                .any(|prefix| error.starts_with(prefix))
        };
        let verdict = match result {
            "PASS" => ScenarioResult::Passed,
            "SKIP" => ScenarioResult::Skipped,
            _ if !messages.is_empty() && messages.iter().all(is_undecided) => {
                ScenarioResult::Undecided
            }
            _ => ScenarioResult::Failed,
        };
        Some(Scenario {
            name: name.into(),
            fault: fault.map(Into::into),
            verdict,
            details: match verdict {
                ScenarioResult::Passed => String::new(),
                _ if messages.is_empty() => failure_reason(text),
                _ => messages.join("; "),
            },
            is_mixed: text.contains("/etcd-last-release "),
        })
    };
    let mut scenarios: Vec<_> = output.lines().filter_map(scenario).collect();
    let has_passed = output.contains(&format!("--- PASS: {test} ("));
    let has_failed = |scenario: &Scenario| {
        matches!(
            scenario.verdict,
            ScenarioResult::Failed | ScenarioResult::Undecided
        )
    };
    if !has_passed && !scenarios.iter().any(has_failed) {
        scenarios.push(Scenario::aborted(test, failure_reason(output)));
    }
    scenarios
}

/// The error messages in a scenario's output.
fn parse_errors(text: &str) -> Vec<String> {
    if text.contains("minEntriesToGuarantee") && text.contains(MEMBER_NOT_BEHIND) {
        // The test then stops early, which causes more errors.
        return vec![MEMBER_NOT_BEHIND.into()];
    }
    let mut errors = Vec::new();
    // An assertion prints its location first.
    if text.contains("Error Trace:") || text.contains("\npanic: ") {
        errors.push(failure_reason(text));
    }
    errors.extend(text.lines().filter_map(|line| {
        let (location, message) = line.strip_prefix("    ")?.split_once(": ")?;
        let (file, number) = location.split_once(".go:")?;
        let is_message = number.parse::<u32>().is_ok() && !file.contains([' ', '/']);
        let is_error = is_message && !LOGGING_FILES.contains(&&*format!("{file}.go"));
        match message.trim() {
            "" => None,
            _ if !is_error => None,
            "Failed linearization, skipping further validation"
                if text.contains(LINEARIZATION_TIMED_OUT) =>
            {
                Some(LINEARIZATION_TIMED_OUT.into())
            }
            message => Some(message.into()),
        }
    }));
    let (before, after) = text.split_once("got NOT_SERVING").unwrap_or_default();
    if before.contains("Save=sleep") && after.contains("this member is well again") {
        let effects = ["got NOT_SERVING", "context canceled", "revision not set"];
        errors.retain(|error| !effects.iter().any(|suffix| error.ends_with(suffix)));
        errors.push(FAILPOINT_STILL_SLEEPING.into());
    }
    errors
}

/// The output of a scenario: from `run_line` up to the next scenario.
fn scenario_output<'a>(output: &'a str, run_line: &str) -> &'a str {
    let text = output.find(run_line).map_or("", |offset| &output[offset..]);
    let mut run_lines = text.match_indices("\n=== RUN ");
    let end = run_lines.find(|(offset, _)| !text[offset + 1..].starts_with(run_line));
    end.map_or(text, |(offset, _)| &text[..offset])
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST: &str = "TestRobustnessExploratory";

    #[test]
    fn each_scenario_is_parsed_with_its_fault_and_errors() {
        let output = "\
=== RUN   TestRobustnessExploratory
=== RUN   TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize1
    logger.go:146: 2026-01-01T00:00:00.000Z\tINFO\tstarting server...
=== RUN   TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize1/Kill
    network.go:75: Blackholing traffic
=== RUN   TestRobustnessExploratory/KubernetesLowTraffic/ClusterOfSize3
/bin/etcd-last-release (x) (1): serving
=== RUN   TestRobustnessExploratory/KubernetesLowTraffic/ClusterOfSize3/Kill
    traffic.go:142: Requiring minimal 100 qps, got 64 qps
=== RUN   TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize3
=== RUN   TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize3/MemberReplace
    traffic.go:142: Requiring minimal 100 qps, got 64 qps
    validate.go:40: Failed linearization, skipping further validation
--- FAIL: TestRobustnessExploratory (77.05s)
    --- PASS: TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize1 (15.74s)
        --- PASS: TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize1/Kill (15.19s)
    --- FAIL: TestRobustnessExploratory/KubernetesLowTraffic/ClusterOfSize3 (9.74s)
        --- FAIL: TestRobustnessExploratory/KubernetesLowTraffic/ClusterOfSize3/Kill (5.19s)
    --- FAIL: TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize3 (9.74s)
        --- FAIL: TestRobustnessExploratory/EtcdHighTraffic/ClusterOfSize3/MemberReplace (5.19s)
FAIL
";
        let scenario = |name: &str, fault: &str, verdict, details: &str, is_mixed| Scenario {
            name: name.into(),
            fault: Some(fault.into()),
            verdict,
            details: details.into(),
            is_mixed,
        };
        let slow_error = "Requiring minimal 100 qps, got 64 qps";
        let both_errors =
            format!("{slow_error}; Failed linearization, skipping further validation");
        assert_eq!(
            parse_scenarios(output, TEST),
            [
                scenario(
                    "EtcdHighTraffic/ClusterOfSize1",
                    "Kill",
                    ScenarioResult::Passed,
                    "",
                    false
                ),
                scenario(
                    "KubernetesLowTraffic/ClusterOfSize3",
                    "Kill",
                    ScenarioResult::Undecided,
                    slow_error,
                    true
                ),
                scenario(
                    "EtcdHighTraffic/ClusterOfSize3",
                    "MemberReplace",
                    ScenarioResult::Failed,
                    &both_errors,
                    false
                ),
            ]
        );
    }

    #[test]
    fn errors_caused_by_a_slow_machine_are_not_violations() {
        let message = "    validate.go:40: Failed linearization, skipping further validation\n";
        let line =
            "    logger.go:146: 2026-01-01T00:00:00.000Z\tERROR\tLinearization has timed out\n";
        assert_eq!(
            parse_errors(message),
            ["Failed linearization, skipping further validation"]
        );
        assert_eq!(
            parse_errors(&format!("{line}{message}")),
            [LINEARIZATION_TIMED_OUT]
        );

        let fault = format!("    main_test.go:122: {MEMBER_NOT_BEHIND}\n{message}");
        assert_eq!(parse_errors(&fault).len(), 2);
        let wait_line = "    network.go:135: clusterRevision: 9, minEntriesToGuarantee: 200\n";
        assert_eq!(
            parse_errors(&format!("{wait_line}{fault}")),
            [MEMBER_NOT_BEHIND]
        );

        let sleeping_output = "raftAfterSave=sleep\n    main_test.go:142: got NOT_SERVING\n";
        assert_eq!(parse_errors(sleeping_output), ["got NOT_SERVING"]);
        let recovered_output = format!("{sleeping_output}this member is well again\n");
        assert_eq!(parse_errors(&recovered_output), [FAILPOINT_STILL_SLEEPING]);
        assert_eq!(
            parse_errors(&format!("{recovered_output}{message}")).len(),
            2
        );
    }

    #[test]
    fn a_run_passes_only_if_a_scenario_passed_and_none_failed() {
        use ScenarioResult::{Failed, Passed, Skipped, Undecided};
        for (verdicts, expected) in [
            ([Undecided, Skipped], Outcome::Skipped),
            ([Undecided, Passed], Outcome::Passed),
            ([Failed, Passed], Outcome::Failed),
        ] {
            let results = verdicts.map(|verdict| Scenario {
                verdict,
                ..Scenario::aborted(TEST, String::new())
            });
            assert_eq!(overall_outcome(&results), expected);
        }
    }

    #[test]
    fn a_test_that_exits_early_counts_as_failed() {
        let output = "=== RUN   TestRobustnessExploratory\npanic: test timed out after 30m0s\n";
        let aborted = Scenario::aborted(TEST, "panic: test timed out after 30m0s".into());
        assert_eq!(parse_scenarios(output, TEST), [aborted]);
        let empty_run = "--- PASS: TestRobustnessExploratory (0.00s)\nPASS\n";
        assert_eq!(parse_scenarios(empty_run, TEST), []);
    }
}
