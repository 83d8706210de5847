//! Formats what `recover` has found and what the operator does next. Text from the files is escaped.

use std::path::Path;

use go_fmt::{escaped, quoted};
use node_cli::{
    SUGGESTED_REVISION_BUMP,
    columns::{output_width, table},
    quotes::for_shell,
};

use super::{
    ranking::{Copy, Exclusion, Ranking, count_voters, last_position},
    source::Kind,
    stage::Outcome,
};
use crate::repair::report::{self, section};

/// Lists the copies in a table, followed by their damage.
pub(super) fn copies(ranking: &Ranking<'_>) -> String {
    let headings = ["TERM", "INDEX", "COMMITTED REVISION", "USE", "COPY"].map(String::from);
    let row = |(place, copy): (usize, &Copy<'_>)| {
        let (term, index) = copy
            .position()
            .unwrap_or(last_position(&copy.source.evidence));
        let revision = copy
            .state
            .as_ref()
            .map(|state| state.store.reader().revision());
        let verdict = match copy.exclusion {
            Some(Exclusion::OtherCluster) => "left out: another cluster",
            Some(Exclusion::BeforeRecovery) => "left out: before the last recovery",
            None if copy.state.is_none() => "damaged",
            None if ranking.best == Some(place) => "most recent",
            None => "not needed",
        };
        vec![
            term.to_string(),
            index.to_string(),
            revision.map_or("-".into(), |revision| revision.to_string()),
            verdict.into(),
            escaped(&copy.source.name),
        ]
    };
    let rows = [headings.into()]
        .into_iter()
        .chain(ranking.copies.iter().enumerate().map(row));
    let examined = ranking
        .copies
        .iter()
        .filter(|copy| copy.exclusion.is_none());
    let damage = examined.map(|copy| report::corruption_lines(&copy.source.evidence));
    let is_superseded = |copy: &Copy<'_>| copy.exclusion == Some(Exclusion::BeforeRecovery);
    let advice = if ranking.copies.iter().any(is_superseded) {
        "\nWrites that the last recovery lacked cannot be merged. To inspect a directory that was left out, export it with\n\
         `etcdutl repair --output`.\n"
    } else {
        ""
    };
    table(&Vec::from_iter(rows), 3, output_width())
        + advice
        + &section("Damage", &Vec::from_iter(damage.flatten()))
}

/// Describes the recovered cluster, and what it keeps and loses of the chosen copy.
pub(super) fn outcome(outcome: &Outcome<'_>) -> String {
    let Outcome { choice, local, .. } = outcome;
    let losses = if choice.source.kind == Kind::Directory {
        report::losses(&choice.source.evidence, &choice.state)
    } else {
        Vec::new()
    };
    let mut lines = vec![
        format!("The data comes from {}.", escaped(&choice.source.name)),
        format!(
            "Member {} {} is the only voter of cluster {}.",
            local.id,
            quoted(&local.name),
            outcome.ids.cluster_id
        ),
        format!(
            "The revision is {}. Earlier ones are compacted, so that watchers list their keys again.",
            outcome.revision
        ),
        format!(
            "Save a new snapshot soon. Restoring an older one lowers the revision, unless you pass --bump-revision={} --mark-compacted.",
            SUGGESTED_REVISION_BUMP.saturating_add_signed(outcome.revision)
        ),
    ];
    let (complete, voters) = (choice.complete_voters, count_voters(&choice.membership));
    if 2 * complete <= voters {
        lines.push(format!(
            "Only {complete} of {voters} voters' directories are intact and were examined, so the others may have later writes."
        ));
    }
    // A new cluster is at 3.0 until its leader knows the versions of all members.
    if let Some(version) = choice
        .membership
        .cluster_version()
        .filter(|version| version.major == 3 && (1..6).contains(&version.minor))
    {
        lines.push(format!(
            "The cluster version is {version}. To be able to return to that etcd, start with --announced-server-version={version}."
        ));
    }
    for alarm in choice.state.store.reader().alarms() {
        let name = alarm.alarm().as_str_name();
        lines.push(format!(
            "The {name} alarm stays active until you run `etcdctl alarm disarm`."
        ));
    }
    section("What would be lost", &losses)
        + &report::tail_section(&choice.state.tail)
        + &section("Result", &lines)
}

/// Returns the steps from a staged result to a complete cluster.
pub(super) fn next_steps(outcome: &Outcome<'_>, staged: &Path) -> String {
    let staged = for_shell(&staged.to_string_lossy());
    let mut lines = vec![
        "1. Start this member with its usual settings.".into(),
        format!("   Until then, you can cancel the recovery: rm -r {staged}"),
    ];
    let local = &outcome.local;
    let mut others = Vec::from_iter(outcome.choice.membership.members());
    others.retain(|member| member.id != local.id);
    others.sort_by_key(|member| (member.name.is_empty(), &member.name));
    if !others.is_empty() {
        lines.extend([
            "2. Keep every other member off until you have moved its data directory and any WAL directory aside.",
            "3. With --members-file, just start them. Otherwise, add each one, start it with the variables that the command",
            "   prints, and wait until it has been healthy for five seconds before you add the next:",
        ].map(String::from));
    }
    let endpoints = for_shell(&local.client_urls.join(","));
    for member in others {
        let urls = for_shell(&member.peer_urls.join(","));
        if member.name.is_empty() {
            lines.push(format!("     The member at {urls} has never started, so its name is unknown. Add it as you did before."));
            continue;
        }
        let name = for_shell(&member.name);
        let learner = if member.is_learner { " --learner" } else { "" };
        lines.push(format!(
            "     etcdctl --endpoints={endpoints} member add {name} --peer-urls={urls}{learner}"
        ));
    }
    section("The recovery is staged. Next:", &lines)
}
