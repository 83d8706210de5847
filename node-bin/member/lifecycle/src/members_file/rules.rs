//! Pure functions that choose the next membership change, or explain what blocks it.

use kvstore::membership::Member;
use transport_core::{ClusterId, MemberId};

use crate::{
    list::{ListedMember, MemberList},
    report::{JoinRequest, MemberState, PeerResponses, Response, State},
};

/// A single step towards the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Change {
    AddLearner(MemberId, ListedMember),
    Promote(MemberId),
    /// The text is the reason, for the log.
    Remove(MemberId, &'static str),
    TransferLeadership(MemberId),
}

/// Why the cluster cannot take the next step towards the list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Blocker {
    /// The metric label, which `doctor` turns into advice.
    pub reason: &'static str,
    /// The name of the member concerned, or an empty string.
    pub member: String,
    pub text: String,
}

pub(super) fn blocked<T>(reason: &'static str, member: &str, text: String) -> Result<T, Blocker> {
    Err(Blocker {
        reason,
        member: member.into(),
        text,
    })
}

/// Whether the members are exactly the listed ones, and all of them vote.
pub(super) fn is_in_sync(list: &MemberList, members: &[Member]) -> bool {
    let is_as_listed = |member: &Member| {
        let listed_member = list.entry_for(member);
        !member.is_learner
            && listed_member.is_some_and(|listed_member| listed_member.has_urls(&member.peer_urls))
    };
    members.len() == list.0.len() && members.iter().all(is_as_listed)
}

/// The cluster as one member sees it.
pub(super) struct View<'a> {
    pub cluster: ClusterId,
    pub local_id: MemberId,
    pub leader: Option<MemberId>,
    pub is_healthy: bool,
    pub list: &'a MemberList,
    pub members: &'a [Member],
    pub peer_responses: &'a PeerResponses,
    pub max_learners: usize,
}

impl View<'_> {
    /// Returns the leader's next change, or `None` if there is nothing to do. `stalled_learners` holds the learners
    /// that have been unavailable for a long time.
    pub(super) fn next_change(
        &self,
        stalled_learners: &[MemberId],
    ) -> Result<Option<Change>, Blocker> {
        let has_lost_data = |member: &&Member| self.has_lost_data(member);
        if is_in_sync(self.list, self.members)
            && !self.members.iter().any(|m| self.has_lost_data(m))
        {
            return Ok(None);
        }
        self.check_agreement()?;
        self.check_majority(None)?;
        if let Some(change) = self
            .learners()
            .find_map(|learner| self.learner_change(learner))
        {
            return Ok(Some(change));
        }
        let add = |is_healing: bool| {
            self.list.0.iter().find_map(|listed_member| {
                let request = self.join_request(listed_member)?;
                let is_vacant = !self
                    .members
                    .iter()
                    .any(|member| listed_member.shares_url(member));
                (is_vacant && request.is_healing == is_healing)
                    .then(|| Change::AddLearner(MemberId(request.id), listed_member.clone()))
            })
        };
        // Healing comes before scaling. A lost voter is removed only once its replacement can be added.
        let replace = |voter: &Member| Change::Remove(voter.id, "it has lost its data");
        if let Some(change) = add(true).or_else(|| self.voters().find(has_lost_data).map(replace)) {
            return self.with_learner_slot(change, stalled_learners);
        }
        // Of the voters that the list omits, those that are down go first, and the leader goes last.
        let omitted_voters = self.voters().filter(|voter| !self.is_listed(voter));
        let omitted_voter =
            omitted_voters.min_by_key(|voter| (voter.id == self.local_id, self.is_live(voter)));
        // When one member takes the place of another, the old one stays for as long as it is useful.
        let is_needed =
            |voter: &Member| self.is_running(voter) && self.voters().count() <= self.list.0.len();
        let removal = omitted_voter.filter(|voter| !is_needed(voter));
        match (removal.map(|voter| self.remove_omitted(voter)), add(false)) {
            (Some(Ok(change)), _) => Ok(Some(change)),
            (_, Some(change)) => self.with_learner_slot(change, stalled_learners),
            (Some(Err(blocker)), None) => Err(blocker),
            (None, None) => self.explain_wait(),
        }
    }

    /// Checks that the list fits this cluster, and that no member that responds objects to it.
    pub(super) fn check_agreement(&self) -> Result<(), Blocker> {
        if !self.members.iter().any(|member| self.is_listed(member)) {
            let text = "the list names none of the current members; keep at least one of them until the new members vote";
            return blocked("no_current_member", "", text.into());
        }
        for member in self.members {
            let name = self.name(member);
            let listed_member = self.list.entry_for(member);
            if let Some(listed_member) =
                listed_member.filter(|listed_member| !listed_member.has_urls(&member.peer_urls))
            {
                let old_urls = member.peer_urls.join(",");
                let new_urls = listed_member.urls.join(",");
                let text = format!(
                    "{name} has the peer URL {old_urls}, but the members file says {new_urls}; correct the file, or run \
                     `etcdctl member update {} --peer-urls={new_urls}`",
                    member.id
                );
                return blocked("url_changed", &name, text);
            }
            match self.peer_responses.response_for(&member.peer_urls) {
                Response::Unsupported(cluster) if *cluster == self.cluster => {
                    let text = format!(
                        "{name} runs upstream etcd or an older node-bin, or was started without --members-file; all \
                         members need the flag"
                    );
                    return blocked("unsupported", &name, text);
                }
                Response::Report(_)
                    if listed_member.is_some()
                        && !member.is_learner
                        && !self.has_same_list(member) =>
                {
                    return different_list(&name);
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Whether the leader could replace the local member immediately if it stopped.
    pub(super) fn can_replace_local(&self) -> bool {
        let others = self.voters().filter(|voter| voter.id != self.local_id);
        let other_learners = self
            .learners()
            .filter(|learner| learner.id != self.local_id);
        self.leader.is_some_and(|leader| leader != self.local_id)
            && self.check_agreement().is_ok()
            && others
                .filter(|voter| self.is_live_with_same_list(voter))
                .count()
                > self.voters().count() / 2
            && other_learners.count() < self.max_learners
    }

    /// Checks that a majority of the voters other than `excluded` is live and holds the list. This holds both before and
    /// after every change, so an older list can never again gather a majority.
    fn check_majority(&self, excluded: Option<MemberId>) -> Result<(), Blocker> {
        let voters = || self.voters().filter(|voter| Some(voter.id) != excluded);
        let missing = voters().filter(|voter| !self.is_live_with_same_list(voter));
        let missing: Vec<_> = missing.map(|voter| self.name(voter)).collect();
        if 2 * missing.len() < voters().count() {
            return Ok(());
        }
        let text = format!(
            "a majority of the voters must be healthy and have the same members file, both before and after a \
             membership change; waiting for {}",
            missing.join(", ")
        );
        blocked("no_majority", missing.first().map_or("", |name| name), text)
    }

    /// Promotes or removes a learner, unless it is still catching up.
    fn learner_change(&self, learner: &Member) -> Option<Change> {
        if !self.is_listed(learner) {
            Some(Change::Remove(learner.id, "the list omits it"))
        } else if self.has_lost_data(learner) {
            Some(Change::Remove(learner.id, "it has lost its data"))
        } else {
            (self.is_live_with_same_list(learner) && self.state(learner)?.is_verified)
                .then_some(Change::Promote(learner.id))
        }
    }

    fn with_learner_slot(
        &self,
        change: Change,
        stalled_learners: &[MemberId],
    ) -> Result<Option<Change>, Blocker> {
        if self.learners().count() < self.max_learners {
            Ok(Some(change))
        } else if let Some(learner) = self
            .learners()
            .find(|learner| stalled_learners.contains(&learner.id))
        {
            let reason = "it is unavailable, and another member needs the learner slot";
            Ok(Some(Change::Remove(learner.id, reason)))
        } else if self.max_learners == 0 {
            let text = "members join as learners, which --max-learners=0 forbids";
            blocked("no_learners", "", text.into())
        } else {
            self.explain_wait()
        }
    }

    fn remove_omitted(&self, voter: &Member) -> Result<Change, Blocker> {
        self.check_majority(Some(voter.id))?;
        if voter.id != self.local_id {
            return Ok(Change::Remove(voter.id, "the list omits it"));
        }
        // All other voters are listed by now, and the check above has shown that some of them are live.
        let mut others = self.voters().filter(|other| other.id != self.local_id);
        let successor = others.find(|other| self.is_live_with_same_list(other));
        Ok(Change::TransferLeadership(successor.unwrap_or(voter).id))
    }

    /// Explains which listed member the cluster is waiting for.
    fn explain_wait(&self) -> Result<Option<Change>, Blocker> {
        let learner = self
            .learners()
            .find_map(|learner| self.list.entry_for(learner));
        let is_absent = |listed_member: &&ListedMember| {
            !self
                .members
                .iter()
                .any(|member| listed_member.matches(member))
        };
        // A member of another cluster comes first, because only an operator can resolve that.
        let is_foreign = |listed_member: &&ListedMember| {
            (self
                .peer_responses
                .response_for(&listed_member.urls)
                .cluster())
            .is_some_and(|id| id != self.cluster)
        };
        let foreign_member = self.list.0.iter().find(is_foreign);
        let Some(listed_member) = foreign_member
            .or(learner)
            .or_else(|| self.list.0.iter().find(is_absent))
        else {
            return Ok(None);
        };
        let name = &listed_member.name;
        let urls = listed_member.urls.join(",");
        let response = self.peer_responses.response_for(&listed_member.urls);
        let holder = self
            .voters()
            .find(|voter| listed_member.shares_url(voter) && !listed_member.matches(voter));
        let (reason, text) = match (response, response.cluster(), holder) {
            (_, _, Some(holder)) => (
                "url_changed",
                format!(
                    "the members file lists the peer URL of member {} under the name {name}; correct the file, or \
                     restart that member with the new --name",
                    self.name(holder)
                ),
            ),
            (Response::Unreachable(error), ..) => (
                "not_running",
                format!("{name} does not respond at {urls}: {error}"),
            ),
            (_, Some(other), _) if other != self.cluster => (
                "other_cluster",
                format!(
                    "{name} belongs to cluster {other}, not {}; stop it, and move its data and WAL directories aside",
                    self.cluster
                ),
            ),
            (Response::Unsupported(_), ..) => {
                ("unsupported", format!("{name} runs without --members-file"))
            }
            (Response::Report(report), ..) if report.list != Some(self.list.digest()) => {
                return different_list(name);
            }
            _ if learner.is_some() => {
                ("catching_up", format!("{name} is catching up as a learner"))
            }
            _ => (
                "not_joining",
                format!("{name} has not asked to join yet; its log says why"),
            ),
        };
        blocked(reason, name, text)
    }

    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    pub(super) fn learners(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.is_learner)
    }

    pub(super) fn name(&self, member: &Member) -> String {
        match self.list.entry_for(member) {
            Some(listed_member) => listed_member.name.clone(),
            None if member.name.is_empty() => member.peer_urls.join(","),
            None => member.name.clone(),
        }
    }

    fn is_listed(&self, member: &Member) -> bool {
        self.list.entry_for(member).is_some()
    }

    fn state(&self, member: &Member) -> Option<&MemberState> {
        let state = self
            .peer_responses
            .response_for(&member.peer_urls)
            .running()?;
        ((state.cluster, state.id) == (self.cluster.0, member.id.0)).then_some(state)
    }

    fn is_running(&self, member: &Member) -> bool {
        member.id == self.local_id || self.state(member).is_some()
    }

    /// Whether the member is running, has no local fault, and follows the current leader.
    fn is_live(&self, member: &Member) -> bool {
        if member.id == self.local_id {
            return self.is_healthy;
        }
        (self.state(member))
            .is_some_and(|state| state.is_healthy && state.leader.map(MemberId) == self.leader)
    }

    fn has_same_list(&self, member: &Member) -> bool {
        member.id == self.local_id
            || matches!(self.peer_responses.response_for(&member.peer_urls),
                Response::Report(report) if report.list == Some(self.list.digest()))
    }

    pub(super) fn is_live_with_same_list(&self, member: &Member) -> bool {
        self.is_live(member) && self.has_same_list(member)
    }

    /// Returns the request of the process at a listed URL to join this cluster.
    fn join_request(&self, listed_member: &ListedMember) -> Option<JoinRequest> {
        let Response::Report(report) = self.peer_responses.response_for(&listed_member.urls) else {
            return None;
        };
        let State::Joining(request) = report.state else {
            return None;
        };
        let is_listed =
            report.name == listed_member.name && report.list == Some(self.list.digest());
        (is_listed && request.cluster == self.cluster.0 && request.id != 0).then_some(request)
    }

    /// Whether the process at the member's listed URL reports that it does not have that member's data.
    fn has_lost_data(&self, member: &Member) -> bool {
        let request = (self.list.entry_for(member))
            .and_then(|listed_member| self.join_request(listed_member));
        member.id != self.local_id && request.is_some_and(|request| request.id != member.id.0)
    }
}

fn different_list<T>(name: &str) -> Result<T, Blocker> {
    let text =
        format!("{name} has a different members file; waiting until the copies of the file agree");
    blocked("lists_differ", name, text)
}

#[cfg(test)]
mod tests;
