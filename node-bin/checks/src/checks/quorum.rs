//! Checks of quorum and leadership, including the advice for recovering from quorum loss.

use crate::{
    cluster::{Cluster, Member},
    finding::{
        Finding,
        Level::{self, Hint, Problem, Warning},
        Notes,
    },
    limits,
    reading::Reading,
    text::{list, time},
};

/// The period that [`limits::ELECTIONS`] refers to: 15 minutes.
const QUARTER: f64 = 900.0;

/// Adds the recovery steps for a quorum that may be permanently lost. The steps recommend the data of a surviving
/// member over a backup.
fn rescue(finding: &mut Finding, cluster: &Cluster) {
    let applied = |member: &&Member| member.value(|now| now.applied).unwrap_or(0.0);
    let is_sound = |member: &&Member| {
        member.now.is_some() && !member.is_alone(cluster) && !cluster.is_corrupt(member)
    };
    let survivors = cluster.members.iter().filter(is_sound);
    let rank = |member: &&Member| (applied(member) as u64, !member.is_learner);
    let Some(best) = survivors.max_by_key(rank) else {
        finding.step("If they are permanently lost, keep their data directories and restore the latest backup.");
        return;
    };
    let name = &best.name;
    finding.step(format!(
        "Only if they are permanently lost: {name} has the most recent reachable data, up to index {}. First save a \
         snapshot from that member: `etcdctl snapshot save FILE`. Restoring an older backup would lose all later \
         writes.",
        applied(&best)
    ));
    finding.step(match best.is_learner {
        true => "Then stop all members, move their data directories aside, and restore that file on each member with \
         a new cluster token.".into(),
        false => format!(
            "Then stop all members, and start {name} once with `--force-new-cluster`. Move the other members' old \
             data aside and add them back."
        ),
    });
    finding.step("A surviving member may be missing the latest writes, so keep the other members' disks: `etcdutl \
     repair` can read them.");
}

pub(super) fn quorum(cluster: &Cluster, notes: &mut Notes) {
    let voters = cluster.voters().count();
    let majority = cluster.majority();
    let context = notes.context;
    let works = |voter: &&Member| context.works(cluster, voter);
    let working = cluster.voters().filter(works).count();
    for voter in cluster
        .voters()
        .filter(works)
        .filter(|voter| voter.now.is_none())
    {
        notes.lacks(voter);
    }
    let counts =
        format!("{working} of {voters} voting members are working, and a quorum needs {majority}.");
    if working < majority && cluster.has_leader() {
        // A leader steps down when it loses its quorum. Since there is still a leader, the other members may be running
        // and merely unreachable from the observer.
        notes.cannot("too few members respond, but there is a leader");
    } else if working < majority {
        let (running, missing): (Vec<&Member>, _) = cluster
            .voters()
            .partition(|voter| voter.answers() && !voter.is_alone(cluster));
        let silent = missing
            .iter()
            .filter(|voter| !voter.is_unstarted && !voter.answers());
        let may_live = silent.count() >= majority;
        let missing = list(missing.iter().map(|member| &member.name));
        let says = match may_live {
            true => {
                "no quorum is reachable from here, and the members that respond cannot accept writes"
            }
            false => "the cluster has no quorum and cannot accept writes",
        };
        let finding = notes.found(Problem, says).because(counts);
        if running.len() >= majority {
            finding.step("A majority of the members is running, and no data is lost. Fix the network or disk problems \
             in the other findings.");
            return;
        } else if may_live {
            finding.step(format!(
                "First run `doctor` on the machines of {missing}. They may still be running on the other side of a \
                 network partition. If so, only fix the network, because a recovery here would cause a split brain."
            ));
        }
        finding.step(format!(
            "If they are down, start {missing} with the existing data. No data is lost in that case."
        ));
        rescue(finding, cluster);
    } else if working == majority && working < voters {
        notes
            .found(Warning, "one more failure will stop all writes")
            .because(counts)
            .step("Bring the missing member back before you restart another one.");
    }
}

pub(super) fn leader(cluster: &Cluster, notes: &mut Notes) {
    // An election takes 1 to 2 s, so only report a state that appears in both readings.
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
            // The `split` check reports this case.
            _ if member.is_alone(cluster) => {}
            Some(leader) if has_none || claims => {
                let does = if claims {
                    "believes it is the leader"
                } else {
                    "has no leader"
                };
                notes
                    .blame(Problem, member, does)
                    .because(format!(
                        "The other members follow {}. Writes sent to {} fail.",
                        leader.name, member.name
                    ))
                    .step("Point clients at the other members, and check this member's network and disk.");
            }
            None if has_none => leaderless.push(member.name.clone()),
            _ => {}
        }
        Some(())
    });
    if !leaderless.is_empty() {
        // Members that cannot be reached from here may have elected a leader among themselves.
        let others = cluster
            .voters()
            .filter(|voter| !leaderless.contains(&voter.name));
        let says = if cluster.unlisted.is_none() && others.count() < cluster.majority() {
            "there is no leader"
        } else {
            "no leader can be reached from here"
        };
        let finding = notes
            .found(Problem, says)
            .because(format!("{} had no leader at both the start and the end of the sample.", list(leaderless)))
            .measured("etcd_server_has_leader", 0.0, 1.0)
            .step("Make sure that a majority of the members is running and that they can reach each other's peer URLs.");
        // Add the recovery advice here if the member list is unavailable, because the `quorum` check cannot run without
        // it.
        if cluster.unlisted.is_some() {
            finding.step(
                "Only if the quorum is permanently lost: stop all members and copy their data directories. Start the \
                 member with the highest `etcd_server_proposals_applied_total` once with `--force-new-cluster`. \
                 Restoring an older backup would lose all later writes.",
            );
        }
    }
}

pub(super) fn elections(cluster: &Cluster, notes: &mut Notes) {
    // The first election does not count as a leader change.
    let changes = |at: &Reading| Some(at.leader_changes?.max(1.0) - 1.0);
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
        return notes.cannot("no member's metrics are available");
    };
    // Allow for one leader change per member, which a rolling restart can cause.
    let restarts = cluster.members.len() as f64;
    let spans = [
        sampled.filter(|(_, seconds, changes)| *changes > (seconds / 3600.0).max(1.0)),
        Some(since_start).filter(|(_, uptime, changes)| *changes > restarts.max(uptime / 3600.0)),
    ];
    let in_quarter = |seconds: f64, changes: f64| changes / (seconds / QUARTER).max(1.0);
    let judged = spans.into_iter().enumerate().filter_map(|(at, span)| {
        let (witness, seconds, changes) = span?;
        let level = match at == 0 || seconds <= QUARTER {
            true => Level::problem_if(in_quarter(seconds, changes) >= limits::ELECTIONS),
            false => Hint,
        };
        Some((level, witness, seconds, changes))
    });
    let Some((level, witness, seconds, changes)) = judged.max_by_key(|judged| judged.0) else {
        return;
    };
    let says = match level {
        Hint => {
            notes.cannot("the metrics do not show when the leader changed");
            "the leader changed frequently at some point"
        }
        _ => "the leader is changing frequently",
    };
    notes
        .found(level, says)
        .because(format!("{} has seen {changes} leader changes in {}.", witness.name, time(seconds)))
        .measured("etcd_server_leader_changes_seen_total", in_quarter(seconds, changes), limits::ELECTIONS)
        .step("Look for a slow disk, a slow network or CPU throttling. Raise `--election-timeout` only after ruling \
         these out.");
}
