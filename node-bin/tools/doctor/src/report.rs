//! Formats the findings for a terminal.

use std::{collections::BTreeMap, fmt::Write};

use node_checks::{Cluster, Finding, Level, Member, Report};
use node_cli::{columns::output_width, output::counted, wrap::hanging};

/// Maximum line width. A narrower terminal reduces it.
const WIDTH_MAX: usize = 100;

/// Formats the report. `watched` is the interval between the two samples.
pub(super) fn text(cluster: &Cluster, report: &Report, unused: &[String], watched: &str) -> String {
    let all = cluster.members.len();
    let answering = match cluster
        .members
        .iter()
        .filter(|member| member.now.is_some())
        .count()
    {
        count if count == all => "all".into(),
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
        "{}, {answering} reachable; {leader}. Sampled for {watched}.\n",
        counted(
            all,
            if cluster.unlisted.is_some() {
                "endpoint"
            } else {
                "member"
            }
        )
    );
    if let Some(why) = &cluster.unlisted {
        add_lines(&mut text, "", why);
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
        counts.extend((count > 0).then(|| counted(count, word)));
    }
    if !report.not_possible.is_empty() {
        counts.push(format!("{} incomplete:", report.not_possible.len()));
    }
    // Writing to a string cannot fail.
    let _ = writeln!(
        text,
        "\n{}: {}",
        counted(report.checks, "check"),
        counts.join(", ")
    );
    let mut reasons: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for check in &report.not_possible {
        reasons.entry(&check.why).or_default().push(check.id);
    }
    for (why, ids) in reasons {
        add_lines(&mut text, "", &format!("{why} [{}]", ids.join(", ")));
    }
    let unread = cluster.members.iter().filter_map(|member| {
        let part = member.now.as_ref().map_or("", |_| "/metrics of ");
        Some(format!(
            "{part}{}: {}",
            member.name,
            member.unread.as_ref()?
        ))
    });
    let unread: Vec<String> = unread.collect();
    for line in unread.iter().chain(unused) {
        add_lines(&mut text, "", line);
    }
    if !unread.is_empty() {
        let step = "Pass a reachable URL for each member in `--endpoints`. Add `--metrics-urls` if the members use \
            `--listen-client-http-urls` or only their metrics are reachable.";
        add_lines(&mut text, "Do: ", step);
    }
    if !report.is_conclusive() && report.level() < Some(Level::Problem) {
        text += "The cluster's health is unknown: the essential checks could not evaluate every member.\n";
    }
    text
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
    let all = members.len();
    hashes
        .iter()
        .all(|hash| hash == first)
        .then(|| match count {
            1 => {
                "Only one member returned a hash, so there is nothing to compare it with.\n".into()
            }
            _ if count == all => {
                format!("The hashes match: all {all} members have the same data.\n")
            }
            _ => format!(
                "The hashes match on {count} of {all} members; the rest returned no hash.\n"
            ),
        })
}

/// Appends the findings. Those of one check that have the same advice are listed together, followed by that advice.
fn add_findings(text: &mut String, findings: &[Finding]) {
    for (at, first) in findings.iter().enumerate() {
        let earlier = &findings[..at];
        let is_alike = |other: &Finding| other.id == first.id && other.steps == first.steps;
        if earlier.iter().any(is_alike) {
            continue;
        }
        text.push('\n');
        let group: Vec<_> = findings.iter().filter(|other| is_alike(other)).collect();
        for same in group.chunk_by(|a, b| a.because == b.because) {
            same.iter().for_each(|finding| add_heading(text, finding));
            add_lines(text, "", &same[0].because);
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
    let level = format!("{:<9}", format!("{:?}", finding.level).to_uppercase());
    let says = &finding.says;
    let id = finding.id;
    let room = width().saturating_sub(level.len() + id.len() + 3);
    let heading = if says.chars().count() <= room {
        format!("{level}{says:<room$} [{id}]")
    } else {
        hanging(&level, &format!("{says} [{id}]"), width())
    };
    let _ = writeln!(text, "{heading}");
}

/// Appends an indented paragraph that starts with a label.
fn add_lines(text: &mut String, label: &str, paragraph: &str) {
    let _ = writeln!(
        text,
        "{}",
        hanging(&format!("  {label}"), paragraph, width())
    );
}

fn width() -> usize {
    output_width().min(WIDTH_MAX)
}
