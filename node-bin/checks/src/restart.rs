//! Whether a member may stop now, without a pause for the clients of the others.

use serde::Serialize;

use crate::{
    cluster::{Cluster, Member},
    details::Context,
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

/// Says whether the other voters are a majority that is well, up to date, settled and able to elect a leader, and no
/// snapshot is on its way.
pub fn may_restart(cluster: &Cluster, member: &Member) -> Restart {
    may_restart_in(cluster, &Context::default(), member)
}

/// As [`may_restart`], with more knowledge.
pub fn may_restart_in(cluster: &Cluster, context: &Context, member: &Member) -> Restart {
    let restart = |answer, why| Restart { answer, why };
    let mut members = cluster.members.iter();
    if let Some(busy) = members.find(|any| any.value(|now| now.snapshots_in_flight) > Some(0.0)) {
        return restart(
            Answer::No,
            format!("{} sends or receives a snapshot.", busy.name),
        );
    }
    let has_ended = |any: &&Member| {
        let details = context.of(any);
        let mut all = details.now.certificates.iter().chain(&details.shown);
        all.any(|(flag, lifetime)| flag.starts_with("peer-") && lifetime.end < context.at)
    };
    let ended = list(
        cluster
            .members
            .iter()
            .filter(has_ended)
            .map(|any| &any.name),
    );
    if !ended.is_empty() {
        let why = format!(
            "A peer certificate of {ended} has ended, so new connections would fail. Renew it first."
        );
        return restart(Answer::No, why);
    }
    if member.is_learner {
        return restart(Answer::Yes, "A learner has no vote.".into());
    }
    let (mut ready, mut unknown, mut obstacles) = (Vec::new(), Vec::new(), Vec::new());
    for voter in cluster.voters().filter(|voter| voter.id != member.id) {
        match obstacle(cluster, context, voter) {
            None => unknown.push(&voter.name),
            Some(None) => ready.push(voter),
            Some(Some(obstacle)) => obstacles.push(format!(" {} {obstacle}.", voter.name)),
        }
    }
    let majority = cluster.majority();
    if ready.len() >= majority {
        // Under a leader that stays, that one has heard from each of them.
        let leader_stays = cluster
            .leader()
            .is_some_and(|leader| leader.id != member.id);
        if !leader_stays && let Some(doubt) = election(cluster, context, &ready, majority) {
            return doubt;
        }
        let ready = ready.iter().map(|voter| &voter.name);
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
            format!(
                "The metrics of {} cannot be read, or the leader has just changed.",
                list(unknown)
            ),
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

/// Why the ready voters may fail to elect one of them, if that is so. It needs links to a majority.
fn election(
    cluster: &Cluster,
    context: &Context,
    ready: &[&Member],
    majority: usize,
) -> Option<Restart> {
    let pairs = || {
        let pairs = ready
            .iter()
            .flat_map(|a| ready.iter().map(move |b| (*a, *b)));
        pairs.filter(|(a, b)| a.id < b.id)
    };
    let can_elect = |counts: fn(Option<bool>) -> bool| {
        ready.iter().any(|candidate| {
            let own = pairs().filter(|(a, b)| candidate.id == a.id || candidate.id == b.id);
            1 + own
                .filter(|(a, b)| counts(is_linked(cluster, context, a, b)))
                .count()
                >= majority
        })
    };
    let named = |state: Option<bool>| {
        let pairs = pairs().filter(|(a, b)| is_linked(cluster, context, a, b) == state);
        let pairs = pairs.map(|(a, b)| format!("{} and {}", a.name, b.name));
        pairs.collect::<Vec<_>>().join("; ")
    };
    let (answer, why) = if can_elect(|link| link == Some(true)) {
        return None;
    } else if can_elect(|link| link != Some(false)) {
        let why = format!(
            "Go's members keep a silent link for minutes, and the link heartbeats do not prove that between {}. Try \
             `doctor --sample=20s --restart`, and their peer URLs from each other's machine.",
            named(None)
        );
        (Answer::Unknown, why)
    } else {
        let why = format!(
            "The others could elect no leader. There is no link between {}.",
            named(Some(false))
        );
        (Answer::No, why)
    };
    Some(Restart { answer, why })
}

/// Whether two followers reach each other; `None` if that is not proved.
fn is_linked(cluster: &Cluster, context: &Context, a: &Member, b: &Member) -> Option<bool> {
    let is_active = |from: &Member, to: &Member| {
        from.value(|now| Some(now.links.get(&to.id)?.is_active)) == Some(true)
    };
    if !is_active(a, b) || !is_active(b, a) {
        return Some(false);
    }
    // Ours end a silent link within seconds.
    let is_proved = a.is_ours()
        || b.is_ours()
        || (context.hears_all(cluster, a) == Some(true)
            && context.hears_all(cluster, b) == Some(true));
    is_proved.then_some(true)
}

/// What keeps a voter from standing in, if anything; `None` if that is unknown.
fn obstacle(cluster: &Cluster, context: &Context, voter: &Member) -> Option<Option<String>> {
    if !voter.answers() {
        return Some(Some("does not answer".into()));
    }
    if cluster.is_corrupt(voter) {
        return Some(Some("has the alarm CORRUPT".into()));
    }
    let now = voter.now.as_ref().filter(|now| now.kind.is_some())?;
    let (lag, uptime) = (cluster.lag(voter)?, now.uptime()?);
    // A few entries can be minutes on a slow link.
    let is_late = cluster.highest(|any| any.before.as_ref()) > now.applied;
    let is_heard = || {
        // Without a known leader, the voters must be able to elect one.
        let Some(leader) = cluster.leader() else {
            return Some(true);
        };
        let own = leader.now.as_ref().filter(|now| now.kind.is_some())?;
        let is_active =
            leader.id == voter.id || own.links.get(&voter.id).is_some_and(|link| link.is_active);
        // Ours end a silent link within seconds.
        let by_link = (leader.is_ours() || !is_active).then_some(is_active);
        context
            .is_heard(cluster, voter)
            .map(|is_heard| is_heard && is_active)
            .or(by_link)
    };
    Some(if !cluster.is_connected(voter) || !now.has_leader? {
        Some("has no contact with the leader".into())
    } else if !is_heard()? {
        Some("is not heard by the leader".into())
    } else if now.trouble.is_some() {
        Some("is unwell".into())
    } else if is_late || lag >= limits::LAG {
        Some(format!("is {lag} entries behind"))
    } else if uptime < limits::SETTLED {
        Some(format!("has run for only {}", time(uptime)))
    } else {
        None
    })
}
