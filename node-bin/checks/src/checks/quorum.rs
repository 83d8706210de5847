//! Whether a majority works and has a leader, and what to do if not.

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

/// The time for which [`limits::ELECTIONS`] holds.
const QUARTER: f64 = 900.0;

/// Adds the steps for a majority that may be lost. They begin with the data that still exists.
fn rescue(finding: &mut Finding, cluster: &Cluster) {
    let applied = |member: &&Member| member.value(|now| now.applied).unwrap_or(0.0);
    let is_sound = |member: &&Member| {
        member.now.is_some() && !member.is_alone(cluster) && !cluster.is_corrupt(member)
    };
    let survivors = cluster.members.iter().filter(is_sound);
    let rank = |member: &&Member| (applied(member) as u64, !member.is_learner);
    let Some(best) = survivors.max_by_key(rank) else {
        finding.step("If they are lost for good, keep their data directories, and restore the newest backup.");
        return;
    };
    let name = &best.name;
    finding.step(format!(
        "Only if they are lost for good: {name} has the newest data that can be seen, up to index {}. Save it there \
         first: `etcdctl snapshot save FILE`. An older backup would lose the writes since.",
        applied(&best)
    ));
    finding.step(match best.is_learner {
        true => "Then stop all members, move their data away, and restore that file on each, with a new token.".into(),
        false => format!(
            "Then stop all members, and start {name} once with `--force-new-cluster`. Add the others to it, with their \
             old data moved away."
        ),
    });
    finding.step("A survivor may lack the last writes. So keep the disks of the others: `etcdutl repair` can read them.");
}

pub(super) fn quorum(cluster: &Cluster, notes: &mut Notes) {
    let (voters, majority) = (cluster.voters().count(), cluster.majority());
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
    let counts = format!("{working} of {voters} voters work, and a write needs {majority}.");
    if working < majority && cluster.has_leader() {
        // A leader steps down without a majority, so the observer's own way to the others may be closed.
        notes.cannot("too few members answer, but there is a leader");
    } else if working < majority {
        let (running, missing): (Vec<&Member>, _) = cluster
            .voters()
            .partition(|voter| voter.answers() && !voter.is_alone(cluster));
        let silent = missing
            .iter()
            .filter(|voter| !voter.is_unstarted && !voter.answers());
        let (may_live, missing) = (
            silent.count() >= majority,
            list(missing.iter().map(|member| &member.name)),
        );
        let says = match may_live {
            true => "no majority can be seen from here, and the members that answer take no writes",
            false => "the cluster has no majority, and takes no writes",
        };
        let finding = notes.found(Problem, says).because(counts);
        if running.len() >= majority {
            finding.step("A majority runs, and no data is lost. Repair its network or its disks, as the other findings say.");
            return;
        } else if may_live {
            finding.step(format!(
                "Run `doctor` on the machines of {missing} first. They may go on behind a broken network; then repair \
                 only that, because a recovery here would cause a split brain."
            ));
        }
        finding.step(format!(
            "If they are down, start {missing} with the old data. Then nothing is lost."
        ));
        rescue(finding, cluster);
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
            // The check `split` tells of it.
            _ if member.is_alone(cluster) => {}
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
        let finding = notes
            .found(Problem, "there is no leader")
            .because(format!("At both looks, {} knew none.", list(leaderless)))
            .measured("etcd_server_has_leader", 0.0, 1.0)
            .step("Make sure that a majority of the members runs, and that they reach each other's peer URLs.");
        // Without a list, the check `quorum` cannot give this advice.
        if cluster.unlisted.is_some() {
            finding.step(
                "Only if a majority is lost for good: stop all members, and copy their data directories. Start the one \
                 with the highest `etcd_server_proposals_applied_total` once with `--force-new-cluster`. An older backup \
                 would lose the writes since.",
            );
        }
    }
}

pub(super) fn elections(cluster: &Cluster, notes: &mut Notes) {
    // The first leader is no change.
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
        return notes.cannot("no member shows its metrics");
    };
    // A restart causes one, and so does a restart of each member in turn.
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
            notes.cannot("the metrics do not tell when the leader has changed");
            "the leader changed often at some time"
        }
        _ => "the leader changes often",
    };
    notes
        .found(level, says)
        .because(format!("{} has seen {changes} changes in {}.", witness.name, time(seconds)))
        .measured("etcd_server_leader_changes_seen_total", in_quarter(seconds, changes), limits::ELECTIONS)
        .step("Look for a slow disk, a slow network or a limit on CPU time. Raise `--election-timeout` only after that.");
}
