//! The result of a run, and the report that explains a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

use crate::{check::Violation, history::Time, journal::Line, scheduler::Summary};

/// Maximum number of events in the report.
const MAX_EVENTS: usize = 20;
/// Maximum number of log lines in the report, across all members.
const MAX_LOG_LINES: usize = 15;
/// Maximum length of an event or log line, in characters.
const MAX_LINE_WIDTH: usize = 160;
/// Maximum length of a line of evidence.
const MAX_EVIDENCE_WIDTH: usize = 3 * MAX_LINE_WIDTH;

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    pub summary: Summary,
    /// How many kills, completed requests and so on the run had.
    pub counts: BTreeMap<String, u64>,
    pub failure: Option<Failure>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// The check and the rule that was violated.
    pub rule: String,
    pub page: String,
}

/// Describes what happened up to a violation.
pub fn describe_failure(violation: Violation, lines: &[Line]) -> Failure {
    let lines = &lines[..lines.partition_point(|line| line.at <= violation.at)];
    let last_lines = |member, count| {
        let member_lines: Vec<_> = lines.iter().filter(|line| line.member == member).collect();
        let tail = member_lines[member_lines.len().saturating_sub(count)..].iter();
        tail.map(|line| truncate_line(&line.to_string(), MAX_LINE_WIDTH))
            .collect::<String>()
    };
    let members: BTreeSet<_> = lines.iter().filter_map(|line| line.member).collect();
    let logs: String = members
        .iter()
        .map(|member| last_lines(Some(*member), MAX_LOG_LINES / members.len()))
        .collect();
    let evidence: String = violation
        .evidence
        .lines()
        .map(|line| truncate_line(line, MAX_EVIDENCE_WIDTH))
        .collect();
    let events = last_lines(None, MAX_EVENTS);
    Failure {
        rule: violation.rule.into(),
        page: format!(
            "{evidence}\nWhat happened before:\n{events}\nThe last lines of the logs:\n{logs}"
        ),
    }
}

fn truncate_line(line: &str, width: usize) -> String {
    match line.char_indices().nth(width) {
        Some((end, _)) => format!("{}…\n", &line[..end]),
        None => format!("{line}\n"),
    }
}

impl fmt::Display for Line {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.member {
            Some(member) => write!(f, "{}  n{member} {}", Time(self.at), self.text),
            None => write!(f, "{}  {}", Time(self.at), self.text),
        }
    }
}
