//! Formats the repair report. Text from the member's files is escaped, so it cannot control a terminal or a shell.

use std::path::Path;

use go_fmt::quoted;
use kvstore::membership::{Member, Membership};
use node_cli::output;
use raft_node::wal::salvage::Defect;
use transport_core::raftpb::Entry;

use super::{
    choice::{Candidate, Comparison},
    evidence::{Base, Evidence},
};
use crate::changes;

/// Maximum number of defects listed for a state other than the chosen one.
const MAX_DEFECTS: usize = 10;

pub(crate) fn section(title: &str, lines: &[String]) -> String {
    if lines.is_empty() {
        return String::new();
    }
    let lines: String = lines.iter().map(|line| format!("  {line}\n")).collect();
    format!("\n{title}\n{lines}")
}

fn defects(base: &Base) -> Vec<String> {
    let defects = base
        .inspection
        .iter()
        .flat_map(|inspection| &inspection.defects);
    let defects = defects.map(ToString::to_string);
    defects
        .chain(base.verify_error.iter().map(ToString::to_string))
        .collect()
}

/// Formats the section of the report that describes the corruption.
pub(crate) fn findings(evidence: &Evidence) -> String {
    section("Damage", &corruption_lines(evidence))
}

/// Lists the corruption in the member's files.
pub(crate) fn corruption_lines(evidence: &Evidence) -> Vec<String> {
    let file_findings = evidence.findings.iter().cloned();
    let wal_findings = evidence
        .log
        .defects
        .iter()
        .map(|(file, defect)| (file.clone(), defect.to_string()));
    let mut lines: Vec<String> = (file_findings.chain(wal_findings))
        .map(|(file, finding)| format!("{}: {finding}", file.display()))
        .collect();
    let mut previous_defects = Vec::new();
    for base in evidence
        .base_states
        .iter()
        .filter(|base| !base.is_superseded)
    {
        let name = &base.name;
        let defects = defects(base);
        // The states in one database file share most of their pages, so avoid listing the same defects twice.
        if defects != previous_defects {
            lines.extend(
                defects
                    .iter()
                    .take(MAX_DEFECTS)
                    .map(|defect| format!("{name}: {defect}")),
            );
            if defects.len() > MAX_DEFECTS {
                lines.push(format!("{name}: and {} more", defects.len() - MAX_DEFECTS));
            }
        }
        if let Some(reason) = base
            .detached_reason
            .as_ref()
            .filter(|_| base.may_have_keys())
        {
            lines.push(format!("{name}: cannot replay the WAL onto it: {reason}"));
        }
        previous_defects = defects;
    }
    let log = &evidence.log;
    let last = log
        .committed
        .keys()
        .last()
        .into_iter()
        .chain(log.uncommitted.back().map(|e| &e.index));
    let last = last
        .chain(log.snapshots.iter().map(|snapshot| &snapshot.index))
        .max();
    if let Some(last) = last.filter(|last| **last < evidence.commit_index()) {
        lines.push(format!(
            "the WAL ends at entry {last}, but entry {} was committed",
            evidence.commit_index()
        ));
    }
    let newest = evidence
        .base_states
        .iter()
        .map(|base| evidence.last_replayable_index(base))
        .max();
    if let Some(last_index) =
        newest.filter(|last_index| log.committed.keys().last() > Some(last_index))
    {
        lines.push(format!(
            "the WAL is missing entry {}, which the database must apply next",
            last_index + 1
        ));
    }
    lines
}

fn members_section(evidence: &Evidence, membership: &Membership) -> String {
    let owner = evidence.log.owner;
    let line = |member: &Member| {
        let is_local = owner.is_some_and(|owner| owner.node_id == member.id);
        format!(
            "{} {} at {}{}{}",
            member.id,
            quoted(&member.name),
            go_fmt::escaped(member.peer_urls.join(",")),
            if member.is_learner { ", a learner" } else { "" },
            if is_local { " (this member)" } else { "" }
        )
    };
    let mut lines: Vec<String> = membership.members().map(line).collect();
    if lines.is_empty() {
        lines.push("unknown: no readable file contains the member list".into());
    }
    let cluster = owner.map(|owner| format!(" of cluster {}", owner.cluster_id));
    section(&format!("Members{}", cluster.unwrap_or_default()), &lines)
}

/// Formats the member list for the case where no state could be built.
pub(crate) fn format_without_state(evidence: &Evidence) -> String {
    members_section(evidence, &evidence.membership())
}

/// Returns the most recent known membership.
pub(crate) fn membership(evidence: &Evidence, best: &Candidate<'_>) -> Membership {
    match best.store.reader().membership() {
        membership
            if membership.members().len() > 0
                && best.store.applied().0 >= evidence.commit_index() =>
        {
            (*membership).clone()
        }
        membership => Some(evidence.membership())
            .filter(|newest| newest.members().len() > 0)
            .unwrap_or_else(|| (*membership).clone()),
    }
}

/// Describes what is missing from the recovered state, how it was built, and the members.
pub(crate) fn format_state(evidence: &Evidence, best: &Candidate<'_>) -> String {
    section("What would be lost", &losses(evidence, best))
        + &tail_section(&best.tail)
        + &section("How the data was checked", &verification_lines(best))
        + &members_section(evidence, &membership(evidence, best))
}

/// Lists the applied entries that are not marked as committed.
pub(crate) fn tail_section(tail: &[Entry]) -> String {
    let mut lines = changes::list(tail);
    if !lines.is_empty() {
        let explanation =
            "These are not marked as committed, but clients may have seen them succeed:";
        lines.insert(0, explanation.into());
    }
    section("Changes kept from the end of the WAL", &lines)
}

fn verification_lines(best: &Candidate<'_>) -> Vec<String> {
    let reader = best.store.reader();
    let base = best.base;
    let mut lines = Vec::new();
    let applied = best.store.applied().0 - base.index();
    lines.push(format!(
        "Rebuilt from {} by replaying {applied} WAL entries.",
        base.name
    ));
    if let Some(first) = base.checked_from {
        let older = if first > 1 {
            " Older records could not be compared with the WAL."
        } else {
            ""
        };
        lines.push(format!(
            "Verified: the database matches WAL entries {first} to {}.{older}",
            base.index()
        ));
    }
    lines.push(match best.cross_check.map(|(other, comparison)| (&other.name, comparison)) {
        None => "Not cross-checked: the files offer no second way to rebuild this revision.".into(),
        Some((other, Comparison::Same)) => format!("Cross-checked: rebuilding from {other} gives the same keys, leases, users, roles and alarms."),
        Some((other, Comparison::SameKeysAt(revision))) => {
            format!("Partly cross-checked: rebuilding from {other} gives the same keys, but only reaches revision \
                {revision}.")
        }
        Some((other, Comparison::Differs(difference))) => format!("Cross-check failed: rebuilding from {other} gives a \
            result that differs in {difference}. One of the two sources is corrupt."),
    });
    if let Some((other, Comparison::Same | Comparison::SameKeysAt(_))) = best.cross_check
        && other.index() > 0
    {
        lines.push(format!(
            "The cross-check covers only changes after revision {}, because both sources may share older pages.",
            other.revision()
        ));
    }
    let unchecked_pages = base
        .inspection
        .as_ref()
        .map_or(0, |inspection| inspection.unchecked_pages());
    if unchecked_pages > 0 {
        lines.push(format!(
            "{unchecked_pages} page(s) have no checksum, which is normal for pages written by upstream etcd. A corrupt \
             value in them may go undetected."
        ));
    }
    lines.push("Not checked: a WAL does not record its length, so the loss of its last entries can go undetected.".into());
    for alarm in reader.alarms() {
        let name = alarm.alarm().as_str_name();
        lines.push(format!(
            "Member {:x} has an active {name} alarm, which will remain active after a restore.",
            alarm.member_id
        ));
    }
    lines
}

/// Lists what the recovered state is, or may be, missing.
pub(crate) fn losses(evidence: &Evidence, best: &Candidate<'_>) -> Vec<String> {
    let applied = best.store.applied().0;
    let commit = evidence.commit_index();
    let mut lines = defects(best.base);
    lines.extend(
        best.failures
            .iter()
            .map(|text| text.replace(char::is_control, " ")),
    );
    if let Some((_, Comparison::Differs(difference))) = best.cross_check {
        lines.push(format!(
            "The cross-check found a difference in {difference}, so the recovered data may be wrong."
        ));
    }
    let hides_entries =
        |(_, defect): &(_, Defect)| !matches!(defect, Defect::Hole(_) | Defect::Detached);
    if evidence.log.segments == 0
        || evidence.log.ends_with_gap
        || evidence.log.defects.iter().any(hides_entries)
    {
        lines.push("Any newer writes in the damaged or missing part of the WAL. Clients may have seen them succeed.".into());
    }
    let wal_entries = evidence
        .log
        .committed
        .values()
        .chain(&evidence.log.uncommitted);
    let end = wal_entries
        .map(|entry| entry.index)
        .chain(evidence.log.snapshots.iter().map(|snapshot| snapshot.index))
        .max();
    if let Some(end) = end.filter(|end| *end < best.base.index()) {
        lines.push(format!(
            "Newer entries may be missing: the WAL ends at entry {end}, before the database's applied index. Either \
             the WAL is truncated or that index is wrong."
        ));
    }
    if evidence.has_v2_keys() {
        lines.push("All v2 API keys, because a snapshot file cannot store them.".into());
    }
    if best.store.stray_rows > 0 {
        lines.push(format!(
            "{} record(s) were recovered from unreferenced pages, so less may be missing than is listed above.",
            best.store.stray_rows
        ));
    }
    if !best.base.is_intact() {
        lines.push("Keys may be missing or have old values, and deleted keys may reappear.".into());
        if applied > best.base.index() {
            lines.push("The WAL was replayed onto incomplete data, so transaction results and revisions may differ \
                from the original ones.".into());
        }
    }
    if commit > applied {
        lines.push(format!(
            "Committed Raft entries {} to {commit}.",
            applied + 1
        ));
    }
    let revision = best.store.reader().revision();
    let newest = evidence.base_states.iter().map(Base::revision).max();
    if let Some(newest) = newest.filter(|newest| *newest > revision) {
        lines.push(format!(
            "All revisions after {revision}; the damaged database had reached revision {newest}."
        ));
    }
    let is_newer = |base: &Base| {
        !base.has_intact_pages()
            && (evidence.last_replayable_index(base) > applied || base.revision() > revision)
    };
    if evidence.base_states.iter().any(is_newer) {
        lines.push("--salvage can recover newer data, but that data may be incomplete.".into());
    }
    let later_entries = evidence.log.uncommitted.iter();
    let later_entries: Vec<_> = later_entries
        .filter(|entry| entry.index > applied.max(commit))
        .collect();
    if !later_entries.is_empty() {
        let option = if commit <= applied {
            " Omit --uncommitted=false to include them."
        } else {
            ""
        };
        lines.push(format!(
            "The last {} WAL entries, which are not marked as committed. Clients may have seen them succeed.{option}",
            later_entries.len()
        ));
        lines.extend(changes::list(later_entries));
    }
    lines
}

/// Says what the snapshot file is for.
pub(crate) fn format_output(file: &Path, bytes: u64) -> String {
    let title = format!("Wrote {} ({}).", file.display(), output::bytes(bytes));
    let lines = [
        "Restore it on every member of a new cluster to make a clone (node-bin/docs/snapshots.md).",
        "To bring this member's own cluster back, run `etcdutl recover` instead.",
    ];
    section(&title, &lines.map(String::from))
}
