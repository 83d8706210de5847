//! The restart check: whether a member can be stopped now without interrupting clients of the other members.

use serde::Serialize;

use crate::{
    cluster::{Cluster, Member},
    limits,
    text::{list, time},
};

/// The verdict of the restart check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    /// The remaining members still form a quorum.
    Yes,
    /// Writes would stop, or a snapshot transfer would be aborted.
    No,
    /// There is not enough information about the other members.
    Unknown,
}

/// The result of the restart check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Restart {
    /// The verdict.
    #[serde(rename = "answer")]
    pub verdict: Verdict,
    /// A human-readable explanation.
    #[serde(rename = "why")]
    pub reason: String,
}

/// Checks whether `member` can be stopped safely. The other voters must form a quorum of healthy, up-to-date members
/// that have not just started and can elect a leader, and no snapshot may be in flight.
pub fn may_restart(cluster: &Cluster, member: &Member) -> Restart {
    let restart = |verdict, reason| Restart { verdict, reason };
    let mut members = cluster.members.iter();
    if let Some(busy_member) =
        members.find(|peer| peer.value(|now| now.snapshots_in_flight) > Some(0.0))
    {
        return restart(
            Verdict::No,
            format!("{} is sending or receiving a snapshot.", busy_member.name),
        );
    }
    let has_expired_certificate = |peer: &&Member| {
        let reported = peer.now.iter().flat_map(|now| &now.certificates);
        let mut certificates = reported.chain(&peer.presented_certificates);
        certificates.any(|(flag, validity)| flag.starts_with("peer-") && validity.end < cluster.at)
    };
    let expired_members = list(
        cluster
            .members
            .iter()
            .filter(has_expired_certificate)
            .map(|peer| &peer.name),
    );
    if !expired_members.is_empty() {
        let reason = format!(
            "A peer certificate of {expired_members} has expired, so new connections would fail. Renew it first."
        );
        return restart(Verdict::No, reason);
    }
    if member.is_learner {
        return restart(
            Verdict::Yes,
            "A learner does not count toward the quorum.".into(),
        );
    }
    let mut ready = Vec::new();
    let mut unknown = Vec::new();
    let mut blockers = Vec::new();
    for voter in cluster.voters().filter(|voter| voter.id != member.id) {
        match blocker(cluster, voter) {
            None => unknown.push(&voter.name),
            Some(None) => ready.push(voter),
            Some(Some(blocker)) => blockers.push(format!(" {} {blocker}.", voter.name)),
        }
    }
    let majority = cluster.majority();
    if ready.len() >= majority {
        // If the leader keeps running, no election is needed. The leader is already known to receive messages from each
        // voter in `ready`.
        let leader_stays = cluster
            .leader()
            .is_some_and(|leader| leader.id != member.id);
        if !leader_stays && let Some(failure) = check_election(cluster, &ready, majority) {
            return failure;
        }
        let ready = ready.iter().map(|voter| &voter.name);
        let transfer_note = if member.is_leader() {
            " It is the leader, and transfers leadership on a graceful shutdown."
        } else {
            ""
        };
        restart(
            Verdict::Yes,
            format!("{} still form a quorum.{transfer_note}", list(ready)),
        )
    } else if ready.len() + unknown.len() >= majority {
        restart(
            Verdict::Unknown,
            format!(
                "The metrics of {} cannot be read, or the leader has just changed.",
                list(unknown)
            ),
        )
    } else {
        let remaining = ready.len() + unknown.len();
        let blockers = blockers.concat();
        restart(
            Verdict::No,
            format!(
                "A quorum needs {majority} of the voting members, but {remaining} would be ready.{blockers}"
            ),
        )
    }
}

/// Returns why the `ready` voters might fail to elect a leader, if there is any doubt. A candidate needs working links
/// to a quorum.
fn check_election(cluster: &Cluster, ready: &[&Member], majority: usize) -> Option<Restart> {
    let pairs = || {
        let pairs = ready
            .iter()
            .flat_map(|a| ready.iter().map(move |b| (*a, *b)));
        pairs.filter(|(a, b)| a.id < b.id)
    };
    let can_elect = |is_usable: fn(Option<bool>) -> bool| {
        ready.iter().any(|candidate| {
            let candidate_links =
                pairs().filter(|(a, b)| candidate.id == a.id || candidate.id == b.id);
            1 + candidate_links
                .filter(|(a, b)| is_usable(is_linked(cluster, a, b)))
                .count()
                >= majority
        })
    };
    let pair_names = |state: Option<bool>| {
        let pairs = pairs().filter(|(a, b)| is_linked(cluster, a, b) == state);
        let pairs = pairs.map(|(a, b)| format!("{} and {}", a.name, b.name));
        pairs.collect::<Vec<_>>().join("; ")
    };
    let (verdict, reason) = if can_elect(|link| link == Some(true)) {
        return None;
    } else if can_elect(|link| link != Some(false)) {
        let reason = format!(
            "etcd reports a dead link as active for minutes, and the link heartbeats do not confirm the link between \
             {}. Try `etcdctl doctor --sample=20s --restart`, and test each member's peer URL from the other's machine.",
            pair_names(None)
        );
        (Verdict::Unknown, reason)
    } else {
        let reason = format!(
            "The remaining members could not elect a leader, because there is no link between {}.",
            pair_names(Some(false))
        );
        (Verdict::No, reason)
    };
    Some(Restart { verdict, reason })
}

/// Whether two followers can reach each other, or `None` if this cannot be confirmed.
fn is_linked(cluster: &Cluster, a: &Member, b: &Member) -> Option<bool> {
    let is_active = |from: &Member, to: &Member| {
        from.value(|now| Some(now.links.get(&to.id)?.is_active)) == Some(true)
    };
    if !is_active(a, b) || !is_active(b, a) {
        return Some(false);
    }
    // node-bin closes a dead link within seconds, so its link status can be trusted. Between two etcd members, the link
    // heartbeats must confirm it.
    let is_confirmed = a.is_node_bin()
        || b.is_node_bin()
        || (cluster.receives_all_heartbeats(a) == Some(true)
            && cluster.receives_all_heartbeats(b) == Some(true));
    is_confirmed.then_some(true)
}

/// Checks whether `voter` can be counted toward the remaining quorum. Returns `Some(None)` if it can,
/// `Some(Some(reason))` if it cannot, and `None` if there is not enough data.
fn blocker(cluster: &Cluster, voter: &Member) -> Option<Option<String>> {
    if !voter.responds() {
        return Some(Some("does not respond".into()));
    }
    if cluster.is_corrupt(voter) {
        return Some(Some("has a CORRUPT alarm".into()));
    }
    let now = voter.now.as_ref().filter(|now| now.kind.is_some())?;
    let lag = cluster.lag(voter)?;
    let uptime = now.uptime()?;
    // On a slow link, even a few entries can take minutes. Check that the voter has applied everything that any member
    // had applied at the earlier reading.
    let is_lagging = cluster.max_applied_index(|peer| peer.before.as_ref()) > now.applied;
    let reaches_leader = || {
        // If there is no known leader, skip this test. The caller then checks that the voters can elect one.
        let Some(leader) = cluster.leader() else {
            return Some(true);
        };
        let leader_reading = leader.now.as_ref().filter(|now| now.kind.is_some())?;
        let is_active = leader.id == voter.id
            || leader_reading
                .links
                .get(&voter.id)
                .is_some_and(|link| link.is_active);
        // node-bin closes a dead link within seconds, so its link status can be trusted. An etcd leader's status is
        // trusted only if it shows the link as inactive.
        let link_status = (leader.is_node_bin() || !is_active).then_some(is_active);
        cluster
            .leader_receives_from(voter)
            .map(|reaches_leader| reaches_leader && is_active)
            .or(link_status)
    };
    Some(if !cluster.is_connected(voter) || !now.has_leader? {
        Some("has no contact with the leader".into())
    } else if !reaches_leader()? {
        Some("is not getting through to the leader".into())
    } else if now.fault.is_some() {
        Some("is unhealthy".into())
    } else if is_lagging || lag >= limits::LAG {
        Some(format!("is {lag} entries behind"))
    } else if uptime < limits::SETTLED {
        Some(format!("has been running for only {}", time(uptime)))
    } else {
        None
    })
}
