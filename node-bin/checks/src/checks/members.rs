//! Checks of cluster membership and of each member's reachability and health.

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

/// Whether any member is known to run with `--self-heal`. If so, a member that is down probably has the flag too.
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
                    .blame(Warning, member, "cannot be reached from here")
                    .because(format!("The request failed: {why}. The other members' metrics are needed to tell \
                     whether it is running."))
                    .step("Pass their metrics URLs with `doctor --metrics-urls`, or check the process on the member's \
                     machine.");
            }
        }
        if let Some(why) = &member.no_status {
            notes.cannot(format!(
                "only the metrics of {} are available: {why}",
                member.name
            ));
        }
        let Some(why) = &member.silent else { continue };
        if let Some(left) = cluster.snapshot_left(member) {
            notes
                .blame(Problem, member, "does not respond and is receiving a snapshot")
                .because(format!(
                    "After starting, a member serves clients only once it has caught up. The leader has {} left to send.",
                    size(left)
                ))
                .step("Wait for the snapshot to finish, and do not restart any member in the meantime.")
                .step("If the transfer restarts or stalls, check the member's log: it may be out of disk space.");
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
            "" => "No other member reports it as unreachable.".into(),
            _ => format!("{others} cannot reach it either."),
        };
        let finding = notes
            .blame(Problem, member, "does not respond")
            .because(format!("The request failed: {why}. {witnesses}"))
            .step("Check that its process is running and is not paused, and that the network can reach its ports.")
            .step("If it is running, look for disk errors (`dmesg`): an etcd member with a hung disk stops responding \
             entirely.")
            .step("If it exits on every start, read the last line of its log: its disk may be full, or its data lost.");
        if any_heals {
            finding.step("With `--self-heal`, it may be replacing itself. In that case, leave it alone; its log says \
             what it is waiting for.");
        }
    }
}

pub(super) fn split(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        member.listed.as_ref()?;
        if member.is_alone(cluster) {
            let context = notes.context;
            let finding = notes
                .blame(Problem, member, "has bootstrapped a separate cluster")
                .because("Its member list contains none of the other members. This happens when a member starts with \
                 an empty data directory.")
                .step("Stop it immediately: writes sent to it do not reach the real cluster.");
            replace(finding, context, member);
            finding.step("Keep the old data directory: it holds the only copy of those writes.");
        }
        Some(())
    });
    for endpoint in &cluster.strangers {
        notes
            .found(
                Problem,
                format!("{endpoint} is not a member of this cluster"),
            )
            .because("The server at this endpoint is not in the cluster's member list.")
            .step("Correct the clients' endpoints, or stop that server.");
    }
}

pub(super) fn unwell(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        let now = member.now.as_ref()?;
        if now.kind? == Kind::Go {
            notes.cannot(format!("{} runs upstream etcd", member.name));
        }
        let (does, step) = match now.trouble.as_deref() {
            None => return Some(()),
            Some("disk_full") => (
                "has a full disk",
                "Free space on its disk. If the database takes up the space, run `etcdctl compact --physical \
                 REVISION`, then `etcdctl defrag`.",
            ),
            Some("disk_stalled") => (
                "has a hung disk",
                "Look for disk errors (`dmesg`). Repair the disk or replace the member.",
            ),
            // The `behind` check reports this case, but only for a voter with two readings.
            Some("stuck")
                if cluster.snapshot_left(member).is_some()
                    && !member.is_learner
                    && member.window().is_some() =>
            {
                return Some(());
            }
            Some("damaged") => (
                "has a corrupt database",
                "Do not restart it, because it still votes. Replace it once the other members form a quorum without \
                 it; `--self-heal` does this automatically.",
            ),
            Some("no_commits") => (
                "has a leader that cannot commit entries",
                "Entries are not being persisted by a quorum. Start any members that are down, and look for a hung or \
                 full disk.",
            ),
            Some("stuck") => (
                "is not applying committed entries",
                "Check its log. There may not be enough disk space for a snapshot it has received.",
            ),
            Some("ended") => ("has stopped participating in Raft", "Read the last lines of its log for the reason."),
            Some("diverged") => ("has data that differs from the other members", "Compare the members' data with `doctor --hash`."),
            // A newer release may report faults that this one does not know.
            Some(unknown) => {
                notes
                    .blame(Problem, member, &format!("reports the fault `{unknown}`"))
                    .because("This version of `doctor` does not recognize that fault.")
                    .measured("raft_node_trouble", 1.0, 0.0)
                    .step("Check the member's `/readyz` endpoint and its log for the reason.");
                return Some(());
            }
        };
        let effect = match now.is_behind {
            true => "It has fallen behind the other members, so client requests are delayed or rejected.",
            false if now.trouble.as_deref() == Some("damaged") => "Reads and snapshots that touch the corrupt data fail.",
            false if now.trouble.as_deref() == Some("diverged") => "Reads from it may return wrong data.",
            false => "It still has all data and serves reads.",
        };
        notes
            .blame(Problem, member, does)
            .because(format!("The member reports this itself. {effect}"))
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
            true => "It counts toward the learner limit.",
            false => "It counts toward the quorum size.",
        };
        let finding = notes
            .blame(Warning, member, "was added but has never started")
            .because(format!("It has no name in the member list. {effect}"));
        if any_heals && member.is_learner {
            finding.step("A self-healing member looks like this until it has received the data. First check the log \
             of the member at that peer URL.");
        }
        finding.step(match has_leader {
            true => format!(
                "Start it, or remove it: `etcdctl member remove {}`.",
                member.id
            ),
            false => "Start it. It cannot be removed while the cluster has no quorum.".into(),
        });
    }
}

pub(super) fn learner(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        // A self-healing learner verifies its data first and then promotes itself.
        if !member.is_learner || notes.context.of(member).now.heal_step.is_some() {
            return Some(());
        }
        // Without the learner's metrics, we cannot rule out that it is self-healing.
        member.value(|now| now.kind)?;
        let share =
            member.value(|now| now.applied)? / cluster.highest(|any| any.now.as_ref())?.max(1.0);
        let has = format!("It has applied {} of the Raft log.", percent(share));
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
                // Do not recommend promotion while the cluster is degraded. Promotion can increase the quorum size,
                // which could stop all writes. Other checks report the underlying problem.
                return Some(());
            }
            notes
                .blame(Hint, member, "is a learner that is ready for promotion")
                .because(has)
                .step(format!("`etcdctl member promote {}`", member.id));
        } else if member.window()?.growth(|at| at.applied)? == 0.0 {
            notes
                .blame(Warning, member, "is a learner that is not catching up")
                .because(has)
                .measured(
                    "etcd_server_proposals_applied_total",
                    share,
                    limits::LEARNER_READY,
                )
                .step("Unless it is receiving a snapshot, check its log and the leader's log.");
        }
        Some(())
    });
}

pub(super) fn even(cluster: &Cluster, notes: &mut Notes) {
    let voters = cluster.voters().count();
    // Do not report an even number of voters while there is a learner, because promoting it will change the number.
    if voters > 0 && voters.is_multiple_of(2) && voters == cluster.members.len() {
        notes
            .found(
                Hint,
                format!(
                    "{voters} voting members tolerate no more failures than {}",
                    voters - 1
                ),
            )
            .because(format!("The quorum size is {}.", cluster.majority()))
            .step("Add or remove a member.");
    }
}
