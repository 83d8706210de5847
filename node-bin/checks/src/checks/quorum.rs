//! Checks of quorum and leadership, including the advice for recovering from quorum loss.

use crate::{
    cluster::{Cluster, Member},
    finding::{
        Collector, Finding,
        Level::{self, Hint, Problem, Warning},
    },
    limits,
    reading::Reading,
    text::{list, time},
};

/// The period that [`limits::ELECTIONS`] refers to: 15 minutes.
const QUARTER_HOUR: f64 = 900.0;

/// Adds the recovery steps for a quorum that may be permanently lost. The steps recommend the data of a surviving
/// member over a backup.
fn add_recovery_steps(finding: &mut Finding, cluster: &Cluster) {
    let applied_index = |member: &&Member| member.value(|now| now.applied).unwrap_or(0.0);
    let is_usable = |member: &&Member| {
        member.now.is_some() && !member.lists_no_peers(cluster) && !cluster.is_corrupt(member)
    };
    let survivors = cluster.members.iter().filter(is_usable);
    let rank = |member: &&Member| (applied_index(member) as u64, !member.is_learner);
    let Some(best) = survivors.max_by_key(rank) else {
        finding.add_step("If they are permanently lost, keep their data directories and restore the latest backup.");
        return;
    };
    let name = &best.name;
    finding.add_step(format!(
        "Only if they are permanently lost: {name} has the most recent reachable data, up to index {}. Stop all \
         members, and run `etcdutl recover --data-dir DIR` on {name}. Add the other members' data directories and your \
         backups as arguments, because {name} may be missing the latest writes.",
        applied_index(&best)
    ));
}

pub(super) fn quorum(cluster: &Cluster, collector: &mut Collector) {
    let voters = cluster.voters().count();
    let majority = cluster.majority();
    let is_working = |voter: &&Member| cluster.is_participating(voter);
    let working_voters = cluster.voters().filter(is_working).count();
    for voter in cluster
        .voters()
        .filter(is_working)
        .filter(|voter| voter.now.is_none())
    {
        collector.mark_missing_data(voter);
    }
    let counts = format!(
        "{working_voters} of {voters} voting members are working, and a quorum needs {majority}."
    );
    if working_voters < majority && cluster.has_leader() {
        // A leader steps down when it loses its quorum. Since there is still a leader, the other members may be running
        // and merely unreachable from the observer.
        collector.mark_incomplete("too few members respond, but there is a leader");
    } else if working_voters < majority {
        let (running, missing): (Vec<&Member>, _) = cluster
            .voters()
            .partition(|voter| voter.responds() && !voter.lists_no_peers(cluster));
        let unresponsive = missing
            .iter()
            .filter(|voter| !voter.is_unstarted && !voter.responds());
        let quorum_may_be_elsewhere = unresponsive.count() >= majority;
        let missing = list(missing.iter().map(|member| &member.name));
        let summary = if quorum_may_be_elsewhere {
            "no quorum is reachable from here, and the members that respond cannot accept writes"
        } else {
            "the cluster has no quorum and cannot accept writes"
        };
        let finding = collector.add_finding(Problem, summary).explain(counts);
        if running.len() >= majority {
            finding.add_step("A majority of the members is running, and no data is lost. Fix the network or disk problems \
             in the other findings.");
            return;
        } else if quorum_may_be_elsewhere {
            finding.add_step(format!(
                "First run `etcdctl doctor` on the machines of {missing}. They may still be running on the other side of a \
                 network partition. If so, only fix the network, because a recovery here would cause a split brain."
            ));
        }
        finding.add_step(format!(
            "If they are down, start {missing} with the existing data. No data is lost in that case."
        ));
        add_recovery_steps(finding, cluster);
    } else if working_voters == majority && working_voters < voters {
        collector
            .add_finding(Warning, "one more failure will stop all writes")
            .explain(counts)
            .add_step("Bring the missing member back before you restart another one.");
    }
}

pub(super) fn leader(cluster: &Cluster, collector: &mut Collector) {
    // An election takes 1 to 2 s, so only report a state that appears in both readings.
    let in_both_readings =
        |member: &Member, state: fn(&Reading) -> Option<bool>, expected: bool| {
            let window = member.window()?;
            Some(state(window.before)? == expected && state(window.now)? == expected)
        };
    let leader = cluster.leader();
    let mut leaderless = Vec::new();
    collector.for_each_member(cluster, |collector, member| {
        let has_no_leader = in_both_readings(member, |reading| reading.has_leader, false)?;
        let claims_leadership = in_both_readings(member, |reading| reading.is_leader, true)?;
        match leader.filter(|leader| leader.id != member.id) {
            // The `split` check reports this case.
            _ if member.lists_no_peers(cluster) => {}
            Some(leader) if has_no_leader || claims_leadership => {
                let summary = if claims_leadership {
                    "believes it is the leader"
                } else {
                    "has no leader"
                };
                collector
                    .add_member_finding(Problem, member, summary)
                    .explain(format!(
                        "The other members follow {}. Writes sent to {} fail.",
                        leader.name, member.name
                    ))
                    .add_step("Point clients at the other members, and check this member's network and disk.");
            }
            None if has_no_leader => leaderless.push(member.name.clone()),
            _ => {}
        }
        Some(())
    });
    if !leaderless.is_empty() {
        // Members that cannot be reached from here may have elected a leader among themselves.
        let others = cluster
            .voters()
            .filter(|voter| !leaderless.contains(&voter.name));
        let summary = if cluster.unlisted.is_none() && others.count() < cluster.majority() {
            "there is no leader"
        } else {
            "no leader can be reached from here"
        };
        let finding = collector
            .add_finding(Problem, summary)
            .explain(format!("{} had no leader at both the start and the end of the sample.", list(leaderless)))
            .add_evidence("etcd_server_has_leader", 0.0, 1.0)
            .add_step("Make sure that a majority of the members is running and that they can reach each other's peer URLs.");
        // Add the recovery advice here if the member list is unavailable, because the `quorum` check cannot run without
        // it.
        if cluster.unlisted.is_some() {
            finding.add_step(
                "Only if the quorum is permanently lost: stop all members, and run `etcdutl recover` on the one with the \
                 highest `etcd_server_proposals_applied_total`. Restoring an older backup would lose all later writes.",
            );
        }
    }
}

pub(super) fn elections(cluster: &Cluster, collector: &mut Collector) {
    // The first election does not count as a leader change.
    let changes = |reading: &Reading| Some(reading.leader_changes?.max(1.0) - 1.0);
    let sampled = cluster.members.iter().filter_map(|member| {
        let window = member.window()?;
        Some((member, window.seconds(), window.growth(changes)?))
    });
    let sampled = sampled.max_by(|a, b| a.2.total_cmp(&b.2));
    let since_start = cluster.members.iter().filter_map(|member| {
        let now = member.now.as_ref()?;
        Some((member, now.uptime()?, changes(now)?))
    });
    let Some(since_start) = since_start.max_by(|a, b| a.1.total_cmp(&b.1)) else {
        return collector.mark_incomplete("no member's metrics are available");
    };
    // Allow for one leader change per member, which a rolling restart can cause.
    let restarts = cluster.members.len() as f64;
    let spans = [
        sampled.filter(|(_, seconds, changes)| *changes > (seconds / 3600.0).max(1.0)),
        Some(since_start).filter(|(_, uptime, changes)| *changes > restarts.max(uptime / 3600.0)),
    ];
    let per_quarter_hour = |seconds: f64, changes: f64| changes / (seconds / QUARTER_HOUR).max(1.0);
    let rated_spans = spans.into_iter().enumerate().filter_map(|(index, span)| {
        let (member, seconds, changes) = span?;
        let level = if index == 0 || seconds <= QUARTER_HOUR {
            Level::problem_if(per_quarter_hour(seconds, changes) >= limits::ELECTIONS)
        } else {
            Hint
        };
        Some((level, member, seconds, changes))
    });
    let Some((level, member, seconds, changes)) = rated_spans.max_by_key(|span| span.0) else {
        return;
    };
    let summary = match level {
        Hint => {
            collector.mark_incomplete("the metrics do not show when the leader changed");
            "the leader changed frequently at some point"
        }
        _ => "the leader is changing frequently",
    };
    collector
        .add_finding(level, summary)
        .explain(format!("{} has seen {changes} leader changes in {}.", member.name, time(seconds)))
        .add_evidence("etcd_server_leader_changes_seen_total", per_quarter_hour(seconds, changes), limits::ELECTIONS)
        .add_step("Look for a slow disk, a slow network or CPU throttling. Raise `--election-timeout` only after ruling \
         these out.");
}
