//! What the checks report. Scripts read it as JSON: ids and fields stay, texts may change.

use serde::Serialize;

use crate::{
    cluster::{Cluster, Member},
    details::Context,
    histogram::Tail,
    text::time,
};

/// The checks that tell whether a cluster works. None of them needs a load, or a member of ours.
const MAIN: [&str; 6] = ["reach", "cut-off", "quorum", "leader", "behind", "quota"];

/// How bad a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Nothing is known to be wrong now, but something could be better, or was wrong earlier.
    Hint,
    /// The cluster works, and needs attention.
    Warning,
    /// Clients are affected, or will be soon.
    Problem,
}

/// Something that is wrong.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The id of its check.
    pub id: &'static str,
    /// How bad it is.
    pub level: Level,
    /// The name of the member that is to blame, if it is one.
    pub member: Option<String>,
    /// The finding in one sentence, such as "n2 has a slow disk".
    pub says: String,
    /// The evidence, in sentences.
    pub because: String,
    /// The evidence, in numbers.
    pub evidence: Vec<Evidence>,
    /// What to do.
    #[serde(rename = "do")]
    pub steps: Vec<String>,
}

/// A value that is beyond its limit.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Evidence {
    /// Where the value is from.
    pub metric: &'static str,
    /// The value.
    pub value: f64,
    /// The limit.
    pub limit: f64,
}

/// A check that could not judge all members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NotPossible {
    /// The id of the check.
    pub id: &'static str,
    /// The reason.
    pub why: String,
}

/// The results of some checks.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The number of checks that ran.
    pub checks: usize,
    /// The number of those that judged everything and found nothing.
    pub fine: usize,
    /// The worst first.
    pub findings: Vec<Finding>,
    /// At most one for each check.
    pub not_possible: Vec<NotPossible>,
}

impl Report {
    /// The level of the worst finding.
    pub fn level(&self) -> Option<Level> {
        self.findings.iter().map(|finding| finding.level).max()
    }

    /// Whether no check could judge all members.
    pub fn is_blind(&self) -> bool {
        self.not_possible.len() == self.checks
    }

    /// Whether the absence of findings means that the cluster is well: the main checks among these have judged all members.
    #[doc(hidden)]
    pub fn is_conclusive(&self) -> bool {
        let mut open = self.not_possible.iter();
        !self.is_blind() && !open.any(|check| MAIN.contains(&check.id))
    }
}

impl Level {
    pub(crate) fn problem_if(is_problem: bool) -> Level {
        if is_problem {
            Level::Problem
        } else {
            Level::Warning
        }
    }
}

impl Finding {
    pub(crate) fn because(&mut self, sentences: impl Into<String>) -> &mut Finding {
        self.because = sentences.into();
        self
    }

    pub(crate) fn measured(
        &mut self,
        metric: &'static str,
        value: f64,
        limit: f64,
    ) -> &mut Finding {
        self.evidence.push(Evidence {
            metric,
            value,
            limit,
        });
        self
    }

    pub(crate) fn step(&mut self, step: impl Into<String>) -> &mut Finding {
        self.steps.push(step.into());
        self
    }
}

/// What one check notes.
pub(crate) struct Notes<'a> {
    id: &'static str,
    pub context: &'a Context,
    pub findings: Vec<Finding>,
    pub not_possible: Vec<String>,
}

impl<'a> Notes<'a> {
    pub(crate) fn new(id: &'static str, context: &'a Context) -> Notes<'a> {
        Notes {
            id,
            context,
            findings: Vec::new(),
            not_possible: Vec::new(),
        }
    }

    /// Adds a finding about the whole cluster.
    pub(crate) fn found(&mut self, level: Level, says: impl Into<String>) -> &mut Finding {
        let at = self.findings.len();
        self.findings.push(Finding {
            id: self.id,
            level,
            member: None,
            says: says.into(),
            because: String::new(),
            evidence: Vec::new(),
            steps: Vec::new(),
        });
        &mut self.findings[at]
    }

    /// Adds a finding about a member. Its name is the subject of `does`.
    pub(crate) fn blame(&mut self, level: Level, member: &Member, does: &str) -> &mut Finding {
        let finding = self.found(level, format!("{} {does}", member.name));
        finding.member = Some(member.name.clone());
        finding
    }

    /// Adds a hint if `events` since a start were slower than `limit`. They do not tell whether that has ended.
    pub(crate) fn recall(
        &mut self,
        member: &Member,
        had: &str,
        events: &str,
        tail: Option<Tail>,
        limit: f64,
    ) {
        if let Some(Tail { slow, count, above }) = tail.filter(|tail| tail.above >= limit) {
            self.blame(Level::Hint, member, &format!("{had} at some time"))
                .because(format!(
                    "{slow} of {count} {events} since the start took more than {}. There are too few new ones to tell \
                     whether that has ended.",
                    time(above)
                ))
                .step("Look again while clients write, and for longer: `doctor --sample=1m`.");
        }
    }

    pub(crate) fn cannot(&mut self, why: impl Into<String>) {
        self.not_possible.push(why.into());
    }

    /// Notes that a member could not be judged.
    pub(crate) fn lacks(&mut self, member: &Member) {
        let name = &member.name;
        self.cannot(match (&member.silent, &member.unread) {
            (Some(_), _) => format!("{name} does not answer"),
            (_, Some(_)) if member.now.is_none() => format!("{name} cannot be asked from here"),
            (_, Some(_)) => format!("the metrics of {name} cannot be read"),
            _ => format!("{name} has too little data to judge"),
        });
    }

    /// Judges each member that has started. `judge` returns `None` if it lacks data.
    pub(crate) fn each(
        &mut self,
        cluster: &Cluster,
        mut judge: impl FnMut(&mut Notes<'a>, &Member) -> Option<()>,
    ) {
        for member in cluster.started() {
            if judge(self, member).is_none() {
                self.lacks(member);
            }
        }
    }
}
