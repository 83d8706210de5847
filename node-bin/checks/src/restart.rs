//! Whether a member may stop now, without a pause for the clients of the others.

use serde::Serialize;

use crate::{
    cluster::{Cluster, Member},
    limits,
    text::{list, time},
};

/// The answer in a word.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Answer {
    /// The others keep a majority.
    Yes,
    /// Writes would stop, or a snapshot would be lost.
    No,
    /// Too little is known about the others.
    Unknown,
}

/// Whether a member may stop.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Restart {
    /// The answer.
    pub answer: Answer,
    /// Its reason, in sentences.
    pub why: String,
}

/// Says whether the other voters are a majority that is well, up to date and settled, and no snapshot is on its way.
pub fn may_restart(cluster: &Cluster, member: &Member) -> Restart {
    let restart = |answer, why| Restart { answer, why };
    let mut members = cluster.members.iter();
    if let Some(busy) = members.find(|any| any.value(|now| now.snapshots_in_flight) > Some(0.0)) {
        return restart(
            Answer::No,
            format!("{} sends or receives a snapshot.", busy.name),
        );
    }
    if member.is_learner {
        return restart(Answer::Yes, "A learner has no vote.".into());
    }
    let (mut ready, mut unknown, mut obstacles) = (Vec::new(), Vec::new(), Vec::new());
    for voter in cluster.voters().filter(|voter| voter.id != member.id) {
        match obstacle(cluster, voter) {
            None => unknown.push(&voter.name),
            Some(None) => ready.push(&voter.name),
            Some(Some(obstacle)) => obstacles.push(format!(" {} {obstacle}.", voter.name)),
        }
    }
    let majority = cluster.majority();
    if ready.len() >= majority {
        let hands_over = match member.leads() {
            true => " It leads, and hands over at a clean stop.",
            false => "",
        };
        restart(
            Answer::Yes,
            format!("{} keep a majority.{hands_over}", list(ready)),
        )
    } else if ready.len() + unknown.len() >= majority {
        restart(
            Answer::Unknown,
            format!("The metrics of {} cannot be read.", list(unknown)),
        )
    } else {
        let (left, obstacles) = (ready.len() + unknown.len(), obstacles.concat());
        restart(
            Answer::No,
            format!(
                "A write needs {majority} of the voters, and {left} would be ready.{obstacles}"
            ),
        )
    }
}

/// What keeps a voter from standing in, if anything; `None` if that is unknown.
fn obstacle(cluster: &Cluster, voter: &Member) -> Option<Option<String>> {
    if !voter.answers() {
        return Some(Some("does not answer".into()));
    }
    let readings = cluster.members.iter().filter_map(|any| any.now.as_ref());
    let mut alarms = readings.flat_map(|now| &now.alarms);
    // The id is 0 if no majority has agreed on a hash.
    if alarms.any(|alarm| alarm.kind == "CORRUPT" && [&*voter.id, "0"].contains(&&*alarm.member)) {
        return Some(Some("has the alarm CORRUPT".into()));
    }
    let now = voter.now.as_ref()?;
    let (lag, uptime) = (cluster.lag(voter)?, now.uptime()?);
    let stands_still = voter.window().is_some_and(|window| {
        let earlier = cluster.highest(|any| any.before.as_ref());
        window.growth(|at| at.applied) == Some(0.0) && earlier > now.applied
    });
    Some(if !cluster.is_connected(voter) || !now.has_leader? {
        Some("has no contact with the leader".into())
    } else if now.trouble.is_some() {
        Some("is unwell".into())
    } else if stands_still || lag >= limits::LAG {
        Some(format!("is {lag} entries behind"))
    } else if uptime < limits::SETTLED {
        Some(format!("has run for only {}", time(uptime)))
    } else {
        None
    })
}
