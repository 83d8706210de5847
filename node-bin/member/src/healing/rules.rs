//! Decides whether a member may replace itself, and which step of its plan is next. Pure.

use kvstore::{ApplyError, membership::Member, mvcc::KeyValueHash};
use node_config::{Config, url};
use transport_core::MemberId;

use super::{HealError, plan::Plan};

/// What an operator can do if the others do not come back.
pub(super) const WITHOUT_OTHERS: &str = "restore a backup, or make one with `etcdutl repair`";

/// Whether a member has refused the user, and so is not down.
pub(super) fn is_about_auth(text: &str) -> bool {
    use ApplyError::*;
    [UserEmpty, PermissionDenied, AuthFailed]
        .iter()
        .any(|error| text.contains(&error.to_string()))
}

/// The status of another member.
#[derive(Clone, Debug, Default)]
pub(super) struct Answer {
    pub id: MemberId,
    /// The client URL at which it has answered.
    pub url: String,
    /// 0 for none.
    pub leader: MemberId,
    pub is_learner: bool,
    pub database_bytes: u64,
}

/// What the others say.
#[derive(Clone, Debug, Default)]
pub(super) struct Seen {
    pub members: Vec<Member>,
    /// Whether a linearizable read has confirmed the members.
    pub is_current: bool,
    pub answers: Vec<Answer>,
    /// Why a member that may be running gave no answer.
    pub refusal: Option<String>,
}

/// Who this member is by its flags and its files.
pub(super) struct Own {
    name: String,
    peer_urls: Vec<String>,
    /// The member that the old log names, if that can be read.
    owner: Option<MemberId>,
}

impl Own {
    pub(super) fn new(config: &Config, owner: Option<MemberId>) -> Own {
        Own {
            name: config.name.clone(),
            peer_urls: url::strings(&config.advertise_peer_urls),
            owner,
        }
    }

    /// Name or URLs may have changed, but not both.
    pub(super) fn resembles(&self, member: &Member) -> bool {
        member.name == self.name || shares_url(member, &self.peer_urls)
    }
}

fn shares_url(member: &Member, urls: &[String]) -> bool {
    member.peer_urls.iter().any(|url| urls.contains(url))
}

/// Whether a member has run. The first members of a cluster have their names before that.
pub(super) fn has_started(member: &Member) -> bool {
    !member.client_urls.is_empty()
}

/// Whether a healing may begin.
#[derive(Debug)]
pub(super) enum Verdict {
    Replace,
    /// Not now; the text says what is missing.
    Wait(String),
    Refuse(HealError),
}

/// Whether this member may replace the member `old`, for which the others ask at its address.
pub(super) fn decide(old: MemberId, own: &Own, seen: &Seen, max_learners: usize) -> Verdict {
    let Some(member) = seen.members.iter().find(|member| member.id == old) else {
        return Verdict::Wait(format!("member {old} was removed, and is never healed"));
    };
    if seen.answers.iter().any(|answer| answer.id == old) {
        return Verdict::Refuse(HealError::Alive(old));
    }
    let others = || seen.members.iter().filter(|member| member.id != old);
    let is_owner = |member: &Member| own.owner == Some(member.id);
    if !own.resembles(member)
        || others().any(|other| is_owner(other) || shares_url(other, &own.peer_urls))
    {
        return Verdict::Refuse(HealError::OtherMember(old));
    }
    if own.owner.is_some_and(|owner| owner != old) && !has_started(member) {
        return Verdict::Refuse(HealError::Readded(old));
    }
    if let Some(missing) = missing_majority(old, seen) {
        return Verdict::Wait(missing);
    }
    if others().filter(|other| other.is_learner).count() >= max_learners {
        return Verdict::Wait("waiting until a place for a learner is free".into());
    }
    Verdict::Replace
}

/// Returns why the healing must wait. `None` if a majority of all voters has one leader; `old` does not count.
fn missing_majority(old: MemberId, seen: &Seen) -> Option<String> {
    let voters: Vec<_> = seen
        .members
        .iter()
        .filter(|member| !member.is_learner)
        .collect();
    let votes = |id: MemberId| id != old && voters.iter().any(|voter| voter.id == id);
    let led = || {
        seen.answers
            .iter()
            .filter(|answer| votes(answer.id) && votes(answer.leader))
    };
    let followers = |of: &Answer| led().filter(|answer| answer.leader == of.leader).count();
    let (healthy, needed) = (
        led().map(followers).max().unwrap_or(0),
        voters.len() / 2 + 1,
    );
    (healthy < needed || !seen.is_current).then(|| match &seen.refusal {
        Some(text) if is_about_auth(text) => format!("the others refuse this member: {text}"),
        refusal => format!(
            "waiting for a majority of the others: {healthy} healthy, {needed} needed{}. If they are lost for good, {WITHOUT_OTHERS}",
            refusal.as_ref().map_or(String::new(), |text| format!(" ({text})"))
        ),
    })
}

/// Who has this member's place in the cluster.
#[derive(Debug)]
pub(super) enum Place<'s> {
    /// The others cannot tell now; the text says why.
    Unknown(String),
    Old,
    Vacant,
    New(&'s Member),
    /// An operator has taken over.
    Lost(HealError),
}

/// The step after the files were moved follows from the members alone, so a crash can come at any time.
pub(super) fn place<'s>(plan: &Plan, seen: &'s Seen) -> Place<'s> {
    let old = MemberId(plan.old_id);
    if let Some(missing) = missing_majority(old, seen) {
        return Place::Unknown(missing);
    }
    if seen.members.iter().any(|member| member.id == old) {
        return match seen.answers.iter().any(|answer| answer.id == old) {
            true => Place::Lost(HealError::Alive(old)),
            false => Place::Old,
        };
    }
    let holder = seen.members.iter().find(|member| match plan.new_id {
        Some(id) => member.id.0 == id,
        None => shares_url(member, &plan.peer_urls),
    });
    match (holder, plan.new_id) {
        (None, None) => Place::Vacant,
        // The plan gets the id before that member starts.
        (Some(new), id) if id.is_some() || !has_started(new) => Place::New(new),
        _ => Place::Lost(HealError::Removed),
    }
}

/// How this member's data relates to that of the voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    /// A majority of all voters has the same.
    Equal,
    /// These voters, who are a majority, agree on other data.
    Differs(Vec<MemberId>),
    /// No majority has a comparable hash.
    Open,
}

/// `hashes` are those of the voters that have answered, with this member's own if it votes.
pub(super) fn compare(
    own: &KeyValueHash,
    hashes: &[(MemberId, KeyValueHash)],
    voters: usize,
) -> Comparison {
    let range = |hash: &KeyValueHash| (hash.revision, hash.compact_revision);
    for (_, hash) in hashes.iter().filter(|(_, hash)| range(hash) == range(own)) {
        let agreeing = hashes.iter().filter(|(_, other)| other == hash);
        let agreeing: Vec<MemberId> = agreeing.map(|(id, _)| *id).collect();
        if agreeing.len() > voters / 2 {
            return if hash == own {
                Comparison::Equal
            } else {
                Comparison::Differs(agreeing)
            };
        }
    }
    Comparison::Open
}

#[cfg(test)]
mod tests;
