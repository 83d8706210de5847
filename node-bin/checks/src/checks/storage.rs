//! The database: its size, its history, and its alarms.

use std::collections::BTreeSet;

use crate::{
    cluster::{Cluster, Hash, Member},
    finding::{
        Finding,
        Level::{self, Problem, Warning},
        Notes,
    },
    limits,
    reading::Kind,
    text::{list, percent, size, time},
};

const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
const COMPACT: &str =
    "Delete keys that nobody needs, and drop the history: `etcdctl compact REVISION`.";
const DEFRAGMENT: &str = "Run `etcdctl defrag` for one member after the other, the leader last.";
const REPLACE: &str = "Stop it, remove it with `etcdctl member remove`, delete its data, and add it again. With --self-heal, our member \
     needs only its data moved away.";
const BY_ITSELF: &str = "Our members shrink their files and end their alarms by themselves, unless they have \
    --auto-defrag=false. Only others need the next steps.";

/// Adds a finding for each alarm of a kind.
fn alarms(
    cluster: &Cluster,
    notes: &mut Notes,
    (kind, does): (&str, &str),
    explain: fn(&mut Finding),
) {
    let readings: Vec<_> = cluster
        .members
        .iter()
        .filter_map(|member| member.now.as_ref())
        .collect();
    if readings.is_empty() {
        notes.cannot("no member shows its alarms");
    }
    let all = readings.iter().flat_map(|now| &now.alarms);
    let ids: BTreeSet<&String> = all
        .filter(|alarm| alarm.kind == kind)
        .map(|alarm| &alarm.member)
        .collect();
    for id in ids {
        explain(
            match cluster.members.iter().find(|member| member.id == *id) {
                Some(member) => notes.blame(Problem, member, does),
                None => notes.found(Problem, format!("a member with the id {id} {does}")),
            },
        );
    }
}

pub(super) fn space_alarm(cluster: &Cluster, notes: &mut Notes) {
    alarms(
        cluster,
        notes,
        ("NOSPACE", "has reached its quota"),
        |finding| {
            finding
                .because("The alarm NOSPACE is raised, so the cluster refuses puts.")
                .step("Find the revision: `etcdctl endpoint status -w json`.")
                .step(COMPACT)
                .step(BY_ITSELF)
                .step(DEFRAGMENT)
                .step("End the alarm: `etcdctl alarm disarm`.");
        },
    );
}

pub(super) fn corrupt(cluster: &Cluster, notes: &mut Notes) {
    alarms(
        cluster,
        notes,
        ("CORRUPT", "has other data than the rest"),
        |finding| {
            finding
                .because("The alarm CORRUPT is raised, so the cluster refuses requests.")
                .step(REPLACE)
                .step("End the alarm: `etcdctl alarm disarm`.");
        },
    );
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
        notes
            .blame(Problem, member, "has other data than the rest")
            .because(format!(
                "Its hash of one revision differs from that of {right}."
            ))
            .step(REPLACE);
    }
}

pub(super) fn quota(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let now = member.now.as_ref()?;
        let (used, quota) = (now.size?, now.quota?);
        let share = used / quota;
        if quota > 0.0 && share > limits::QUOTA {
            notes
                .blame(
                    Level::problem_if(share > limits::QUOTA_PROBLEM),
                    member,
                    "has a database that is nearly full",
                )
                .because(format!(
                    "It has {} of {}. At the quota all writes stop.",
                    size(used),
                    size(quota)
                ))
                .measured(SIZE, used, quota * limits::QUOTA)
                .step(COMPACT)
                .step(format!("{DEFRAGMENT} Our members do that by themselves."))
                .step("If the data is needed, raise `--quota-backend-bytes`.");
        }
        Some(())
    });
}

pub(super) fn free(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let now = member.now.as_ref()?;
        let (whole, free) = (now.size?, now.size? - now.size_in_use?);
        if free > limits::FREE_BYTES && free / whole > limits::FREE_SHARE {
            let meanwhile = match now.kind {
                Some(Kind::Ours) => "This member goes on serving meanwhile. It does that by itself if the space stays free for 40 minutes.",
                _ => "A Go member answers nothing meanwhile.",
            };
            notes
                .blame(
                    Warning,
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
                .step(format!("{DEFRAGMENT} {meanwhile}"));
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
