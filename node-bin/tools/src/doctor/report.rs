//! The findings as text for a terminal.

use std::{collections::BTreeMap, fmt::Write};

use node_checks::{Cluster, Finding, Level, Report};

/// Lines are broken at this many characters.
const WIDTH: usize = 100;

/// `watched` is the time between the two looks.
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
    let leader = cluster
        .leader()
        .map_or("none of those", |leader| &leader.name);
    let mut text = format!(
        "{}, {answering} reachable; {leader} leads. Watched for {watched}.\n",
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

    let mut counts = vec![format!("{} fine", report.fine)];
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
        counts.push(format!("{} not possible:", report.not_possible.len()));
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
        let step = "Name ways that work from here: `--endpoints` for each member, and `--metrics-urls` if they have \
            `--listen-client-http-urls` or only their metrics can be reached.";
        add_lines(&mut text, "Do: ", step);
    }
    if !report.is_conclusive() && report.level() < Some(Level::Problem) {
        text += "It is unknown whether the cluster is well: the main checks could not judge all members.\n";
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

/// Adds an indented paragraph that begins with a label.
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
