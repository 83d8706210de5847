//! The table of all checks, and the functions that run them.

mod certificates;
mod chores;
mod links;
mod members;
mod members_file;
mod quorum;
mod speed;
mod storage;
mod upkeep;

use std::cmp::Reverse;

use crate::{
    cluster::Cluster,
    details::Context,
    finding::{NotPossible, Notes, Report},
};

type Check = fn(&Cluster, &mut Notes);

/// All checks with their IDs. Checks for root causes come before checks for their symptoms, and a report keeps this
/// order among findings of the same severity.
const CHECKS: [(&str, Check); 34] = [
    ("reach", members::reach),
    ("split", members::split),
    ("unwell", members::unwell),
    ("cut-off", links::cut_off),
    ("corrupt", storage::corrupt),
    ("space-alarm", storage::space_alarm),
    ("prefix", chores::prefix),
    ("healing", chores::healing),
    ("members-file", members_file::differs),
    ("disk-log", speed::disk_log),
    ("disk-store", speed::disk_store),
    ("network", links::network),
    ("one-way", links::one_way),
    ("one-slow", speed::one_slow),
    ("behind", speed::behind),
    ("quorum", quorum::quorum),
    ("leader", quorum::leader),
    ("elections", quorum::elections),
    ("unstarted", members::unstarted),
    ("apply", speed::apply),
    ("late", speed::late),
    ("drops", links::drops),
    ("quota", storage::quota),
    ("free", storage::free),
    ("compact", storage::compact),
    ("certificate", certificates::certificate),
    ("clock", upkeep::clock),
    ("files", upkeep::files),
    ("watchers", upkeep::watchers),
    ("versions", upkeep::versions),
    ("backup", upkeep::backup),
    ("open", upkeep::open),
    ("learner", members::learner),
    ("even", members::even),
];

/// Checks that need the full member list, because a subset of the members would give wrong results.
const NEED_LIST: [&str; 5] = ["split", "quorum", "backup", "learner", "even"];

/// Returns the IDs of all checks. The IDs are stable.
pub fn check_ids() -> impl Iterator<Item = &'static str> {
    CHECKS.into_iter().map(|(id, _)| id)
}

/// Runs the checks whose ID satisfies `is_wanted`.
pub fn examine(cluster: &Cluster, is_wanted: impl Fn(&str) -> bool) -> Report {
    examine_in(cluster, &Context::default(), is_wanted)
}

/// Like [`examine`], but also uses the additional data in `context`.
pub fn examine_in(
    cluster: &Cluster,
    context: &Context,
    is_wanted: impl Fn(&str) -> bool,
) -> Report {
    let mut report = Report::default();
    for (id, check) in CHECKS.into_iter().filter(|(id, _)| is_wanted(id)) {
        let mut notes = Notes::new(id, context);
        if cluster.unlisted.is_none() || !NEED_LIST.contains(&id) {
            check(cluster, &mut notes);
        }
        if cluster.unlisted.is_some() {
            notes.not_possible =
                vec!["only the members at the given endpoints were checked".into()];
        }
        report.checks += 1;
        report.fine += usize::from(notes.findings.is_empty() && notes.not_possible.is_empty());
        report.findings.append(&mut notes.findings);
        notes.not_possible.sort();
        notes.not_possible.dedup();
        if !notes.not_possible.is_empty() {
            let why = notes.not_possible.join("; ");
            report.not_possible.push(NotPossible { id, why });
        }
    }
    report
        .findings
        .sort_by_key(|finding| Reverse(finding.level));
    report
}
