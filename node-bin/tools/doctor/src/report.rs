//! Formats the findings for a terminal.

use std::{collections::BTreeMap, fmt::Write};

use node_checks::{Cluster, Finding, Level, Member, Report};
use node_cli::{columns::output_width, output::pluralize, wrap::hanging_indent};

/// Maximum line width. A narrower terminal reduces it.
const MAX_WIDTH: usize = 100;

/// Formats the report. `sample_interval` is the interval between the two samples.
pub(super) fn render(
    cluster: &Cluster,
    report: &Report,
    unused: &[String],
    sample_interval: &str,
) -> String {
    let total = cluster.members.len();
    let reachable = match cluster
        .members
        .iter()
        .filter(|member| member.now.is_some())
        .count()
    {
        count if count == total => "all".into(),
        count => count.to_string(),
    };
    // A learner never forgets its last leader.
    let knows_leader =
        |member: &Member| !member.is_learner && member.value(|now| now.has_leader) == Some(true);
    let leader = match cluster.leader() {
        Some(leader) => format!("{} is the leader", leader.name),
        None if cluster.members.iter().any(knows_leader) => {
            "the leader cannot be reached from here".into()
        }
        None => "no reachable member reports a leader".into(),
    };
    let mut text = format!(
        "{}, {reachable} reachable; {leader}. Sampled for {sample_interval}.\n",
        pluralize(
            total,
            if cluster.unlisted.is_some() {
                "endpoint"
            } else {
                "member"
            }
        )
    );
    if let Some(reason) = &cluster.unlisted {
        add_lines(&mut text, "", reason);
    }
    text.extend(matching_hashes(cluster));
    add_findings(&mut text, &report.findings);

    let mut counts = vec![format!("{} passed", report.fine)];
    for (level, word) in [
        (Level::Problem, "problem"),
        (Level::Warning, "warning"),
        (Level::Hint, "hint"),
    ] {
        let count = report
            .findings
            .iter()
            .filter(|finding| finding.level == level)
            .count();
        counts.extend((count > 0).then(|| pluralize(count, word)));
    }
    if !report.not_possible.is_empty() {
        counts.push(format!("{} incomplete:", report.not_possible.len()));
    }
    // Writing to a string cannot fail.
    let _ = writeln!(
        text,
        "\n{}: {}",
        pluralize(report.checks, "check"),
        counts.join(", ")
    );
    let mut reasons: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for check in &report.not_possible {
        reasons.entry(&check.reason).or_default().push(check.id);
    }
    for (reason, ids) in reasons {
        add_lines(&mut text, "", &format!("{reason} [{}]", ids.join(", ")));
    }
    let scrape_errors = cluster.members.iter().filter_map(|member| {
        let part = member.now.as_ref().map_or("", |_| "/metrics of ");
        Some(format!(
            "{part}{}: {}",
            member.name,
            member.scrape_error.as_ref()?
        ))
    });
    let scrape_errors: Vec<String> = scrape_errors.collect();
    for line in scrape_errors.iter().chain(unused) {
        add_lines(&mut text, "", line);
    }
    if !scrape_errors.is_empty() {
        let step = "Pass a reachable URL for each member in `--endpoints`. Add `--metrics-urls` if the members use \
            `--listen-client-http-urls` or only their metrics are reachable.";
        add_lines(&mut text, "Do: ", step);
    }
    if !report.is_conclusive() && report.level() < Some(Level::Problem) {
        text += "The cluster's health is unknown: the essential checks could not evaluate every member.\n";
    }
    text
}

/// Whether there are several voters, and all of them have returned hashes that can be compared. Learners refuse the request.
pub(super) fn has_compared_hashes(cluster: &Cluster) -> bool {
    let start = |member: &Member| Some(member.hash.as_ref()?.as_ref().ok()?.compact_revision);
    let voters = cluster.members.iter().filter(|member| !member.is_learner);
    match &Vec::from_iter(voters)[..] {
        [first, others @ ..] if !others.is_empty() && start(first).is_some() => {
            others.iter().all(|other| start(other) == start(first))
        }
        _ => false,
    }
}

/// Confirms that the hashes match, if `--hash` was given and they do. A mismatch is reported as a finding.
fn matching_hashes(cluster: &Cluster) -> Option<String> {
    let members = &cluster.members;
    let hashes: Vec<_> = members
        .iter()
        .filter_map(|member| member.hash.clone()?.ok())
        .collect();
    let first = hashes.first()?;
    let count = hashes.len();
    let total = members.len();
    hashes
        .iter()
        .all(|hash| hash == first)
        .then(|| match count {
            1 => {
                "Only one member returned a hash, so there is nothing to compare it with.\n".into()
            }
            _ if count == total => {
                format!("The hashes match: all {total} members have the same data.\n")
            }
            _ => format!(
                "The hashes match on {count} of {total} members; the rest returned no hash.\n"
            ),
        })
}

/// Appends the findings. Those of one check that have the same advice are listed together, followed by that advice.
fn add_findings(text: &mut String, findings: &[Finding]) {
    for (index, first) in findings.iter().enumerate() {
        let earlier = &findings[..index];
        let has_same_advice = |other: &Finding| other.id == first.id && other.steps == first.steps;
        if earlier.iter().any(has_same_advice) {
            continue;
        }
        text.push('\n');
        let group: Vec<_> = findings
            .iter()
            .filter(|other| has_same_advice(other))
            .collect();
        for same_cause in group.chunk_by(|a, b| a.because == b.because) {
            same_cause
                .iter()
                .for_each(|finding| add_heading(text, finding));
            add_lines(text, "", &same_cause[0].because);
        }
        // Different checks can start with the same procedure, as `space-alarm` and `quota` do.
        let shared = earlier.iter().find_map(|other| {
            let pairs = other.steps.iter().zip(&first.steps);
            let count = pairs.take_while(|(a, b)| a == b).count();
            (count > 1).then_some((count, other.id))
        });
        if let Some((count, id)) = shared {
            add_lines(
                text,
                "Do: ",
                &format!("Follow the first {count} steps under [{id}] above."),
            );
        }
        for step in &first.steps[shared.map_or(0, |(count, _)| count)..] {
            add_lines(text, "Do: ", step);
        }
        add_lines(
            text,
            "Runbook: ",
            &format!("node-bin/docs/{}.md", first.runbook()),
        );
    }
}

fn add_heading(text: &mut String, finding: &Finding) {
    let level = match finding.level {
        Level::Hint => "HINT     ",
        Level::Warning => "WARNING  ",
        Level::Problem => "PROBLEM  ",
    };
    let summary = &finding.says;
    let id = finding.id;
    let available = width().saturating_sub(level.len() + id.len() + 3);
    let heading = if summary.chars().count() <= available {
        format!("{level}{summary:<available$} [{id}]")
    } else {
        hanging_indent(level, &format!("{summary} [{id}]"), width())
    };
    let _ = writeln!(text, "{heading}");
}

/// Appends an indented paragraph that starts with a label.
fn add_lines(text: &mut String, label: &str, paragraph: &str) {
    let _ = writeln!(
        text,
        "{}",
        hanging_indent(&format!("  {label}"), paragraph, width())
    );
}

fn width() -> usize {
    output_width().min(MAX_WIDTH)
}
