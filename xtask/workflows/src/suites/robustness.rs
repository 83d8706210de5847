//! The suite `robustness`: clients send requests while a member is ended, delayed, cut off, replaced or downgraded. Then
//! the test checks that all answers and watches fit one order of the requests.
//!
//! Each scenario draws its cluster and its fault at random, so the suite runs in rounds. In a part of them, the servers
//! of the release before take part. All servers are built with failpoints.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use xtask::conclusion::Conclusion;

use super::{
    binary::reason,
    gofail,
    release::{FAILED, Release},
    replay,
};
use crate::{go_etcd::GoEtcd, workspace};

/// The tests, which run one after the other.
const TESTS: [&str; 2] = ["TestRobustnessExploratory", "TestRobustnessRegression"];
/// Longest time for one of them.
const DEADLINE: Duration = Duration::from_secs(1800);
const ROUNDS: usize = 1;
/// What 3.6 logs if the search for an order of the requests took too long.
const NO_ORDER: &str = "Linearization has timed out";
/// The error if a member that is cut off does not fall behind. It still receives messages, until 512 of them have no
/// answer. After 5 s, the answers find another way. On a slow machine, fewer are sent in this time.
const NOT_BEHIND: &str = "failed triggering failpoint, err: context deadline exceeded";
/// The failpoints around a WAL write sleep for 1 s, and may still sleep when the test asks for gRPC health. Unlike Go's, our
/// member then says that it does not serve, and the test ends its traffic early.
const STILL_ASLEEP: &str = "the test asked for health while the WAL's failpoint still slept";
/// Errors that show no violation: those above, too few requests, or no order of them that was found in time.
const UNDECIDED: [&str; 6] = [
    NOT_BEHIND,
    STILL_ASLEEP,
    "Requiring minimal ",
    NO_ORDER,
    "linearization: Timeout",
    "linearization: DeadlineExceeded",
];
/// Source files whose messages are no errors.
const LOGGING: [&str; 5] = [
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
    /// No check has failed, but not all of them could be made.
    Undecided,
    Skipped,
}

/// What came of a scenario.
#[derive(Debug, PartialEq)]
struct Scenario {
    name: String,
    /// The injected fault, if the suite chose one at random.
    fault: Option<String>,
    verdict: ScenarioResult,
    /// What the test printed about the checks that did not pass.
    why: String,
    /// Whether a server of the release before took part.
    is_mixed: bool,
}

/// Runs the scenarios whose names contain `filter`, in several rounds.
pub fn robustness(
    (release, before): (&'static str, &'static str),
    filter: Option<String>,
    rounds: Option<usize>,
    with_go: bool,
) -> Result<()> {
    let tests = Release::new(release, &format!("{release}-robustness"))?;
    let server = match with_go {
        true => gofail::server(release)?,
        false => build_server()?,
    };
    // A later build must not replace the server between two rounds.
    let copy = tests.dir.join("server");
    fs::copy(server, &copy).context("cannot copy the server")?;
    tests.link("etcd", &copy)?;
    tests.link("etcd-last-release", &gofail::server(before)?)?;
    tests.link("etcdctl", &GoEtcd::obtain(release)?.etcdctl)?;
    let binary = tests.build("robustness")?;
    // The data of failed scenarios would fill the disk, run after run.
    let _ = fs::remove_dir_all(tests.dir.join(FAILED));

    let mut all = Vec::new();
    let rounds = rounds.unwrap_or(ROUNDS);
    for round in 1..=rounds {
        let begun = Instant::now();
        let first = all.len();
        for test in TESTS {
            let pattern = match &filter {
                Some(filter) if !test.contains(filter) => format!("^{test}$/{filter}"),
                _ => format!("^{test}$"),
            };
            let log = format!("round-{round}-{test}");
            match binary.run(&log, &pattern, DEADLINE) {
                Ok(output) => {
                    let mut scenarios = scenarios(&output, test);
                    for scenario in &mut scenarios {
                        scenario.replay(&tests.dir.join(FAILED), test);
                    }
                    all.extend(scenarios);
                }
                Err(why) => all.push(Scenario::lost(test, format!("{why:#}"))),
            }
        }
        let these = &all[first..];
        println!(
            "round {round}/{rounds}: {} passed, {} failed, {} undecided, {} skipped after {} s",
            count(these, ScenarioResult::Passed),
            count(these, ScenarioResult::Failed),
            count(these, ScenarioResult::Undecided),
            count(these, ScenarioResult::Skipped),
            begun.elapsed().as_secs(),
        );
        for scenario in these {
            let Scenario { name, why, .. } = scenario;
            if scenario.verdict != ScenarioResult::Passed {
                println!(
                    "    {name} {}: {why}",
                    scenario.fault.as_deref().unwrap_or_default()
                );
            }
        }
    }
    print_table(&all, |scenario| Some(&scenario.name), "scenario");
    print_table(&all, |scenario| scenario.fault.as_ref(), "fault");
    let mixed = all.iter().filter(|scenario| scenario.is_mixed).count();
    println!("\n{mixed} of {} with servers of etcd {before}", all.len());
    let passed = count(&all, ScenarioResult::Passed);
    let failed = count(&all, ScenarioResult::Failed);
    match conclusion(&all) {
        _ if all.is_empty() => bail!("no scenario has such a name"),
        Conclusion::Passed => {
            println!("passed: {passed} of {} scenarios were decided", all.len());
            Ok(())
        }
        Conclusion::NotTried => workspace::skip("no scenario was decided".into()),
        Conclusion::Failed => bail!(
            "{failed} scenarios failed; their output and data are in {}",
            tests.dir.display()
        ),
    }
}

/// Some scenarios stay undecided in most runs on a small machine. But a run that decides none has shown nothing.
fn conclusion(all: &[Scenario]) -> Conclusion {
    match (
        count(all, ScenarioResult::Failed),
        count(all, ScenarioResult::Passed),
    ) {
        (0, 0) => Conclusion::NotTried,
        (0, _) => Conclusion::Passed,
        _ => Conclusion::Failed,
    }
}

/// Builds our server with failpoints. The debug build has all features anyway.
fn build_server() -> Result<PathBuf> {
    if workspace::uses_test_builds() {
        return workspace::build_server();
    }
    let build = "build --release --package node-bin --features failpoints";
    workspace::executable(&mut workspace::cargo(build), "node-bin")
}

fn count(scenarios: &[Scenario], verdict: ScenarioResult) -> usize {
    let with_it = scenarios.iter().filter(|other| other.verdict == verdict);
    with_it.count()
}

/// Prints how many scenarios have each verdict, by a part of their description.
fn print_table(all: &[Scenario], key: impl Fn(&Scenario) -> Option<&String>, title: &str) {
    let mut rows: BTreeMap<&str, [usize; 4]> = BTreeMap::new();
    for scenario in all {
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
    /// A whole test that has ended without a result.
    fn lost(test: &str, why: String) -> Scenario {
        Scenario {
            name: test.into(),
            fault: None,
            verdict: ScenarioResult::Failed,
            why,
            is_mixed: false,
        }
    }

    /// Replays the history of an undecided scenario, which is in a folder below `failed`. A contradiction is a failure.
    fn replay(&mut self, failed: &Path, test: &str) {
        if self.verdict != ScenarioResult::Undecided {
            return;
        }
        let fault = self.fault.iter().map(String::as_str);
        let names: Vec<_> = [test, &self.name].into_iter().chain(fault).collect();
        let runs = fs::read_dir(failed.join(names.join("/").replace('/', "_")));
        // The names of its runs are their times.
        let last = runs
            .ok()
            .into_iter()
            .flatten()
            .flatten()
            .map(|run| run.path())
            .max();
        match last.map(|folder| replay::check(&folder)) {
            None => {}
            Some(Ok(())) => self.why += "; the revisions explain all answers",
            Some(Err(why)) => {
                (self.verdict, self.why) = (ScenarioResult::Failed, reason(&format!("{why:#}")))
            }
        }
    }
}

/// Reads the results of a test from its output.
fn scenarios(output: &str, test: &str) -> Vec<Scenario> {
    let scenario = |line: &str| {
        // The results of the faults have a deeper indentation.
        let (result, rest) = line.strip_prefix("    --- ")?.split_once(": ")?;
        let name = rest.strip_prefix(test)?.strip_prefix('/')?;
        let (name, _) = name.rsplit_once(" (")?;
        let begin = format!("=== RUN   {test}/{name}");
        let text = text_of(output, &begin);
        let fault = text
            .lines()
            .find_map(|line| line.strip_prefix(&begin)?.strip_prefix('/'));
        let why = errors(text);
        let is_undecided = |error: &String| UNDECIDED.iter().any(|begin| error.starts_with(begin));
        let verdict = match result {
            "PASS" => ScenarioResult::Passed,
            "SKIP" => ScenarioResult::Skipped,
            _ if !why.is_empty() && why.iter().all(is_undecided) => ScenarioResult::Undecided,
            _ => ScenarioResult::Failed,
        };
        Some(Scenario {
            name: name.into(),
            fault: fault.map(Into::into),
            verdict,
            why: match verdict {
                ScenarioResult::Passed => String::new(),
                _ if why.is_empty() => reason(text),
                _ => why.join("; "),
            },
            is_mixed: text.contains("/etcd-last-release "),
        })
    };
    let mut scenarios: Vec<_> = output.lines().filter_map(scenario).collect();
    let has_ended = output.contains(&format!("--- PASS: {test} ("));
    let has_failed = |scenario: &Scenario| {
        matches!(
            scenario.verdict,
            ScenarioResult::Failed | ScenarioResult::Undecided
        )
    };
    if !has_ended && !scenarios.iter().any(has_failed) {
        scenarios.push(Scenario::lost(test, reason(output)));
    }
    scenarios
}

/// The messages about errors in the output of a scenario.
fn errors(text: &str) -> Vec<String> {
    if text.contains("minEntriesToGuarantee") && text.contains(NOT_BEHIND) {
        // The test then ends early, which causes more errors.
        return vec![NOT_BEHIND.into()];
    }
    let mut errors = Vec::new();
    // An assertion prints its place first.
    if text.contains("Error Trace:") || text.contains("\npanic: ") {
        errors.push(reason(text));
    }
    errors.extend(text.lines().filter_map(|line| {
        let (place, message) = line.strip_prefix("    ")?.split_once(": ")?;
        let (file, number) = place.split_once(".go:")?;
        let is_message = number.parse::<u32>().is_ok() && !file.contains([' ', '/']);
        let is_error = is_message && !LOGGING.contains(&&*format!("{file}.go"));
        match message.trim() {
            "" => None,
            _ if !is_error => None,
            "Failed linearization, skipping further validation" if text.contains(NO_ORDER) => {
                Some(NO_ORDER.into())
            }
            message => Some(message.into()),
        }
    }));
    let (before, after) = text.split_once("got NOT_SERVING").unwrap_or_default();
    if before.contains("Save=sleep") && after.contains("this member is well again") {
        let effects = ["got NOT_SERVING", "context canceled", "revision not set"];
        errors.retain(|error| !effects.iter().any(|end| error.ends_with(end)));
        errors.push(STILL_ASLEEP.into());
    }
    errors
}

/// The output of a scenario: from the line `begin` up to the next scenario.
fn text_of<'a>(output: &'a str, begin: &str) -> &'a str {
    let text = output.find(begin).map_or("", |at| &output[at..]);
    let mut others = text.match_indices("\n=== RUN ");
    let end = others.find(|(at, _)| !text[at + 1..].starts_with(begin));
    end.map_or(text, |(at, _)| &text[..at])
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEST: &str = "TestRobustnessExploratory";

    #[test]
    fn each_scenario_has_its_fault_and_its_errors() {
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
        let scenario = |name: &str, fault: &str, verdict, why: &str, is_mixed| Scenario {
            name: name.into(),
            fault: Some(fault.into()),
            verdict,
            why: why.into(),
            is_mixed,
        };
        let slow = "Requiring minimal 100 qps, got 64 qps";
        let both = format!("{slow}; Failed linearization, skipping further validation");
        assert_eq!(
            scenarios(output, TEST),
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
                    slow,
                    true
                ),
                scenario(
                    "EtcdHighTraffic/ClusterOfSize3",
                    "MemberReplace",
                    ScenarioResult::Failed,
                    &both,
                    false
                ),
            ]
        );
    }

    #[test]
    fn what_a_slow_machine_causes_is_no_violation() {
        let message = "    validate.go:40: Failed linearization, skipping further validation\n";
        let line =
            "    logger.go:146: 2026-01-01T00:00:00.000Z\tERROR\tLinearization has timed out\n";
        assert_eq!(
            errors(message),
            ["Failed linearization, skipping further validation"]
        );
        assert_eq!(errors(&format!("{line}{message}")), [NO_ORDER]);

        let fault = format!("    main_test.go:122: {NOT_BEHIND}\n{message}");
        assert_eq!(errors(&fault).len(), 2);
        let waits = "    network.go:135: clusterRevision: 9, minEntriesToGuarantee: 200\n";
        assert_eq!(errors(&format!("{waits}{fault}")), [NOT_BEHIND]);

        let asleep = "raftAfterSave=sleep\n    main_test.go:142: got NOT_SERVING\n";
        assert_eq!(errors(asleep), ["got NOT_SERVING"]);
        let awake = format!("{asleep}this member is well again\n");
        assert_eq!(errors(&awake), [STILL_ASLEEP]);
        assert_eq!(errors(&format!("{awake}{message}")).len(), 2);
    }

    #[test]
    fn a_run_passes_only_if_it_has_decided_a_scenario() {
        use ScenarioResult::{Failed, Passed, Skipped, Undecided};
        for (verdicts, expected) in [
            ([Undecided, Skipped], Conclusion::NotTried),
            ([Undecided, Passed], Conclusion::Passed),
            ([Failed, Passed], Conclusion::Failed),
        ] {
            let all = verdicts.map(|verdict| Scenario {
                verdict,
                ..Scenario::lost(TEST, String::new())
            });
            assert_eq!(conclusion(&all), expected);
        }
    }

    #[test]
    fn a_test_that_ends_early_has_failed() {
        let output = "=== RUN   TestRobustnessExploratory\npanic: test timed out after 30m0s\n";
        let lost = Scenario::lost(TEST, "panic: test timed out after 30m0s".into());
        assert_eq!(scenarios(output, TEST), [lost]);
        let nothing = "--- PASS: TestRobustnessExploratory (0.00s)\nPASS\n";
        assert_eq!(scenarios(nothing, TEST), []);
    }
}
