//! Findings and reports. Scripts consume them as JSON, so IDs and field names are stable, but the texts may change.

use std::collections::BTreeSet;

use serde::Serialize;

use crate::{
    cluster::{Cluster, Member},
    histogram::Tail,
    text::{list, time},
};

/// The checks that determine whether a cluster is working. They need no client load and also work on upstream etcd.
const ESSENTIAL_CHECKS: [&str; 6] = ["reach", "cut-off", "quorum", "leader", "behind", "quota"];

/// The severity of a finding.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Level {
    /// Nothing is known to be wrong now, but something could be improved or was wrong earlier.
    Hint,
    /// The cluster works but needs attention.
    Warning,
    /// Clients are affected, or will be soon.
    Problem,
}

/// An issue detected by a check.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Finding {
    /// The ID of the check that produced this finding.
    pub id: &'static str,
    /// The severity.
    pub level: Level,
    /// The name of the member at fault, if the finding concerns a single member.
    pub member: Option<String>,
    /// A one-sentence summary, such as "n2 has a slow disk".
    pub says: String,
    /// The evidence, in prose.
    pub because: String,
    /// The measurements behind the finding.
    pub evidence: Vec<Evidence>,
    /// The recommended steps.
    #[serde(rename = "do")]
    pub steps: Vec<String>,
}

/// A measurement that crossed its threshold.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Evidence {
    /// The metric or other source of the value.
    pub metric: &'static str,
    /// The measured value.
    pub value: f64,
    /// The threshold.
    pub limit: f64,
}

/// A check that could not evaluate every member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NotPossible {
    /// The ID of the check.
    pub id: &'static str,
    /// The reason.
    #[serde(rename = "why")]
    pub reason: String,
}

/// The results of running a set of checks.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The number of checks that ran.
    pub checks: usize,
    /// The number of checks that evaluated every member and found nothing.
    pub fine: usize,
    /// The findings, most severe first.
    pub findings: Vec<Finding>,
    /// The incomplete checks, with one entry per check.
    pub not_possible: Vec<NotPossible>,
}

impl Report {
    /// The level of the most severe finding.
    pub fn level(&self) -> Option<Level> {
        self.findings.iter().map(|finding| finding.level).max()
    }

    /// Whether every check was incomplete.
    pub fn is_blind(&self) -> bool {
        self.not_possible.len() == self.checks
    }

    /// Whether an absence of findings means that the cluster is healthy. This is the case only if each of the main
    /// checks that ran, such as `quorum` and `leader`, was able to evaluate every member.
    pub fn is_conclusive(&self) -> bool {
        let mut incomplete = self.not_possible.iter();
        !self.is_blind() && !incomplete.any(|check| ESSENTIAL_CHECKS.contains(&check.id))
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
    pub(crate) fn explain(&mut self, explanation: impl Into<String>) -> &mut Finding {
        self.because = explanation.into();
        self
    }

    pub(crate) fn add_evidence(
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

    pub(crate) fn add_step(&mut self, step: impl Into<String>) -> &mut Finding {
        self.steps.push(step.into());
        self
    }
}

/// Collects the results of one check.
pub(crate) struct Collector {
    id: &'static str,
    pub findings: Vec<Finding>,
    pub incomplete_reasons: BTreeSet<String>,
    pub members_without_data: BTreeSet<String>,
}

impl Collector {
    pub(crate) fn new(id: &'static str) -> Collector {
        Collector {
            id,
            findings: Vec::new(),
            incomplete_reasons: BTreeSet::new(),
            members_without_data: BTreeSet::new(),
        }
    }

    /// Adds a finding about the whole cluster.
    pub(crate) fn add_finding(&mut self, level: Level, summary: impl Into<String>) -> &mut Finding {
        let index = self.findings.len();
        self.findings.push(Finding {
            id: self.id,
            level,
            member: None,
            says: summary.into(),
            because: String::new(),
            evidence: Vec::new(),
            steps: Vec::new(),
        });
        &mut self.findings[index]
    }

    /// Adds a finding about a member. The summary is the member's name followed by `predicate`.
    pub(crate) fn add_member_finding(
        &mut self,
        level: Level,
        member: &Member,
        predicate: &str,
    ) -> &mut Finding {
        let finding = self.add_finding(level, format!("{} {predicate}", member.name));
        finding.member = Some(member.name.clone());
        finding
    }

    /// Adds a hint if the tail latency since startup reached `limit`. It is only a hint, because a cumulative histogram
    /// does not show whether the member is still slow.
    pub(crate) fn add_historical_hint(
        &mut self,
        member: &Member,
        symptom: &str,
        event_name: &str,
        tail: Option<Tail>,
        limit: f64,
    ) {
        if let Some(Tail {
            slow_count: slow,
            count,
            latency: above,
        }) = tail.filter(|tail| tail.latency >= limit)
        {
            self.add_member_finding(Level::Hint, member, &format!("{symptom} at some point"))
                .explain(format!(
                    "{slow} of {count} {event_name} since startup took more than {}. There are too few recent ones to \
                     tell whether this is still happening.",
                    time(above)
                ))
                .add_step("Check again under write load, with a longer sample: `etcdctl doctor --sample=1m`.");
        }
    }

    pub(crate) fn mark_incomplete(&mut self, reason: impl Into<String>) {
        self.incomplete_reasons.insert(reason.into());
    }

    /// Records that a member could not be evaluated.
    pub(crate) fn mark_missing_data(&mut self, member: &Member) {
        let name = &member.name;
        let reason = match (&member.unreachable, &member.scrape_error) {
            (Some(_), _) => format!("{name} does not respond"),
            (_, Some(_)) if member.now.is_none() => format!("{name} cannot be reached from here"),
            (_, Some(_)) => format!("the metrics of {name} cannot be read"),
            _ => {
                self.members_without_data.insert(name.clone());
                return;
            }
        };
        self.mark_incomplete(reason);
    }

    /// Explains why the check is incomplete, if it is. Members that lack data are named together.
    pub(crate) fn incomplete_reason(&self) -> Option<String> {
        let mut reasons = Vec::from_iter(self.incomplete_reasons.iter().cloned());
        if !self.members_without_data.is_empty() {
            let names = list(&self.members_without_data);
            reasons.push(format!(
                "too little activity or too few metrics to evaluate {names}"
            ));
        }
        (!reasons.is_empty()).then(|| reasons.join("; "))
    }

    /// Evaluates each started member. `evaluate` returns `None` if it does not have enough data.
    pub(crate) fn for_each_member(
        &mut self,
        cluster: &Cluster,
        mut evaluate: impl FnMut(&mut Collector, &Member) -> Option<()>,
    ) {
        for member in cluster.started() {
            if evaluate(self, member).is_none() {
                self.mark_missing_data(member);
            }
        }
    }
}
