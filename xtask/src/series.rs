//! Runs long workflows and saves their results, so that a later invocation can resume.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use crate::{
    outcome::{self, Outcome},
    process::Process,
    workspace,
};

/// The interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);
/// The maximum run time of one workflow.
const WORKFLOW_TIMEOUT: Duration = Duration::from_secs(3 * 3600);
/// Recorded instead of the commit if the working tree has uncommitted changes.
const UNCOMMITTED: &str = "uncommitted";

/// The last run of a workflow.
pub struct RunRecord {
    /// The outcome of the run.
    pub outcome: Outcome,
    /// How long it took.
    pub seconds: u64,
    /// The commit that was tested, or `None` if there were uncommitted changes.
    pub commit: Option<String>,
    /// The [`short_hash`] of the server, if it was not built from that commit.
    pub server_hash: Option<String>,
    /// The arguments after `cargo xtask`.
    pub command_line: String,
}

/// The last result of each workflow.
pub struct Series {
    /// `None` if the sources have changes that are not committed.
    pub commit: Option<String>,
    dir: PathBuf,
    executable: PathBuf,
}

impl Series {
    /// Opens `target/DIR`, whose results may come from any commit.
    pub fn open(dir: &str) -> Result<Series> {
        Ok(Series {
            dir: workspace::target_subdir(dir)?,
            executable: env::current_exe().context("cannot find this program")?,
            commit: clean_commit()?,
        })
    }

    /// Returns the path of a workflow's file with the given extension.
    pub fn file(&self, name: &str, extension: &str) -> PathBuf {
        let name = name.replace(' ', "-");
        self.dir.join(format!("{name}.{extension}"))
    }

    /// The result of a workflow, if it has run.
    pub fn result(&self, name: &str) -> Option<RunRecord> {
        let text = fs::read_to_string(self.file(name, "result")).ok()?;
        let mut fields = text.splitn(4, ' ');
        let (code, seconds) = (fields.next()?, fields.next()?);
        let mut tested = fields.next()?.split('+').map(String::from);
        Some(RunRecord {
            outcome: Outcome::from_exit_code(code.parse().ok()),
            seconds: seconds.parse().ok()?,
            commit: tested.next().filter(|commit| commit != UNCOMMITTED),
            server_hash: tested.next(),
            command_line: fields.next()?.into(),
        })
    }

    /// Runs a workflow of this binary with extra arguments and saves its result. A failed workflow is not an error.
    pub fn run(&self, name: &str, extra_args: &[&Path]) -> Result<()> {
        let mut command = workspace::new_command(&self.executable);
        self.run_and_record(
            name,
            name,
            None,
            command.args(name.split(' ')).args(extra_args),
        )
    }

    /// Runs this binary with the given command line and saves the result under `name`. A failed workflow is not an
    /// error. The `workflows` binary must already be built. Without a `server`, the workflow builds one.
    pub fn run_as(
        &self,
        name: &str,
        command_line: &str,
        has_low_priority: bool,
        server: Option<&Path>,
    ) -> Result<()> {
        let mut command = workspace::command("nice -n");
        command.arg(if has_low_priority { "15" } else { "0" });
        // Otherwise the child would wait for cargo's lock while a concurrent job builds.
        command.env("XTASK_BUILT", "1");
        command.envs(server.map(|path| (workspace::SERVER_VARIABLE, path)));
        self.run_and_record(
            name,
            command_line,
            server.map(short_hash).transpose()?,
            command.arg(&self.executable).args(command_line.split(' ')),
        )
    }

    fn run_and_record(
        &self,
        name: &str,
        command_line: &str,
        server_hash: Option<String>,
        command: &mut Command,
    ) -> Result<()> {
        println!("== {command_line}");
        let commit = clean_commit().ok().flatten();
        let started = Instant::now();
        let code = run(command_line, command, &self.file(name, "log"))? as u8;
        let commit = commit.filter(|commit| clean_commit().ok().flatten().as_ref() == Some(commit));
        let tested = describe(commit, server_hash);
        let seconds = started.elapsed().as_secs();
        workspace::write(
            &self.file(name, "result"),
            format!("{code} {seconds} {tested} {command_line}"),
        )
    }

    /// Prints a results table for these workflows and returns the overall outcome. A workflow that has not run counts
    /// as skipped.
    pub fn summarize(&self, names: &[&str]) -> Result<()> {
        println!(
            "\nThe output of each workflow is in {}.",
            self.dir.display()
        );
        let print_row = |name: &&str| {
            let Some(RunRecord {
                outcome,
                seconds,
                commit,
                server_hash,
                command_line: line,
            }) = self.result(name)
            else {
                println!("{:<39} {name}", "not run");
                return Outcome::Skipped;
            };
            let tested = describe(commit, server_hash);
            println!("{outcome:<9} {seconds:>5} s {tested:<21} {line}");
            outcome
        };
        outcome::summarize(&Vec::from_iter(names.iter().map(print_row)), "workflows")
    }
}

/// Names what a run has tested, as `COMMIT` or `COMMIT+HASH`.
fn describe(commit: Option<String>, server_hash: Option<String>) -> String {
    let suffix = server_hash.map_or(String::new(), |hash| format!("+{hash}"));
    commit.unwrap_or(UNCOMMITTED.into()) + &suffix
}

/// Returns the names that contain `filter`.
pub fn select<'a>(names: &[&'a str], filter: &str) -> Result<Vec<&'a str>> {
    let names = Vec::from_iter(names.iter().copied().filter(|name| name.contains(filter)));
    if names.is_empty() {
        bail!("no workflow contains `{filter}`")
    } else {
        Ok(names)
    }
}

/// The current commit, or `None` if the work tree has uncommitted changes.
pub fn clean_commit() -> Result<Option<String>> {
    let command_output = |line| workspace::output_of(&mut workspace::command(line));
    let changes = command_output("git status --porcelain")?;
    let commit = command_output("git rev-parse --short=8 HEAD")?;
    Ok(changes.is_empty().then(|| commit.trim().into()))
}

/// The start of a binary's SHA-256, which identifies it in results.
pub fn short_hash(file: &Path) -> Result<String> {
    let output = workspace::output_of(workspace::new_command("sha256sum").arg(file))?;
    Ok(format!("{output:.12}"))
}

/// Runs a command with its output redirected to `log`, and prints the log's last line every minute.
fn run(command_line: &str, command: &mut Command, log: &Path) -> Result<Outcome> {
    workspace::log_to(command, log)?;
    let mut process = Process::start(command)?;
    let started = Instant::now();
    while started.elapsed() < WORKFLOW_TIMEOUT {
        let exit_status = process.wait(PROGRESS_INTERVAL);
        let output = workspace::read(log)?;
        let last_line = output.lines().last().unwrap_or_default();
        if let Ok(status) = exit_status {
            let outcome = Outcome::from_exit_code(status.code());
            println!("{outcome}: {command_line}: {last_line:.150}");
            return Ok(outcome);
        }
        println!(
            "{:>4} min: {command_line}: {last_line:.150}",
            started.elapsed().as_secs() / 60
        );
    }
    println!("failed: {command_line} did not end within {WORKFLOW_TIMEOUT:?}");
    // Kill any members that it started, because they would disturb later workflows.
    let _ = workspace::command(&format!("pkill -KILL -P {}", process.child.id())).status();
    Ok(Outcome::Failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_status_determines_the_outcome_and_is_persisted() {
        let series = || Series {
            commit: None,
            dir: workspace::target_subdir("nightly/test").unwrap(),
            executable: "sh".into(),
        };
        let outcome = |name| series().result(name).map(|record| record.outcome);
        for (script, expected) in [
            ("echo passed; exit 77", Outcome::Skipped),
            ("echo passed; kill $$", Outcome::Failed),
            ("echo passed; exit 1", Outcome::Failed),
            ("echo passed", Outcome::Passed),
        ] {
            series().run("-c", &[script.as_ref()]).unwrap();
            assert_eq!(outcome("-c"), Some(expected), "{script}");
            assert_eq!(fs::read(series().file("-c", "log")).unwrap(), b"passed\n");
        }
        assert_eq!(outcome("other"), None);
    }

    #[test]
    fn a_result_records_the_server_that_was_tested() {
        let series = Series {
            commit: None,
            dir: workspace::target_subdir("nightly/test").unwrap(),
            executable: "printenv".into(),
        };
        let server = series.file("server", "bin");
        workspace::write(&server, "abc").unwrap();
        series
            .run_as("server", workspace::SERVER_VARIABLE, false, Some(&server))
            .unwrap();
        let record = series.result("server").unwrap();
        assert_eq!(record.server_hash.as_deref(), Some("ba7816bf8f01"));
        assert_eq!(record.command_line, workspace::SERVER_VARIABLE);
        let log = workspace::read(&series.file("server", "log")).unwrap();
        assert_eq!(Path::new(log.trim()), server);
    }
}
