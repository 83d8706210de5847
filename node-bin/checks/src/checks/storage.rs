//! Checks of the database: size, fragmentation, compaction, consistency and alarms.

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
const DEFRAGMENT: &str = "Run `etcdctl defrag` on one member at a time, with the leader last.";
const DISARM: &str = "Clear the alarm: `etcdctl alarm disarm`.";

/// Adds a finding for each member that has an alarm of the given kind.
fn alarms(
    cluster: &Cluster,
    notes: &mut Notes,
    (kind, does): (&str, &str),
    explain: impl Fn(&mut Finding),
) {
    if cluster.members.iter().all(|member| member.now.is_none()) {
        notes.cannot("alarms could not be read from any member");
    }
    let all = cluster.alarms().filter(|alarm| alarm.kind == kind);
    for id in all.map(|alarm| &alarm.member).collect::<BTreeSet<_>>() {
        let member = cluster.members.iter().find(|member| member.id == *id);
        let finding = match member {
            Some(member) => notes.blame(Problem, member, does),
            None => notes.found(Problem, format!("the member with ID {id} {does}")),
        };
        explain(finding);
    }
}

/// Adds the steps for shrinking the database. Returns whether all members defragment automatically.
fn shrink(finding: &mut Finding, cluster: &Cluster, context: &Context) -> bool {
    finding.step(
        "Run `etcdctl du` to see what fills the database, and delete keys that are no longer needed. Then compact the \
         history up to the revision shown by `etcdctl endpoint status -w json`: `etcdctl compact --physical REVISION`.",
    );
    let by_hand = cluster
        .started()
        .filter(|member| !frees_space(context, member));
    let by_hand = list(by_hand.map(|member| &member.name));
    finding.step(match &*by_hand {
        "" => "The members then defragment automatically, which can take 5 minutes. Running `etcdctl defrag` is faster.".into(),
        _ if cluster.started().all(|member| !frees_space(context, member)) => DEFRAGMENT.into(),
        _ => format!("{DEFRAGMENT} This is needed for {by_hand}; the other members defragment automatically within minutes."),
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
            finding.because("The NOSPACE alarm is active, so the cluster rejects puts.");
            match shrink(finding, cluster, context) {
            true => finding.step("The members then clear the alarm automatically. An alarm that was raised manually \
                stays active until you run `etcdctl alarm disarm`."),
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
        ("CORRUPT", "has a CORRUPT alarm"),
        |finding| {
            finding.because("The cluster rejects requests while this alarm is active. The alarm may name the wrong \
             member, because an etcd leader blames the members that differ from itself.");
            if !all_agree {
                finding.step("Replace only a member that `doctor --hash` names, and clear the alarm afterwards.");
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
            Some(Err(why)) => notes.cannot(format!("{} returned no hash: {why}", member.name)),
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
            .found(Problem, "the members have inconsistent data")
            .because("Their hashes at the same revision differ, and no majority agrees on one.")
            .step(
                "Save a snapshot from each member, then restore the cluster from the one you trust.",
            );
        return;
    }
    let right = list(right.iter().map(|(member, _)| &member.name));
    for (member, _) in wrong {
        let finding = notes
            .blame(
                Problem,
                member,
                "has data that differs from the other members",
            )
            .because(format!(
                "Its hash differs from that of {right} at the same revision."
            ))
            .step("Save a snapshot from it first. If it was restored from a snapshot and the others were not, it has \
             the only copy of those keys: restore every member instead of taking the next steps.");
        replace(finding, context, member);
    }
}

pub(super) fn quota(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let now = member.now.as_ref()?;
        let used = now.size?;
        let quota = now.quota?;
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
                    "It uses {} of {}. Once the quota is reached, puts and lease grants are rejected.",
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
        let whole = now.size?;
        let free = now.size? - now.size_in_use?;
        if free > limits::FREE_BYTES && free / whole > limits::FREE_SHARE {
            let (level, step) = match now.kind {
                _ if frees_space(notes.context, member) => {
                    (Hint, "No action is needed. The member defragments automatically if the space stays free for 40 \
                     minutes.".into())
                }
                Some(Kind::Ours) => (Warning, format!("{DEFRAGMENT} This member keeps serving requests during \
                 defragmentation.")),
                _ => (Warning, format!("{DEFRAGMENT} An etcd member blocks all requests during defragmentation.")),
            };
            notes
                .blame(
                    level,
                    member,
                    "has a database file that is mostly free space",
                )
                .because(format!(
                    "{} of the {} file is free space, which still counts toward the quota.",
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
        // The time of the last compaction is lost on restart.
        let since = now.uptime()?.min(now.at - now.compacted.unwrap_or(0.0));
        Some((now.revision? - now.compact_revision?.max(0.0), since))
    });
    match histories.max_by(|a, b| a.1.total_cmp(&b.1)) {
        None => notes.cannot("no member's metrics are available"),
        Some((revisions, since))
            if revisions > limits::HISTORY_REVISIONS && since > limits::HISTORY_TIME =>
        {
            notes
                .found(Warning, "the history is not being compacted")
                .because(format!(
                    "It contains {revisions} revisions and has not been compacted for {}.",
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
