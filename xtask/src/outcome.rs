//! The outcome of a check: passed, failed or skipped ("not tried"). A workflow's exit status reports which one.

use std::{fmt, process::ExitCode};

use anyhow::{Result, bail};

use crate::workspace;

/// The result of a check, with its exit status.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome {
    /// The check ran completely and found nothing wrong.
    Passed = 0,
    /// The check found a problem, or was aborted by an error.
    Failed = 1,
    /// The check was skipped, fully or in part. Automake's tests use the same status.
    Skipped = 77,
}

impl Outcome {
    /// The outcome of a process with this exit code. A process that was killed by a signal has no exit code.
    pub fn from_exit_code(code: Option<i32>) -> Outcome {
        let mut non_failures = [Outcome::Passed, Outcome::Skipped].into_iter();
        let matching = non_failures.find(|outcome| Some(*outcome as i32) == code);
        matching.unwrap_or(Outcome::Failed)
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Outcome::Passed => "passed",
            Outcome::Failed => "failed",
            Outcome::Skipped => "not tried",
        })
    }
}

/// Combines the outcomes of a workflow's parts, which are called `label` in the summary. The workflow passes only if it
/// has at least one part and all of them passed.
pub fn summarize(outcomes: &[Outcome], label: &str) -> Result<()> {
    let count = |wanted| {
        outcomes
            .iter()
            .filter(|outcome| **outcome == wanted)
            .count()
    };
    let failed = count(Outcome::Failed);
    let skipped = count(Outcome::Skipped);
    let passed = count(Outcome::Passed);
    let counts = format!("{label}: {passed} passed, {failed} failed, {skipped} not tried");
    match (failed, skipped) {
        (0, 0) if passed > 0 => {
            println!("{counts}");
            Ok(())
        }
        (0, _) => workspace::skip(counts),
        _ => bail!(counts),
    }
}

/// Returns the exit status for this process's workflow, and prints the reason unless it passed.
pub fn exit_code(command: &str, result: Result<()>) -> ExitCode {
    let (outcome, reason) = match (result, workspace::first_skip()) {
        (Ok(()), None) => return ExitCode::SUCCESS,
        (Ok(()), Some(reason)) => (Outcome::Skipped, format!("not all was tried: {reason}")),
        (Err(error), _) => (Outcome::Failed, format!("{error:#}")),
    };
    eprintln!("xtask {command}: {reason}");
    ExitCode::from(outcome as u8)
}
