//! Checks of the database: size, fragmentation, compaction, consistency and alarms.

use std::collections::BTreeSet;

use super::features::{add_replacement_steps, frees_space_automatically};
use crate::{
    cluster::{Cluster, Hash, Member},
    finding::{
        Collector, Finding,
        Level::{self, Hint, Problem, Warning},
    },
    limits,
    reading::Kind,
    reading::Reading,
    text::{list, percent, size, time},
};

const DB_SIZE_METRIC: &str = "etcd_mvcc_db_total_size_in_bytes";
const DEFRAG_STEP: &str = "Run `etcdctl defrag` on one member at a time, with the leader last.";
const DISARM_STEP: &str = "Clear the alarm: `etcdctl alarm disarm`.";

/// Adds a finding for each member that has an alarm of the given kind.
fn report_alarms(
    cluster: &Cluster,
    collector: &mut Collector,
    kind: &str,
    summary: &str,
    explain: impl Fn(&mut Finding),
) {
    if cluster.members.iter().all(|member| member.now.is_none()) {
        collector.mark_incomplete("alarms could not be read from any member");
    }
    let matching = cluster.alarms().filter(|alarm| alarm.kind == kind);
    for id in matching.map(|alarm| &alarm.member).collect::<BTreeSet<_>>() {
        let member = cluster.members.iter().find(|member| member.id == *id);
        let finding = match member {
            Some(member) => collector.add_member_finding(Problem, member, summary),
            None => collector.add_finding(Problem, format!("the member with ID {id} {summary}")),
        };
        explain(finding);
    }
}

/// Adds the steps for shrinking the database. Returns whether all members defragment automatically.
fn add_shrink_steps(finding: &mut Finding, cluster: &Cluster) -> bool {
    finding.add_step(
        "Run `etcdctl du` to see what fills the database, and delete keys that are no longer needed. Then compact the \
         history up to the revision shown by `etcdctl endpoint status -w json`: `etcdctl compact --physical REVISION`.",
    );
    let needs_manual_defrag = cluster
        .started()
        .filter(|member| !frees_space_automatically(member));
    let needs_manual_defrag = list(needs_manual_defrag.map(|member| &member.name));
    finding.add_step(match &*needs_manual_defrag {
        "" => "The members then defragment automatically, which can take 5 minutes. Running `etcdctl defrag` is faster.".into(),
        _ if cluster.started().all(|member| !frees_space_automatically(member)) => DEFRAG_STEP.into(),
        _ => format!("{DEFRAG_STEP} This is needed for {needs_manual_defrag}; the other members defragment automatically within minutes."),
    });
    needs_manual_defrag.is_empty()
}

pub(super) fn space_alarm(cluster: &Cluster, collector: &mut Collector) {
    report_alarms(
        cluster,
        collector,
        "NOSPACE",
        "has reached its quota",
        |finding| {
            finding.explain("The NOSPACE alarm is active, so the cluster rejects puts.");
            if add_shrink_steps(finding, cluster) {
                finding.add_step("The members then clear the alarm automatically. An alarm that was raised manually \
                stays active until you run `etcdctl alarm disarm`.")
            } else {
                finding.add_step(DISARM_STEP)
            };
        },
    );
}

pub(super) fn corruption(cluster: &Cluster, collector: &mut Collector) {
    let hashes = cluster
        .members
        .iter()
        .map(|member| member.hash.clone()?.ok());
    let hashes: Option<Vec<Hash>> = hashes.collect();
    let all_agree = hashes.is_some_and(|hashes| hashes.iter().all(|hash| *hash == hashes[0]));
    report_alarms(
        cluster,
        collector,
        "CORRUPT",
        "has a CORRUPT alarm",
        |finding| {
            finding.explain("The cluster rejects requests while this alarm is active. The alarm may name the wrong \
             member, because an etcd leader blames the members that differ from itself.");
            if !all_agree {
                finding.add_step("Replace only a member that `etcdctl doctor --hash` names, and clear the alarm afterwards.");
            }
            finding.add_step(DISARM_STEP);
        },
    );
    compare_hashes(cluster, collector);
    compare_revisions(cluster, collector);
}

/// Members that have applied the same entries have the same revision. Hashes miss the difference if one member's data
/// is an older state of another's, as after a restore from different snapshots.
fn compare_revisions(cluster: &Cluster, collector: &mut Collector) {
    // A member does not report both values atomically, so they count only if neither has changed.
    let position = |reading: &Reading| Some((reading.applied?, reading.revision?));
    let idle: Vec<_> = (cluster.members.iter())
        .filter(|member| !member.lists_no_peers(cluster))
        .filter_map(|member| {
            let window = member.window()?;
            let now = position(window.now)?;
            (position(window.before)? == now).then_some((&member.name, now))
        })
        .collect();
    let is_disputed = |(_, (index, revision)): &&(_, (f64, f64))| {
        (idle.iter()).any(|(_, other)| other.0 == *index && other.1 != *revision)
    };
    let describe = |(name, (index, revision)): &(&String, (f64, f64))| {
        format!("{name} has revision {revision} at index {index}")
    };
    let disputed: Vec<_> = idle.iter().filter(is_disputed).map(describe).collect();
    if !disputed.is_empty() {
        collector
            .add_finding(Problem, "the members have different revisions at the same Raft index")
            .explain(format!("{}. They were probably restored from different snapshots.", list(disputed)))
            .add_step("Save a snapshot from each member, then restore all members from the one you trust.");
    }
}

fn compare_hashes(cluster: &Cluster, collector: &mut Collector) {
    let mut hashes: Vec<(&Member, Hash)> = Vec::new();
    for member in &cluster.members {
        match &member.hash {
            Some(Ok(hash)) => hashes.push((member, *hash)),
            Some(Err(reason)) => {
                collector.mark_incomplete(format!("{} returned no hash: {reason}", member.name))
            }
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
        // This also happens in an idle cluster that was compacted at its current revision. As in etcd, a member that
        // ran that compaction returns the hash that it computed then, while a member that joined later does not.
        return collector.mark_incomplete(
            "the members' hashes start at different compactions; write any key, and run `etcdctl doctor --hash` again",
        );
    }
    let count_matching = |hash: &Hash| hashes.iter().filter(|(_, other)| other == hash).count();
    // Learners return no hash.
    let voter_count = cluster
        .members
        .iter()
        .filter(|member| !member.is_learner)
        .count();
    let (majority, minority): (Vec<_>, Vec<_>) = hashes
        .iter()
        .partition(|(_, hash)| 2 * count_matching(hash) > voter_count);
    if count_matching(first) == hashes.len() {
        return;
    }
    if majority.is_empty() {
        collector
            .add_finding(Problem, "the members have inconsistent data")
            .explain("Their hashes at the same revision differ, and no majority agrees on one.")
            .add_step(
                "Save a snapshot from each member, then restore the cluster from the one you trust.",
            );
        return;
    }
    let majority = list(majority.iter().map(|(member, _)| &member.name));
    for (member, _) in minority {
        let finding = collector
            .add_member_finding(
                Problem,
                member,
                "has data that differs from the other members",
            )
            .explain(format!(
                "Its hash differs from that of {majority} at the same revision."
            ))
            .add_step("Save a snapshot from it first. If it was restored from a snapshot and the others were not, it has \
             the only copy of those keys: restore every member instead of taking the next steps.");
        add_replacement_steps(finding, member);
    }
}

pub(super) fn quota(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let reading = member.now.as_ref()?;
        let used = reading.size?;
        let quota = reading.quota?;
        let fraction = used / quota;
        if quota > 0.0 && fraction > limits::QUOTA {
            let finding = collector
                .add_member_finding(
                    Level::problem_if(fraction > limits::QUOTA_PROBLEM),
                    member,
                    "has a database that is nearly full",
                )
                .explain(format!(
                    "It uses {} of {}. Once the quota is reached, puts and lease grants are rejected.",
                    size(used),
                    size(quota)
                ))
                .add_evidence(DB_SIZE_METRIC, used, quota * limits::QUOTA);
            add_shrink_steps(finding, cluster);
            finding.add_step("If the data is needed, raise `--quota-backend-bytes`.");
        }
        Some(())
    });
}

pub(super) fn fragmentation(cluster: &Cluster, collector: &mut Collector) {
    collector.for_each_member(cluster, |collector, member| {
        let reading = member.now.as_ref()?;
        let total = reading.size?;
        let free = reading.size? - reading.size_in_use?;
        if free > limits::FREE_BYTES && free / total > limits::FREE_SHARE {
            let (level, step) = match reading.kind {
                _ if frees_space_automatically(member) => {
                    (Hint, "No action is needed. The member defragments automatically if the space stays free for 40 \
                     minutes.".into())
                }
                Some(Kind::NodeBin) => (Warning, format!("{DEFRAG_STEP} This member keeps serving requests during \
                 defragmentation.")),
                _ => (Warning, format!("{DEFRAG_STEP} An etcd member blocks all requests during defragmentation.")),
            };
            collector
                .add_member_finding(
                    level,
                    member,
                    "has a database file that is mostly free space",
                )
                .explain(format!(
                    "{} of the {} file is free space, which still counts toward the quota.",
                    percent(free / total),
                    size(total)
                ))
                .add_evidence(
                    "etcd_mvcc_db_total_size_in_use_in_bytes",
                    free / total,
                    limits::FREE_SHARE,
                )
                .add_step(step);
        }
        Some(())
    });
}

pub(super) fn compaction(cluster: &Cluster, collector: &mut Collector) {
    let histories = cluster.members.iter().filter_map(|member| {
        let reading = member.now.as_ref()?;
        // The time of the last compaction is lost on restart.
        let since_compaction = reading
            .uptime()?
            .min(reading.at - reading.compacted.unwrap_or(0.0));
        Some((
            reading.revision? - reading.compact_revision?.max(0.0),
            since_compaction,
        ))
    });
    match histories.max_by(|a, b| a.1.total_cmp(&b.1)) {
        None => collector.mark_incomplete("no member's metrics are available"),
        Some((revisions, since_compaction))
            if revisions > limits::HISTORY_REVISIONS && since_compaction > limits::HISTORY_TIME =>
        {
            collector
                .add_finding(Warning, "the history is not being compacted")
                .explain(format!(
                    "It contains {revisions} revisions and has not been compacted for {}.",
                    time(since_compaction)
                ))
                .add_evidence(
                    "etcd_debugging_mvcc_compact_revision",
                    revisions,
                    limits::HISTORY_REVISIONS,
                )
                .add_step("Start the members with `--auto-compaction-retention=1h`.");
        }
        Some(_) => {}
    }
}
