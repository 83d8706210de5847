//! Who is there, and who leads.

use crate::{
    cluster::{Cluster, Member},
    finding::{
        Level::{self, Hint, Problem, Warning},
        Notes,
    },
    limits,
    reading::{Kind, Reading},
    text::{list, percent, size, time},
};

pub(super) fn reach(cluster: &Cluster, notes: &mut Notes) {
    for member in cluster.started() {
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
        notes
            .blame(Problem, member, "does not answer")
            .because(format!("The request failed: {why}. {witnesses}"))
            .step("Check that its process runs and is not paused, and that its port is open.")
            .step("If it ends at each start, read the last line of its log: its disk may be full, or its data lost.");
    }
}

pub(super) fn split(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        member.listed.as_ref()?;
        if member.is_alone(cluster) {
            notes
                .blame(Problem, member, "has founded a cluster of its own")
                .because("Its list of members has none of the others. That happens after a start with an empty data directory.")
                .step("Stop it at once: what clients write there is not in the cluster.")
                .step("Remove it with `etcdctl member remove`, delete its data, and add it again. With --self-heal, our member needs only its data moved away.");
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
            true => "It is behind the others, and sends clients away.",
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

pub(super) fn quorum(cluster: &Cluster, notes: &mut Notes) {
    let (voters, majority) = (cluster.voters().count(), cluster.majority());
    let working = cluster.voters().filter(|voter| {
        cluster.is_connected(voter) && voter.value(|now| Some(now.is_behind)) != Some(true)
    });
    let working = working.count();
    let counts = format!("{working} of {voters} voters work, and a write needs {majority}.");
    let has_leader = |member: &Member| {
        cluster.is_connected(member) && member.value(|now| now.has_leader) == Some(true)
    };
    if working < majority && cluster.members.iter().any(has_leader) {
        // A leader steps down without a majority, so the observer's own way to the others may be closed.
        notes.cannot("too few members answer, but there is a leader");
    } else if working < majority {
        notes
            .found(Problem, "the cluster has no majority, and takes no writes")
            .because(counts)
            .step("Start the missing members. If they are lost for good, restore a backup.");
    } else if working == majority && working < voters {
        notes
            .found(Warning, "one more failure stops all writes")
            .because(counts)
            .step("Bring the missing member back before you restart another one.");
    }
}

pub(super) fn leader(cluster: &Cluster, notes: &mut Notes) {
    // An election takes 1 to 2 s, so only a state that both readings show counts.
    let always = |member: &Member, state: fn(&Reading) -> Option<bool>, wanted: bool| {
        let window = member.window()?;
        Some(state(window.before)? == wanted && state(window.now)? == wanted)
    };
    let leader = cluster.leader();
    let mut leaderless = Vec::new();
    notes.each(cluster, |notes, member| {
        let has_none = always(member, |at| at.has_leader, false)?;
        let claims = always(member, |at| at.is_leader, true)?;
        match leader.filter(|leader| leader.id != member.id) {
            Some(leader) if has_none || claims => {
                let does = if claims {
                    "takes itself for the leader"
                } else {
                    "has no leader"
                };
                notes
                    .blame(Problem, member, does)
                    .because(format!(
                        "{} leads the others. Writes at {} fail.",
                        leader.name, member.name
                    ))
                    .step("Send clients to the other members, and check its network and its disk.");
            }
            None if has_none => leaderless.push(member.name.clone()),
            _ => {}
        }
        Some(())
    });
    if !leaderless.is_empty() {
        notes
            .found(Problem, "there is no leader")
            .because(format!("At both looks, {} knew none.", list(leaderless)))
            .measured("etcd_server_has_leader", 0.0, 1.0)
            .step("Make sure that a majority of the members runs, and that they reach each other's peer URLs.");
    }
}

pub(super) fn elections(cluster: &Cluster, notes: &mut Notes) {
    let seen = cluster.members.iter().filter_map(|member| {
        let now = member.now.as_ref()?;
        // The first leader is no change.
        Some((member, now.uptime()?, now.leader_changes? - 1.0))
    });
    let Some((witness, uptime, changes)) = seen.max_by(|a, b| a.1.total_cmp(&b.1)) else {
        return notes.cannot("no member shows its metrics");
    };
    // A restart of each member in turn causes some.
    let restarts = cluster.members.len() as f64;
    if changes > restarts.max(uptime / 3600.0) {
        let in_quarter = changes / (uptime / 900.0).max(1.0);
        let is_recent = uptime <= 900.0
            || witness
                .window()
                .and_then(|window| window.growth(|at| at.leader_changes))
                > Some(0.0);
        let (level, says) = match is_recent {
            true => (
                Level::problem_if(in_quarter >= limits::ELECTIONS),
                "the leader changes often",
            ),
            false => {
                notes.cannot("the metrics do not tell when the leader has changed");
                (Hint, "the leader changed often at some time")
            }
        };
        notes
            .found(level, says)
            .because(format!("{} has seen {changes} changes in {}.", witness.name, time(uptime)))
            .measured("etcd_server_leader_changes_seen_total", in_quarter, limits::ELECTIONS)
            .step("Look for a slow disk, a slow network or a limit on CPU time. Raise `--election-timeout` only after that.");
    }
}

pub(super) fn unstarted(cluster: &Cluster, notes: &mut Notes) {
    for member in cluster.members.iter().filter(|member| member.is_unstarted) {
        let effect = match member.is_learner {
            true => "It takes the place of a learner.",
            false => "It counts for the majority.",
        };
        notes
            .blame(Warning, member, "was added, but has never started")
            .because(format!("It has no name in the list of members. {effect}"))
            .step(format!(
                "Start it, or remove it: `etcdctl member remove {}`.",
                member.id
            ));
    }
}

pub(super) fn learner(cluster: &Cluster, notes: &mut Notes) {
    notes.each(cluster, |notes, member| {
        if !member.is_learner {
            return Some(());
        }
        let share =
            member.value(|now| now.applied)? / cluster.highest(|any| any.now.as_ref())?.max(1.0);
        let has = format!("It has {} of the log.", percent(share));
        if share >= limits::LEARNER_READY {
            if member.now.as_ref()?.trouble.is_some() {
                // Another check tells of the trouble, and a vote would be unsafe.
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
    if voters > 0 && voters.is_multiple_of(2) {
        notes
            .found(
                Hint,
                format!("{voters} voters stand no more failures than {}", voters - 1),
            )
            .because(format!("A write needs {} of them.", cluster.majority()))
            .step("Add or remove a member.");
    }
}
