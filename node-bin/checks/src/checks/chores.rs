//! What our members do by themselves, and the advice that depends on it.

use crate::{
    cluster::{Cluster, Member},
    details::Context,
    finding::{
        Finding,
        Level::{Hint, Problem, Warning},
        Notes,
    },
    limits,
    text::{size, time},
};

/// Whether a member shrinks its file and clears its space alarm by itself.
pub(super) fn frees_space(context: &Context, member: &Member) -> bool {
    context.of(member).now.auto_defrag == Some(true)
}

/// Adds the steps that give a member the data of the others. Its own are kept, because they may be the only copy of
/// something.
pub(super) fn replace(finding: &mut Finding, context: &Context, member: &Member) {
    if context.of(member).now.can_heal {
        finding.step("Stop it, move its data directory and its `--wal-dir` away, and start it. It then replaces itself.");
        return;
    }
    finding
        .step(format!("Take it out of the cluster, at another member: `etcdctl member remove {}`.", member.id))
        .step("Stop it, and move its data directory and its `--wal-dir` away.")
        .step("Add it again with `etcdctl member add`, and start it with the variables that this prints.");
}

pub(super) fn healing(cluster: &Cluster, notes: &mut Notes) {
    for member in cluster.started() {
        let now = &notes.context.of(member).now;
        let uptime = member.value(|now| now.uptime());
        if let Some(step) = &now.heal_step {
            notes
                .blame(Warning, member, "heals itself")
                .because(format!("Its data was lost or damaged. It is at the step `{step}`, and takes its vote back by itself."))
                .step("Wait, and restart no member meanwhile. If it takes minutes, its `/readyz` and its log say why.");
        } else if let Some(uptime) = uptime.filter(|_| now.heals > 0.0) {
            notes
                .blame(Hint, member, "has healed itself")
                .because(format!("Its data was lost or damaged in the last {}, and it has that of the others now.", time(uptime)))
                .step("Check its disk. Its log has the cause.");
        }
    }
}

pub(super) fn prefix(cluster: &Cluster, notes: &mut Notes) {
    let mut told = Vec::new();
    notes.each(cluster, |notes, member| {
        member.value(|now| now.kind)?;
        let details = notes.context.of(member);
        for (name, prefix) in &details.now.prefixes {
            let before = details.before.prefixes.get(name);
            let has_refused = before.is_some_and(|before| prefix.refusals > before.refusals);
            let limit = prefix.limit.unwrap_or(f64::INFINITY);
            let (level, state) = match prefix.bytes / limit {
                share if share >= 1.0 || has_refused => (Problem, "is full"),
                share if share > limits::QUOTA => (Warning, "is nearly full"),
                _ => continue,
            };
            // Members usually have the same flags.
            if told.contains(&(name, level)) {
                continue;
            }
            told.push((name, level));
            let of = prefix.limit.map(|limit| format!(" of {}", size(limit)));
            notes
                .found(level, format!("the prefix {name} {state}"))
                .because(format!(
                    "It has {}{}. At that limit {} refuses new keys below it with `database space exceeded`.",
                    size(prefix.bytes),
                    of.unwrap_or_default(),
                    member.name
                ))
                .measured("node_bin_prefix_bytes", prefix.bytes, limit.min(prefix.bytes / limits::QUOTA) * limits::QUOTA)
                .step("Find the writer with `doctor --writers`, and delete its keys that nobody needs. Compaction does not help.")
                .step("If the data is needed, raise `--quota-prefix` on all members.");
        }
        Some(())
    });
}
