//! `cargo xtask test [CRATE] [FILTER] [--fast]`: builds tests and runs two test programs at a time.
//!
//! `cargo test` would run them one after the other, but most of them wait for timers, disks and other processes. The
//! output goes to `target/test-output`; that of failed tests is printed at the end. `--fast` leaves out the folders `tests`,
//! the examples in the documentation, and the simulated crashes. A filter leaves out the examples, too.
//!
//! CRATE is the name or the folder of a package. Its dependencies get the features that they have in the whole workspace,
//! so they are not built again.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, bail, ensure};
use serde_json::Value;
use xtask::{
    cli,
    process::Process,
    workspace::{self, Package},
};

/// Number of programs that run at a time. Each also runs its own tests in parallel.
const AT_ONCE: usize = 2;
/// Longest time for one program. The slowest take about a minute.
const DEADLINE: Duration = Duration::from_secs(600);
/// The slowest programs. They start first, so that none of them runs alone at the end.
const LONGEST: [&str; 6] = [
    "node-bin/tests/process/main.rs",
    "raft-node/src/lib.rs",
    "node-bin/member/tests/faults/main.rs",
    "transport-http/tests/transport/main.rs",
    "raft-node/wal/tests/wal/main.rs",
    "raft-node/tests/cluster/main.rs",
];
/// Unit tests that simulate thousands of crashes.
const CRASHES: [&str; 2] = ["tests::crashes::", "sim::"];
/// This program measures times. No other program runs beside it.
const ALONE: &str = "node-bin/tests/heartbeats.rs";

/// Runs the tests of a crate or of all, and of these the ones whose names contain the filter.
pub fn test(options: cli::Test) -> Result<()> {
    let fast = options.fast;
    let first = options.package;
    let all = workspace::packages(&workspace::root())?;
    let wanted = first.as_deref().map(|word| word.trim_end_matches('/'));
    let package = all
        .iter()
        .find(|package| [Some(&*package.name), Some(&*package.folder)].contains(&wanted));
    let filter = if package.is_some() {
        options.filter
    } else {
        ensure!(
            options.filter.is_none(),
            "the first of two words must name a crate"
        );
        first
    };

    let (packages, targets) = selection(package, fast);
    let build = format!("test --no-run {packages}{targets}");
    let artifacts = workspace::artifacts(&mut workspace::cargo(&build))?;
    let has_library = package.is_none_or(|package| package.library.is_some());
    let logs = workspace::folder("test-output")?;
    let mut programs: Vec<_> = artifacts
        .iter()
        .filter_map(|artifact| Program::new(artifact, &logs))
        .collect();
    for program in &mut programs {
        program.command.args(&filter);
        if fast {
            program
                .command
                .args(CRASHES.iter().flat_map(|name| ["--skip", name]));
        }
    }
    if !fast && filter.is_none() && has_library {
        // Only cargo can build the examples.
        programs.push(Program {
            name: "documentation".into(),
            command: workspace::cargo(&format!("test --doc {packages}")),
            log: logs.join("documentation.log"),
        });
    }
    programs.sort_by_key(|program| {
        let place = LONGEST.iter().position(|name| *name == program.name);
        place.unwrap_or(LONGEST.len())
    });

    let begun = Instant::now();
    let (alone, others) = programs
        .into_iter()
        .partition(|program| program.name == ALONE);
    let mut results = run_all(others);
    results.extend(run_all(alone));
    let failed = results.iter().filter_map(|result| result.as_ref().err());
    let failed = failed.inspect(|failure| println!("{}", failure.report));
    let failed: Vec<&str> = failed.map(|failure| &*failure.name).collect();
    if !failed.is_empty() {
        bail!("failed: {}", failed.join(", "));
    }
    let counts = || results.iter().flatten();
    let passed: usize = counts().map(|counts| counts.passed).sum();
    let skipped: usize = counts().map(|counts| counts.skipped).sum();
    if let (0, Some(filter)) = (passed + skipped, filter) {
        bail!("no test has `{filter}` in its name");
    }
    let seconds = begun.elapsed().as_secs();
    println!("{passed} tests passed in {seconds} s");
    match skipped {
        0 => Ok(()),
        _ => workspace::skip(format!("{skipped} tests were skipped")),
    }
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
            "{} --package {}",
            workspace::WORKSPACE_FEATURES,
            package.name
        ),
        targets.map(|target| format!(" {target}")).collect(),
    )
}

/// The tests of a program that has not failed.
struct Counts {
    passed: usize,
    skipped: usize,
}

/// A program that has failed.
#[derive(Default)]
struct Failure {
    name: String,
    /// The output of its failed tests, or all output if it has not listed them.
    report: String,
}

/// Runs the programs.
fn run_all(programs: Vec<Program>) -> Vec<Result<Counts, Failure>> {
    let queue = Mutex::new(programs.into_iter());
    // No thread panics while it holds the lock.
    let next = || queue.lock().ok()?.next();
    let work = || std::iter::from_fn(|| next().map(Program::run)).collect::<Vec<_>>();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..AT_ONCE).map(|_| scope.spawn(work)).collect();
        let results = workers.into_iter().map(|worker| {
            // A panic of xtask itself also counts as a failure.
            worker
                .join()
                .unwrap_or_else(|_| vec![Err(Failure::default())])
        });
        results.flatten().collect()
    })
}

/// One program with tests.
struct Program {
    /// Path of its root source file in the workspace.
    name: String,
    command: Command,
    /// File for its output.
    log: PathBuf,
}

impl Program {
    /// The test program among the artifacts of cargo. It gets the same environment as from cargo.
    fn new(artifact: &Value, logs: &Path) -> Option<Program> {
        let path = Path::new(artifact["executable"].as_str()?);
        if artifact["profile"]["test"] != true {
            return None;
        }
        let source = Path::new(artifact["target"]["src_path"].as_str()?);
        let name = source.strip_prefix(workspace::root()).unwrap_or(source);
        let package = Path::new(artifact["manifest_path"].as_str()?).parent()?;
        let mut command = workspace::program(path);
        command
            .current_dir(package)
            .env("CARGO_MANIFEST_DIR", package);
        Some(Program {
            name: name.display().to_string(),
            command,
            log: logs.join(path.file_name()?).with_extension("log"),
        })
    }

    /// Runs it and prints the result.
    fn run(mut self) -> Result<Counts, Failure> {
        let begun = Instant::now();
        let status = self.status();
        let seconds = begun.elapsed().as_secs_f64();
        let output = workspace::read(&self.log).unwrap_or_default();
        match status {
            Ok(()) => {
                let (reasons, ignored) = (skips(&output), count(&output, "ignored"));
                let skipped = reasons.len();
                // libtest counts them as passed.
                let passed = count(&output, "passed").saturating_sub(skipped);
                if passed + skipped + ignored > 0 {
                    println!(
                        "{seconds:6.1} s  {}: {passed} passed, {skipped} skipped, {ignored} ignored",
                        self.name
                    );
                }
                for (test, reason) in reasons {
                    println!("          skipped: {test}: {reason}");
                }
                Ok(Counts { passed, skipped })
            }
            Err(problem) => {
                println!("{seconds:6.1} s  {}: failed: {problem:#}", self.name);
                let report = output[output.find("\nfailures:\n").unwrap_or(0)..].into();
                Err(Failure {
                    name: self.name,
                    report,
                })
            }
        }
    }

    fn status(&mut self) -> Result<()> {
        workspace::log_to(self.command.stdin(Stdio::null()), &self.log)?;
        let status = Process::start(&mut self.command)?.wait(DEADLINE)?;
        ensure!(status.success(), "{status}");
        Ok(())
    }
}

/// The tests that could not run on this machine, each with its reason.
fn skips(output: &str) -> BTreeMap<&str, &str> {
    let lines = output.lines();
    lines
        .filter_map(|line| line.strip_prefix("skipped: ")?.split_once(": "))
        .collect()
}

/// The sum of the numbers before `what` in the results of libtest.
fn count(output: &str, what: &str) -> usize {
    let results = output
        .lines()
        .filter(|line| line.starts_with("test result"));
    let parts = results.flat_map(|line| line.split(['.', ';']));
    let numbers =
        parts.filter_map(|part| part.trim().strip_suffix(what)?.trim().parse::<usize>().ok());
    numbers.sum()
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
    fn results_of_all_packages_are_added_up() {
        let result = "test result: ok. 12 passed; 0 failed; 3 ignored; 0 measured; 0 filtered out; finished in 0.1s\n";
        let results = result.repeat(2);
        assert_eq!(
            (count(&results, "passed"), count(&results, "ignored")),
            (24, 6)
        );
    }

    #[test]
    fn a_test_that_lacks_two_programs_is_skipped_once() {
        let output = "test a::b ... \nskipped: a::b: no go\n\nskipped: a::b: no curl\nok\n";
        assert_eq!(skips(output), [("a::b", "no curl")].into());
    }

    #[test]
    fn only_programs_with_tests_run_and_where_cargo_runs_them() {
        let root = workspace::root();
        let artifact = |test: bool| {
            serde_json::json!({
                "reason": "compiler-artifact",
                "manifest_path": root.join("kvstore/Cargo.toml"),
                "target": { "kind": ["test"], "src_path": root.join("kvstore/tests/model.rs") },
                "profile": { "test": test },
                "executable": "/target/debug/deps/model-1",
            })
        };
        let logs = Path::new("/logs");
        let program = Program::new(&artifact(true), logs).unwrap();
        assert_eq!(program.name, "kvstore/tests/model.rs");
        assert_eq!(program.log, logs.join("model-1.log"));
        let dir = root.join("kvstore");
        assert_eq!(program.command.get_current_dir(), Some(dir.as_path()));
        assert!(Program::new(&artifact(false), logs).is_none());
        assert!(Program::new(&serde_json::json!({ "reason": "build-finished" }), logs).is_none());
    }

    #[test]
    fn a_program_that_fails_is_named() {
        let dir = workspace::target();
        let program = |name: &str| Program {
            name: name.into(),
            command: Command::new(name),
            log: dir.join(format!("run-all-{name}.log")),
        };
        let programs = ["true", "false", "true", "no-such-program"].map(program);
        let results = run_all(programs.into()).into_iter();
        let mut failed: Vec<_> = results
            .filter_map(|result| Some(result.err()?.name))
            .collect();
        failed.sort_unstable();
        assert_eq!(failed, ["false", "no-such-program"]);
    }
}
