//! Runs long workflows and keeps their results, so that a later call can continue.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};

use crate::{
    conclusion::{self, Conclusion},
    process::Process,
    workspace,
};

/// Time between two lines of progress.
const PROGRESS: Duration = Duration::from_secs(60);
/// Longest time for one workflow.
const DEADLINE: Duration = Duration::from_secs(3 * 3600);
/// Stands for the commit if the sources have changes.
const UNCOMMITTED: &str = "uncommitted";

/// The last run of a workflow.
pub struct Record {
    /// How it has ended.
    pub conclusion: Conclusion,
    /// How long it took.
    pub seconds: u64,
    /// `None` if the sources had changes.
    pub commit: Option<String>,
    /// The words after `cargo xtask`.
    pub line: String,
}

/// The last result of each workflow.
pub struct Series {
    /// `None` if the sources have changes that are not committed.
    pub commit: Option<String>,
    dir: PathBuf,
    program: PathBuf,
}

impl Series {
    /// Opens `target/FOLDER`, which has the results of any commit.
    pub fn open(folder: &str) -> Result<Series> {
        Ok(Series {
            dir: workspace::folder(folder)?,
            program: env::current_exe().context("cannot find this program")?,
            commit: clean_commit()?,
        })
    }

    /// A file that belongs to a workflow.
    pub fn file(&self, name: &str, extension: &str) -> PathBuf {
        let name = name.replace(' ', "-");
        self.dir.join(format!("{name}.{extension}"))
    }

    /// The result of a workflow, if it has run.
    pub fn result(&self, name: &str) -> Option<Record> {
        let text = fs::read_to_string(self.file(name, "result")).ok()?;
        let mut fields = text.splitn(4, ' ');
        Some(Record {
            conclusion: Conclusion::of_code(fields.next()?.parse().ok()),
            seconds: fields.next()?.parse().ok()?,
            commit: Some(fields.next()?.into()).filter(|commit| commit != UNCOMMITTED),
            line: fields.next()?.into(),
        })
    }

    /// Runs a workflow of this program with more arguments, and keeps its result. A failure of it is no error.
    pub fn run(&self, name: &str, more: &[&Path]) -> Result<()> {
        let mut command = workspace::program(&self.program);
        self.record(name, name, command.args(name.split(' ')).args(more))
    }

    /// Runs a command line of this program, and keeps its result under a name. A failure of it is no error.
    /// The program `workflows` must be built.
    pub fn run_as(&self, name: &str, line: &str, has_low_priority: bool) -> Result<()> {
        let mut command = workspace::command("nice -n");
        command.arg(if has_low_priority { "15" } else { "0" });
        // Otherwise it would wait for cargo's lock while a row beside it builds.
        command.env("XTASK_BUILT", "1");
        self.record(name, line, command.arg(&self.program).args(line.split(' ')))
    }

    fn record(&self, name: &str, line: &str, command: &mut Command) -> Result<()> {
        println!("== {line}");
        let commit = clean_commit().ok().flatten();
        let begun = Instant::now();
        let code = run(line, command, &self.file(name, "log"))? as u8;
        let commit = commit.filter(|commit| clean_commit().ok().flatten().as_ref() == Some(commit));
        let commit = commit.as_deref().unwrap_or(UNCOMMITTED);
        let seconds = begun.elapsed().as_secs();
        workspace::write(
            &self.file(name, "result"),
            format!("{code} {seconds} {commit} {line}"),
        )
    }

    /// Prints the table of these workflows, and concludes from all of them. One that has not run is not tried.
    pub fn conclude(&self, names: &[&str]) -> Result<()> {
        println!(
            "\nThe output of each workflow is in {}.",
            self.dir.display()
        );
        let row = |name: &&str| {
            let Some(Record {
                conclusion,
                seconds,
                commit,
                line,
            }) = self.result(name)
            else {
                println!("{:<29} {name}", "not run");
                return Conclusion::NotTried;
            };
            let commit = commit.as_deref().unwrap_or(UNCOMMITTED);
            println!("{conclusion:<9} {seconds:>5} s {commit:<11} {line}");
            conclusion
        };
        conclusion::conclude(&Vec::from_iter(names.iter().map(row)), "workflows")
    }
}

/// The names that contain the text.
pub fn select<'a>(names: &[&'a str], text: &str) -> Result<Vec<&'a str>> {
    let names = Vec::from_iter(names.iter().copied().filter(|name| name.contains(text)));
    match names.is_empty() {
        true => bail!("no workflow contains `{text}`"),
        false => Ok(names),
    }
}

/// The current commit, or `None` if the work tree has uncommitted changes.
pub fn clean_commit() -> Result<Option<String>> {
    let ask = |line| workspace::output_of(&mut workspace::command(line));
    let changes = ask("git status --porcelain")?;
    let commit = ask("git rev-parse --short=8 HEAD")?;
    Ok(changes.is_empty().then(|| commit.trim().into()))
}

/// Runs a command with its output in a file, and prints the last line of it every minute.
fn run(line: &str, command: &mut Command, log: &Path) -> Result<Conclusion> {
    workspace::log_to(command, log)?;
    let mut process = Process::start(command)?;
    let begun = Instant::now();
    while begun.elapsed() < DEADLINE {
        let ended = process.wait(PROGRESS);
        let output = workspace::read(log)?;
        let last = output.lines().last().unwrap_or_default();
        if let Ok(status) = ended {
            let conclusion = Conclusion::of_code(status.code());
            println!("{conclusion}: {line}: {last:.150}");
            return Ok(conclusion);
        }
        println!(
            "{:>4} min: {line}: {last:.150}",
            begun.elapsed().as_secs() / 60
        );
    }
    println!("failed: {line} did not end within {DEADLINE:?}");
    // Its members would disturb the later workflows. It may have none.
    let _ = workspace::command(&format!("pkill -KILL -P {}", process.child.id())).status();
    Ok(Conclusion::Failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_status_decides_and_a_later_call_finds_the_result() {
        let series = || Series {
            commit: None,
            dir: workspace::folder("nightly/test").unwrap(),
            program: "sh".into(),
        };
        let conclusion = |name| series().result(name).map(|record| record.conclusion);
        for (script, expected) in [
            ("echo passed; exit 77", Conclusion::NotTried),
            ("echo passed; kill $$", Conclusion::Failed),
            ("echo passed; exit 1", Conclusion::Failed),
            ("echo passed", Conclusion::Passed),
        ] {
            series().run("-c", &[script.as_ref()]).unwrap();
            assert_eq!(conclusion("-c"), Some(expected), "{script}");
            assert_eq!(fs::read(series().file("-c", "log")).unwrap(), b"passed\n");
        }
        assert_eq!(conclusion("other"), None);
    }
}
