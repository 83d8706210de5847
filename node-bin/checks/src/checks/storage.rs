//! The database: its size, its history, and its alarms.

use std::collections::BTreeSet;

use super::chores::{frees_space, replace};
use crate::{
    cluster::{Cluster, Hash, Member},
    details::Context,
    finding::{
        Finding,
        Level::{self, Hint, Problem, Warning},
        Notes,
    },
    limits,
    reading::Kind,
    text::{list, percent, size, time},
};

const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
const DEFRAGMENT: &str = "Run `etcdctl defrag` for one member after the other, the leader last.";
const DISARM: &str = "End the alarm: `etcdctl alarm disarm`.";

/// Adds a finding for each alarm of a kind.
fn alarms(
    cluster: &Cluster,
    notes: &mut Notes,
    (kind, does): (&str, &str),
    explain: impl Fn(&mut Finding),
) {
    if cluster.members.iter().all(|member| member.now.is_none()) {
        notes.cannot("no member shows its alarms");
    }
    let all = cluster.alarms().filter(|alarm| alarm.kind == kind);
    for id in all.map(|alarm| &alarm.member).collect::<BTreeSet<_>>() {
        let member = cluster.members.iter().find(|member| member.id == *id);
        let finding = match member {
            Some(member) => notes.blame(Problem, member, does),
            None => notes.found(Problem, format!("a member with the id {id} {does}")),
        };
        explain(finding);
    }
}

/// Adds the steps that make a database smaller. Returns whether the members do the rest by themselves.
fn shrink(finding: &mut Finding, cluster: &Cluster, context: &Context) -> bool {
    finding.step(
        "Delete keys that nobody needs. Then drop the history, up to the revision in `etcdctl endpoint status -w json`: \
         `etcdctl compact --physical REVISION`.",
    );
    let by_hand = cluster
        .started()
        .filter(|member| !frees_space(context, member));
    let by_hand = list(by_hand.map(|member| &member.name));
    finding.step(match &*by_hand {
        "" => "The members then shrink their files by themselves, which can take 5 minutes. `etcdctl defrag` is faster.".into(),
        _ if cluster.started().all(|member| !frees_space(context, member)) => DEFRAGMENT.into(),
        _ => format!("{DEFRAGMENT} It is needed for {by_hand}; others would do it within minutes."),
    });
    by_hand.is_empty()
}

pub(super) fn space_alarm(cluster: &Cluster, notes: &mut Notes) {
    let context = notes.context;
    alarms(
        cluster,
        notes,
        ("NOSPACE", "has reached its quota"),
        |finding| {
            finding.because("The alarm NOSPACE is raised, so the cluster refuses puts.");
            match shrink(finding, cluster, context) {
            true => finding.step("They also end the alarm. If a person has raised it, it stays until `etcdctl alarm disarm`."),
            false => finding.step(DISARM),
        };
        },
    );
}

pub(super) fn corrupt(cluster: &Cluster, notes: &mut Notes) {
    let hashes = cluster
        .members
        .iter()
        .map(|member| member.hash.clone()?.ok());
    let hashes: Option<Vec<Hash>> = hashes.collect();
    let all_agree = hashes.is_some_and(|all| all.iter().all(|hash| *hash == all[0]));
    alarms(
        cluster,
        notes,
        ("CORRUPT", "has the alarm CORRUPT"),
        |finding| {
            finding.because("So the cluster refuses requests. The alarm can name the wrong member: Go's leader blames those that differ from it.");
            if !all_agree {
                finding.step("Replace only a member that `doctor --hash` names, and end the alarm after that.");
            }
            finding.step(DISARM);
        },
    );
    different_hashes(cluster, notes);
}

fn different_hashes(cluster: &Cluster, notes: &mut Notes) {
    let context = notes.context;
    let mut hashes: Vec<(&Member, Hash)> = Vec::new();
    for member in &cluster.members {
        match &member.hash {
            Some(Ok(hash)) => hashes.push((member, *hash)),
            Some(Err(why)) => notes.cannot(format!("{} has no hash: {why}", member.name)),
            None => {}
        }
    }
    let Some((_, first)) = hashes.first() else {
        return;
    };
    if hashes
        .iter()
        .any(|(_, hash)| hash.compact_revision != first.compact_revision)
    {
        return notes.cannot("the members have compacted at different revisions");
    }
    let agree = |hash: &Hash| hashes.iter().filter(|(_, other)| other == hash).count();
    let (right, wrong): (Vec<_>, Vec<_>) = hashes
        .iter()
        .partition(|(_, hash)| 2 * agree(hash) > cluster.members.len());
    if agree(first) == hashes.len() {
        return;
    }
    if right.is_empty() {
        notes
            .found(Problem, "the members have different data")
            .because("Their hashes of one revision differ, and no majority agrees.")
            .step(
                "Save a snapshot of each member. Restore the cluster from the one that you trust.",
            );
        return;
    }
    let right = list(right.iter().map(|(member, _)| &member.name));
    for (member, _) in wrong {
        let finding = notes
            .blame(Problem, member, "has other data than the rest")
            .because(format!(
                "Its hash of one revision differs from that of {right}."
            ));
        replace(finding, context, member);
    }
}

pub(super) fn quota(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let now = member.now.as_ref()?;
        let (used, quota) = (now.size?, now.quota?);
        let share = used / quota;
        if quota > 0.0 && share > limits::QUOTA {
            let context = notes.context;
            let finding = notes
                .blame(
                    Level::problem_if(share > limits::QUOTA_PROBLEM),
                    member,
                    "has a database that is nearly full",
                )
                .because(format!(
                    "It has {} of {}. At the quota, puts and new leases are refused.",
                    size(used),
                    size(quota)
                ))
                .measured(SIZE, used, quota * limits::QUOTA);
            shrink(finding, cluster, context);
            finding.step("If the data is needed, raise `--quota-backend-bytes`.");
        }
        Some(())
    });
}

pub(super) fn free(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let now = member.now.as_ref()?;
        let (whole, free) = (now.size?, now.size? - now.size_in_use?);
        if free > limits::FREE_BYTES && free / whole > limits::FREE_SHARE {
            let (level, step) = match now.kind {
                _ if frees_space(notes.context, member) => {
                    (Hint, "Nothing. It shrinks its file by itself if the space stays free for 40 minutes.".into())
                }
                Some(Kind::Ours) => (Warning, format!("{DEFRAGMENT} This member goes on serving meanwhile.")),
                _ => (Warning, format!("{DEFRAGMENT} A Go member answers nothing meanwhile.")),
            };
            notes
                .blame(
                    level,
                    member,
                    "has a database file that is mostly free space",
                )
                .because(format!(
                    "{} of its {} are free, and count for the quota.",
                    percent(free / whole),
                    size(whole)
                ))
                .measured(
                    "etcd_mvcc_db_total_size_in_use_in_bytes",
                    free / whole,
                    limits::FREE_SHARE,
                )
                .step(step);
        }
        Some(())
    });
}

pub(super) fn compact(cluster: &Cluster, notes: &mut Notes) {
    let histories = cluster.members.iter().filter_map(|member| {
        let now = member.now.as_ref()?;
        // A restart forgets the last compaction.
        let since = now.uptime()?.min(now.at - now.compacted.unwrap_or(0.0));
        Some((now.revision? - now.compact_revision?.max(0.0), since))
    });
    match histories.max_by(|a, b| a.1.total_cmp(&b.1)) {
        None => notes.cannot("no member shows its metrics"),
        Some((revisions, since))
            if revisions > limits::HISTORY_REVISIONS && since > limits::HISTORY_TIME =>
        {
            notes
                .found(Warning, "nobody compacts the history")
                .because(format!(
                    "It has {revisions} revisions, and there was no compaction for {}.",
                    time(since)
                ))
                .measured(
                    "etcd_debugging_mvcc_compact_revision",
                    revisions,
                    limits::HISTORY_REVISIONS,
                )
                .step("Start the members with `--auto-compaction-retention=1h`.");
        }
        Some(_) => {}
    }
}
