//! The result of a run, and the page that explains a failure.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use serde::{Deserialize, Serialize};

use crate::{check::Violation, history::Time, journal::Line, scheduler::Summary};

/// Events on the page.
const EVENTS_MAX: usize = 20;
/// Log lines on the page, of all members together.
const LOG_LINES_MAX: usize = 15;
/// Longest line of an event or a log, in characters.
const WIDTH: usize = 160;
/// Longest line of a contradiction.
const EVIDENCE_WIDTH: usize = 3 * WIDTH;

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RunResult {
    pub summary: Summary,
    /// How many kills, answered requests and so on it had.
    pub counts: BTreeMap<String, u64>,
    pub failure: Option<Failure>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Failure {
    /// The check and its rule that was broken.
    pub rule: String,
    pub page: String,
}

/// Tells what happened until a violation.
pub fn failure(violation: Violation, lines: &[Line]) -> Failure {
    let lines = &lines[..lines.partition_point(|line| line.at <= violation.at)];
    let last = |member, count| {
        let own: Vec<_> = lines.iter().filter(|line| line.member == member).collect();
        let last = own[own.len().saturating_sub(count)..].iter();
        last.map(|line| cut(&line.to_string(), WIDTH))
            .collect::<String>()
    };
    let members: BTreeSet<_> = lines.iter().filter_map(|line| line.member).collect();
    let logs: String = members
        .iter()
        .map(|member| last(Some(*member), LOG_LINES_MAX / members.len()))
        .collect();
    let evidence: String = violation
        .evidence
        .lines()
        .map(|line| cut(line, EVIDENCE_WIDTH))
        .collect();
    let events = last(None, EVENTS_MAX);
    Failure {
        rule: violation.rule.into(),
        page: format!(
            "{evidence}\nWhat happened before:\n{events}\nThe last lines of the logs:\n{logs}"
        ),
    }
}

fn cut(line: &str, width: usize) -> String {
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
