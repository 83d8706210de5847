//! How a check ends: passed, failed or not tried. The exit status of a workflow says which.

use std::{fmt, process::ExitCode};

use anyhow::{Result, bail};

use crate::workspace;

/// The result of a check, with its exit status.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Conclusion {
    /// It has done all of its work, and found nothing wrong.
    Passed = 0,
    /// It has found something wrong, or an error has ended it.
    Failed = 1,
    /// It has skipped all or a part of its work. Automake's tests use the same status.
    NotTried = 77,
}

impl Conclusion {
    /// The conclusion of a process with this exit status. A process that a signal ends has none.
    pub fn of_code(code: Option<i32>) -> Conclusion {
        let mut others = [Conclusion::Passed, Conclusion::NotTried].into_iter();
        let found = others.find(|conclusion| Some(*conclusion as i32) == code);
        found.unwrap_or(Conclusion::Failed)
    }
}

impl fmt::Display for Conclusion {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Conclusion::Passed => "passed",
            Conclusion::Failed => "failed",
            Conclusion::NotTried => "not tried",
        })
    }
}

/// Concludes from the parts of a workflow, which `parts` names. It passes only if there are some, and each has passed.
pub fn conclude(all: &[Conclusion], parts: &str) -> Result<()> {
    let count = |wanted| all.iter().filter(|one| **one == wanted).count();
    let failed = count(Conclusion::Failed);
    let not_tried = count(Conclusion::NotTried);
    let passed = count(Conclusion::Passed);
    let counts = format!("{parts}: {passed} passed, {failed} failed, {not_tried} not tried");
    match (failed, not_tried) {
        (0, 0) if passed > 0 => {
            println!("{counts}");
            Ok(())
        }
        (0, _) => workspace::skip(counts),
        _ => bail!(counts),
    }
}

/// The exit status of the workflow of this process. Prints why, unless it has passed.
pub fn exit_code(verb: &str, outcome: Result<()>) -> ExitCode {
    let (conclusion, why) = match (outcome, workspace::first_skip()) {
        (Ok(()), None) => return ExitCode::SUCCESS,
        (Ok(()), Some(why)) => (Conclusion::NotTried, format!("not all was tried: {why}")),
        (Err(error), _) => (Conclusion::Failed, format!("{error:#}")),
    };
    eprintln!("xtask {verb}: {why}");
    ExitCode::from(conclusion as u8)
}
