//! Who is there.

use super::chores::replace;
use crate::{
    cluster::{Cluster, Member},
    finding::{
        Level::{Hint, Problem, Warning},
        Notes,
    },
    limits,
    reading::{Kind, Reading},
    text::{list, percent, size},
};

/// Whether a member is known to have `--self-heal`. One that is down has probably the same flags.
fn any_heals(cluster: &Cluster, notes: &Notes) -> bool {
    let mut members = cluster.members.iter();
    members.any(|member| notes.context.of(member).now.can_heal)
}

pub(super) fn reach(cluster: &Cluster, notes: &mut Notes) {
    let mut members = cluster.members.iter();
    let has_witness = members.any(|member| member.value(|now| now.kind).is_some());
    let any_heals = any_heals(cluster, notes);
    for member in cluster.started() {
        if let Some(why) = member
            .unread
            .as_ref()
            .filter(|_| member.now.is_none() && member.answers())
        {
            notes.lacks(member);
            if !has_witness {
                notes
                    .blame(Warning, member, "cannot be asked from here")
                    .because(format!("The request failed: {why}. Only the metrics of the others could tell whether it runs."))
                    .step("Name their metrics with `doctor --metrics-urls`, or check its process on its machine.");
            }
        }
        if let Some(why) = &member.no_status {
            notes.cannot(format!("{} shows only its metrics: {why}", member.name));
        }
        let Some(why) = &member.silent else { continue };
        if let Some(left) = cluster.snapshot_left(member) {
            notes
                .blame(Problem, member, "does not answer, and is getting a snapshot")
                .because(format!(
                    "After a start, it serves clients only when it has caught up. The leader has {} left to send.",
                    size(left)
                ))
                .step("Wait for the snapshot, and restart no member meanwhile.")
                .step("If it begins again or stands still, read the member's log: its disk may lack space.");
            continue;
        }
        let has_lost = |other: &&Member| {
            let is_active =
                |now: &Reading| now.links.get(&member.id).is_some_and(|link| link.is_active);
            other.value(|now| now.kind.map(|_| is_active(now))) == Some(false)
        };
        let others = list(
            cluster
                .others(member)
                .filter(has_lost)
                .map(|other| &other.name),
        );
        let witnesses = match &*others {
            "" => "No other member reports it as lost.".into(),
            _ => format!("{others} cannot reach it either."),
        };
        let finding = notes
            .blame(Problem, member, "does not answer")
            .because(format!("The request failed: {why}. {witnesses}"))
            .step("Check that its process runs and is not paused, and that the network reaches its ports.")
            .step("If it runs, look for errors of the disk (`dmesg`): a Go member whose disk hangs answers nothing.")
            .step("If it ends at each start, read the last line of its log: its disk may be full, or its data lost.");
        if any_heals {
            finding.step("With `--self-heal` it may be replacing itself. Then leave it alone: its log says what it waits for.");
        }
    }
}

pub(super) fn split(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        member.listed.as_ref()?;
        if member.is_alone(cluster) {
            let context = notes.context;
            let finding = notes
                .blame(Problem, member, "has founded a cluster of its own")
                .because("Its list of members has none of the others. That happens after a start with an empty data directory.")
                .step("Stop it at once: what clients write there is not in the cluster.");
            replace(finding, context, member);
            finding.step("Keep the moved data: it has the only copy of those writes.");
        }
        Some(())
    });
    for endpoint in &cluster.strangers {
        notes
            .found(Problem, format!("{endpoint} is no member of this cluster"))
            .because("The member that answers there is not in the list of the others.")
            .step("Correct the endpoints of the clients, or stop that member.");
    }
}

pub(super) fn unwell(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let now = member.now.as_ref()?;
        if now.kind? == Kind::Go {
            notes.cannot(format!("{} is a Go member", member.name));
        }
        let (does, step) = match now.trouble.as_deref() {
            None => return Some(()),
            Some("disk_full") => (
                "has a full disk",
                "Free space on its disk. If the database has it: `etcdctl compact --physical REVISION`, then `etcdctl defrag`.",
            ),
            Some("disk_stalled") => (
                "has a disk that hangs",
                "Look for errors of the disk (`dmesg`). Repair it, or replace the member.",
            ),
            // The check `behind` tells of it, but only for a voter that was read twice.
            Some("stuck")
                if cluster.snapshot_left(member).is_some()
                    && !member.is_learner
                    && member.window().is_some() =>
            {
                return Some(());
            }
            Some("damaged") => (
                "has a damaged database",
                "Do not restart it: it still votes. Replace it once the others are a majority; `--self-heal` does that by itself.",
            ),
            Some("no_commits") => (
                "has a leader that commits nothing",
                "No majority stores entries. Start the members that are down, and look for a disk that hangs or is full.",
            ),
            Some(_) => (
                "does not apply committed entries",
                "Read its log. A received snapshot may lack space on the disk.",
            ),
        };
        let effect = match now.is_behind {
            true => "It is behind the others, so its clients wait or are sent away.",
            false if now.trouble.as_deref() == Some("damaged") => "Reads and copies that meet the damage fail.",
            false => "It still has all data, and answers reads.",
        };
        notes
            .blame(Problem, member, does)
            .because(format!("It reports that itself. {effect}"))
            .measured("raft_node_trouble", 1.0, 0.0)
            .step(step);
        Some(())
    });
}

pub(super) fn unstarted(cluster: &Cluster, notes: &mut Notes) {
    let any_heals = any_heals(cluster, notes);
    let has_leader = cluster.has_leader();
    for member in cluster.members.iter().filter(|member| member.is_unstarted) {
        let effect = match member.is_learner {
            true => "It takes the place of a learner.",
            false => "It counts for the majority.",
        };
        let finding = notes
            .blame(Warning, member, "was added, but has never started")
            .because(format!("It has no name in the list of members. {effect}"));
        if any_heals && member.is_learner {
            finding.step("A member that heals itself looks like this until it has the data. Read the log at its peer URL first.");
        }
        finding.step(match has_leader {
            true => format!(
                "Start it, or remove it: `etcdctl member remove {}`.",
                member.id
            ),
            false => "Start it. Without a majority it cannot be removed.".into(),
        });
    }
}

pub(super) fn learner(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        // One that heals itself also compares its data first, and then takes its vote.
        if !member.is_learner || notes.context.of(member).now.heal_step.is_some() {
            return Some(());
        }
        // Only its metrics tell that it does not.
        member.value(|now| now.kind)?;
        let share =
            member.value(|now| now.applied)? / cluster.highest(|any| any.now.as_ref())?.max(1.0);
        let has = format!("It has {} of the log.", percent(share));
        if share >= limits::LEARNER_READY {
            let all_work = cluster
                .members
                .iter()
                .all(|any| notes.context.works(cluster, any));
            let is_late =
                cluster.highest(|any| any.before.as_ref()) > member.value(|now| now.applied);
            if !all_work
                || is_late
                || !cluster.has_leader()
                || member.now.as_ref()?.trouble.is_some()
            {
                // A vote raises the majority, which could stop all writes now. Other checks tell why.
                return Some(());
            }
            notes
                .blame(Hint, member, "is a learner that is ready for its vote")
                .because(has)
                .step(format!("`etcdctl member promote {}`", member.id));
        } else if member.window()?.growth(|at| at.applied)? == 0.0 {
            notes
                .blame(Warning, member, "is a learner that does not catch up")
                .because(has)
                .measured(
                    "etcd_server_proposals_applied_total",
                    share,
                    limits::LEARNER_READY,
                )
                .step("If it is not receiving a snapshot, read its log and that of the leader.");
        }
        Some(())
    });
}

pub(super) fn even(cluster: &Cluster, notes: &mut Notes) {
    let voters = cluster.voters().count();
    // A learner is about to change the number.
    if voters > 0 && voters.is_multiple_of(2) && voters == cluster.members.len() {
        notes
            .found(
                Hint,
                format!("{voters} voters stand no more failures than {}", voters - 1),
            )
            .because(format!("A write needs {} of them.", cluster.majority()))
            .step("Add or remove a member.");
    }
}
