//! Checks and advice that depend on node-bin's own features: self-healing, automatic defragmentation and prefix quotas.

use crate::{
    cluster::{Cluster, Member},
    finding::{
        Collector, Finding,
        Level::{Hint, Problem, Warning},
    },
    limits,
    text::{size, time},
};

/// Whether the member defragments its database and clears its NOSPACE alarm automatically.
pub(super) fn frees_space_automatically(member: &Member) -> bool {
    member.value(|now| now.auto_defrag) == Some(true)
}

/// Adds the steps for replacing a member's data with a copy from the cluster. The old data is kept, because it may
/// contain writes that exist nowhere else.
pub(super) fn add_replacement_steps(finding: &mut Finding, member: &Member) {
    if member.can_heal() {
        finding.add_step("Stop the member, move its data directory and `--wal-dir` aside, and start it again. It then \
         replaces itself automatically.");
        return;
    }
    finding
        .add_step(format!("Remove it from the cluster by running this against another member: `etcdctl member remove {}`.", member.id))
        .add_step("Stop the member, and move its data directory and `--wal-dir` aside.")
        .add_step("Add it back with `etcdctl member add`, and start it with the environment variables that the command prints.");
}

pub(super) fn self_healing(cluster: &Cluster, collector: &mut Collector) {
    for member in cluster.started() {
        let Some(now) = &member.now else { continue };
        let uptime = member.value(|now| now.uptime());
        // With a members file, every new member is a learner first, which the `members-file` check reports.
        if let Some(step) = now
            .heal_step
            .as_ref()
            .filter(|_| now.list_differs.is_none())
        {
            collector
                .add_member_finding(Warning, member, "is self-healing")
                .explain(format!("Its data was lost or corrupted. It is at step `{step}` and will become a voting \
                 member again automatically."))
                .add_step("Wait, and do not restart any member in the meantime. If this takes several minutes, check its \
                 `/readyz` endpoint and its log for the reason.");
        } else if now.is_heal_denied {
            collector
                .add_member_finding(Warning, member, "could not heal itself")
                .explain("It has tried its self-healing settings, and cannot act as root on the other members' client ports.")
                .add_step("Read the reason in its log. Usually, `--self-heal-user-file` or `--self-heal-cert` must name a \
                 user with the root role.");
        } else if let Some(uptime) = uptime.filter(|_| now.heals > 0.0) {
            collector
                .add_member_finding(Hint, member, "has healed itself")
                .explain(format!("Its data was lost or corrupted within the last {}, and has been replaced with a \
                 copy from the other members.", time(uptime)))
                .add_step("Check its disk. The cause is recorded in its log.");
        }
    }
}

pub(super) fn prefix_quota(cluster: &Cluster, collector: &mut Collector) {
    let mut reported = Vec::new();
    collector.for_each_member(cluster, |collector, member| {
        let now = member.now.as_ref().filter(|now| now.kind.is_some())?;
        for (name, prefix) in &now.prefixes {
            let before = member.before.as_ref().and_then(|before| before.prefixes.get(name));
            let has_rejected = before.is_some_and(|before| prefix.refusals > before.refusals);
            let limit = prefix.limit.unwrap_or(f64::INFINITY);
            let (level, state) = match prefix.bytes / limit {
                fraction if fraction >= 1.0 || has_rejected => (Problem, "is full"),
                fraction if fraction > limits::QUOTA => (Warning, "is nearly full"),
                _ => continue,
            };
            // Members usually have the same flags, so report each prefix only once.
            if reported.contains(&(name.clone(), level)) {
                continue;
            }
            reported.push((name.clone(), level));
            let limit_text = prefix.limit.map(|limit| format!(" of {}", size(limit)));
            collector
                .add_finding(level, format!("the prefix {name} {state}"))
                .explain(format!(
                    "It uses {}{}. At the limit, {} rejects new keys under this prefix with `database space exceeded`.",
                    size(prefix.bytes),
                    limit_text.unwrap_or_default(),
                    member.name
                ))
                .add_evidence("node_bin_prefix_bytes", prefix.bytes, limit.min(prefix.bytes / limits::QUOTA) * limits::QUOTA)
                .add_step("Find the writer with `etcdctl top` and the largest keys with `etcdctl du PREFIX`, and delete \
                 the keys that are no longer needed. Compaction does not help.")
                .add_step("If the data is needed, raise `--quota-prefix` on all members.");
        }
        Some(())
    });
}
