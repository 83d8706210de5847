//! Pure functions that decide whether a member may replace itself, and which step of its plan comes next.

use kvstore::membership::Member;
use transport_core::{ClusterId, MemberId};

use super::{HealError, plan::Plan};

/// Advice for the operator in case the other members do not come back.
const WITHOUT_OTHERS: &str = "stop this service. Start the member with the newest data once with \
    --force-new-cluster; if there is none, restore a backup, or make one with `etcdutl repair`";

/// Why a request to another member failed. Authentication failures sort last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallError {
    pub is_of_user: bool,
    pub text: String,
}

/// The status of another member.
#[derive(Clone, Debug, Default)]
pub(super) struct MemberStatus {
    pub id: MemberId,
    /// The client URL at which it responded.
    pub url: String,
    /// Its current leader, or 0 if it has none.
    pub leader: MemberId,
    pub is_learner: bool,
    pub database_bytes: u64,
    /// Whether it reports a local fault.
    pub is_unwell: bool,
}

/// The state of the cluster according to the other members.
#[derive(Clone, Debug, Default)]
pub(super) struct ClusterView {
    pub members: Vec<Member>,
    /// Whether the member list was confirmed by a linearizable read.
    pub is_current: bool,
    pub answers: Vec<MemberStatus>,
    /// The error from a failed request, if there was one.
    pub refusal: Option<CallError>,
}

/// What is known about this member's identity.
#[derive(Default)]
pub(super) struct LocalMember {
    /// The member ID in its data files.
    pub id: Option<MemberId>,
    /// Whether it has neither a WAL nor a database.
    pub is_empty: bool,
    /// The members in the member list that match its name and peer URLs.
    pub matching: Vec<Member>,
    /// The member IDs that its peers expect to find at its address.
    pub called: Vec<MemberId>,
}

/// Whether a member has ever started. This checks for client URLs rather than for a name, because initial members have
/// a name before they start.
pub(super) fn has_started(member: &Member) -> bool {
    !member.client_urls.is_empty()
}

/// What this member should do once its flags or files have identified the cluster that it belongs to.
#[derive(Debug)]
pub(super) enum Decision {
    Join(MemberId),
    Replace(MemberId),
    /// Wait and retry. The text describes what the member is waiting for.
    Wait(String),
}

pub(super) fn decide(
    own: &LocalMember,
    view: &ClusterView,
    max_learners: usize,
) -> Result<Decision, HealError> {
    // Stale member lists may contain the old ID as well as the new one.
    let Some(member) = own.matching.iter().max_by_key(|member| has_started(member)) else {
        return Ok(Decision::Wait(unlisted(None, None)));
    };
    let (id, is_other) = (member.id, own.id.is_some_and(|id| id != member.id));
    if own.is_empty && own.matching.len() == 1 && !has_started(member) && !is_other {
        return Ok(Decision::Join(id));
    } else if view.answers.iter().any(|answer| answer.id == id) {
        return Err(HealError::Alive(id));
    }
    Ok(match missing_majority(id, view) {
        Some(missing) => Decision::Wait(missing),
        None if is_other && has_started(member) => return Err(HealError::OtherMember(id)),
        None if is_other => return Err(HealError::Readded(id)),
        // Wait until peers connect to this process under that ID, so that a clone of the machine cannot remove the
        // original member.
        None if !own.called.contains(&id) => Decision::Wait(format!(
            "waiting until the others reach this process at {}",
            member.peer_urls.join(",")
        )),
        None if other_learners(id, view) >= max_learners => {
            Decision::Wait("waiting until a place for a learner is free".into())
        }
        None => Decision::Replace(id),
    })
}

fn other_learners(id: MemberId, view: &ClusterView) -> usize {
    let members = view.members.iter();
    members
        .filter(|other| other.is_learner && other.id != id)
        .count()
}

/// Whether a running member with a corrupt database can stop and heal immediately. Unhealthy members do not count
/// toward the remaining quorum, because they may stop too.
pub(super) fn is_spared(id: MemberId, mut view: ClusterView, max_learners: usize) -> bool {
    view.answers.retain(|answer| !answer.is_unwell);
    missing_majority(id, &view).is_none() && other_learners(id, &view) < max_learners
}

/// Builds the status text for a member that is missing from its own cluster's member list. `stranger` is another
/// cluster that does list the member, if there is one.
pub(super) fn unlisted(named: Option<ClusterId>, stranger: Option<ClusterId>) -> String {
    let cluster = named.map_or("a cluster of the flags".into(), |id| {
        format!("cluster {id}")
    });
    let way_out = match stranger {
        Some(id) => format!(
            "Cluster {id} calls here, and lists them. If it is this member's, set --self-heal-cluster-id={id}; else remove the member there"
        ),
        None => format!("If there are no others, or they are lost for good, {WITHOUT_OTHERS}"),
    };
    format!(
        "waiting until {cluster} lists this member's name and peer URLs; a removed member is never healed, and needs \
         `etcdctl member add`. {way_out}"
    )
}

/// Returns why self-healing must wait, or `None` if a quorum of the voters agrees on a leader. `old` does not count
/// toward that quorum.
fn missing_majority(old: MemberId, view: &ClusterView) -> Option<String> {
    let voters: Vec<_> = view
        .members
        .iter()
        .filter(|member| !member.is_learner)
        .collect();
    let votes = |id: MemberId| id != old && voters.iter().any(|voter| voter.id == id);
    let led = || {
        view.answers
            .iter()
            .filter(|answer| votes(answer.id) && votes(answer.leader))
    };
    let followers = |of: &MemberStatus| led().filter(|answer| answer.leader == of.leader).count();
    let (healthy, needed) = (
        led().map(followers).max().unwrap_or(0),
        voters.len() / 2 + 1,
    );
    (healthy < needed || !view.is_current).then(|| match &view.refusal {
        Some(CallError { is_of_user: true, text }) => format!("the others refuse this member: {text}"),
        refusal => format!(
            "waiting for a majority of the others: {healthy} healthy, {needed} needed{}. If they are lost for good, {WITHOUT_OTHERS}",
            refusal.as_ref().map_or(String::new(), |refusal| format!(" ({})", refusal.text))
        ),
    })
}

/// How far the replacement of this member has progressed, according to the cluster's member list.
#[derive(Debug)]
pub(super) enum Replacement<'s> {
    /// The other members cannot currently provide a reliable member list. The text says why.
    Unknown(String),
    Old,
    Vacant,
    New(&'s Member),
    /// The old member is running elsewhere.
    Alive,
    /// An operator has intervened.
    Taken,
}

/// Determines the next step once the old files have been moved. The step is derived from the cluster's member list, so
/// self-healing can resume after a crash at any point.
pub(super) fn place<'s>(plan: &Plan, view: &'s ClusterView) -> Replacement<'s> {
    let old = MemberId(plan.old_id);
    if let Some(missing) = missing_majority(old, view) {
        return Replacement::Unknown(missing);
    }
    if view.members.iter().any(|member| member.id == old) {
        return match view.answers.iter().any(|answer| answer.id == old) {
            true => Replacement::Alive,
            false => Replacement::Old,
        };
    }
    let holder = view.members.iter().find(|member| match plan.new_id {
        Some(id) => member.id.0 == id,
        None => member
            .peer_urls
            .iter()
            .any(|url| plan.peer_urls.contains(url)),
    });
    match (holder, plan.new_id) {
        (None, None) => Replacement::Vacant,
        // The new ID is saved in the plan before the new member starts.
        (Some(new), id) if id.is_some() || !has_started(new) => Replacement::New(new),
        _ => Replacement::Taken,
    }
}

#[cfg(test)]
mod tests;
