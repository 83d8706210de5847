//! Formats the findings for a terminal.

use std::{collections::BTreeMap, fmt::Write};

use node_checks::{Cluster, Finding, Level, Report};

/// Lines are wrapped at this many characters.
const WIDTH: usize = 100;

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
    let leader = match cluster.leader() {
        Some(leader) => format!("{} is the leader", leader.name),
        None => "no leader found".to_owned(),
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
    report
        .findings
        .iter()
        .for_each(|finding| add_finding(&mut text, finding));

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

fn add_finding(text: &mut String, finding: &Finding) {
    let level = format!("{:?}", finding.level).to_uppercase();
    let (head, width) = (
        format!("{level:<8} {}", finding.says),
        WIDTH - finding.id.len() - 3,
    );
    let _ = writeln!(text, "\n{head:<width$} [{}]", finding.id);
    add_lines(text, "", &finding.because);
    finding
        .steps
        .iter()
        .for_each(|step| add_lines(text, "Do: ", step));
}

/// Appends an indented paragraph that starts with a label.
fn add_lines(text: &mut String, label: &str, paragraph: &str) {
    let (mut line, mut is_empty) = (format!("  {label}"), true);
    for word in paragraph.split(' ') {
        if !is_empty && line.chars().count() + word.chars().count() >= WIDTH {
            let _ = writeln!(text, "{line}");
            line = " ".repeat(2 + label.len().max(2));
        } else if !is_empty {
            line.push(' ');
        }
        line += word;
        is_empty = false;
    }
    let _ = writeln!(text, "{line}");
}

pub(super) fn counted(count: usize, thing: &str) -> String {
    format!("{count} {thing}{}", if count == 1 { "" } else { "s" })
}
