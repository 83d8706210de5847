//! The startup rules of `--self-heal`.

use std::collections::BTreeSet;

use kvstore::membership::Member;
use node_config::{ClusterState, Config};
use raft_node::wal::Metadata;
use transport_core::{ClusterId, MemberId};

use super::{HealStep, LocalState, NextStep, pinned_cluster, wait};
use crate::{
    data_dir::HealingRecord,
    error::HealError,
    view::{ClusterView, MemberStatus, RpcError, has_started},
};

/// Advice for the operator in case the other members do not come back.
const QUORUM_LOSS_ADVICE: &str = "see \"Quorum loss\" in the manual";

/// What a self-healing process has learned from the other members.
#[derive(Default)]
pub(crate) struct Observation {
    /// The cluster ID derived from the flags and the token.
    pub derived_cluster: ClusterId,
    /// The clusters that respond at the peer URLs in the flags.
    pub configured_clusters: BTreeSet<ClusterId>,
    /// The clusters that list this member's name and peer URLs, including those that only connect to it.
    pub listing_clusters: BTreeSet<ClusterId>,
    /// The URLs at which this process has seen its own cluster, and no empty member since.
    pub observed_urls: Vec<String>,
    /// Whether the process has listened long enough for an existing cluster to connect.
    pub has_listened: bool,
    /// The URLs of the initial members that have not agreed to a bootstrap.
    pub non_empty_urls: Vec<String>,
    /// The state of this member's own cluster.
    pub view: ClusterView,
    /// The members in that view that have this member's name and peer URLs.
    pub matching_members: Vec<Member>,
    /// The member IDs that the peers expect to find at this address.
    pub expected_ids: Vec<MemberId>,
}

impl Observation {
    /// Returns the clusters that list this member, and that its flags or files identify. An incoming connection alone
    /// identifies nothing.
    pub(crate) fn own_clusters(&self, known_cluster: Option<ClusterId>) -> Vec<ClusterId> {
        let is_own = |id: &ClusterId| match known_cluster {
            Some(known_cluster) => *id == known_cluster,
            None => *id == self.derived_cluster || self.configured_clusters.contains(id),
        };
        self.listing_clusters
            .iter()
            .copied()
            .filter(is_own)
            .collect()
    }

    /// Whether this process agrees to a new cluster. Any cluster that lists it rules that out, because a restore may
    /// have changed the ID of its own.
    pub(crate) fn agrees_to_bootstrap(&self, config: &Config, local: &LocalState) -> bool {
        is_new(config, local)
            && local.rescue_snapshot.is_none()
            && local
                .wal_ids
                .is_none_or(|ids| ids.cluster_id == self.derived_cluster)
            && self.observed_urls.is_empty()
            && self.listing_clusters.is_empty()
    }
}

/// Whether neither the flags nor the files point to an existing cluster. The empty WAL of an interrupted bootstrap does
/// not count.
pub(crate) fn is_new(config: &Config, local: &LocalState) -> bool {
    config.initial_cluster_state == ClusterState::New
        && pinned_cluster(config).is_none()
        && local.is_empty()
        && local.record.is_none()
        && local.last_run_ids.is_none()
}

pub(super) fn decide(
    config: &Config,
    local: &LocalState,
    observation: &Observation,
) -> Result<NextStep, HealError> {
    if let Some(record) = local.record.as_ref().filter(|_| local.is_healing) {
        return resume(record, &observation.view);
    }
    let known_cluster = local.cluster(config)?;
    if !local.is_empty() || observation.matching_members.iter().any(has_started) {
        local.check_interval(config)?;
    }
    Ok(match observation.own_clusters(known_cluster)[..] {
        [cluster] => join_or_heal(config, local, observation, cluster)?,
        [first, second, ..] => wait(format!(
            "clusters {first} and {second} both list this member; choose one with --self-heal-cluster-id"
        )),
        [] if is_new(config, local)
            && observation.listing_clusters.is_empty()
            && !observation.observed_urls.is_empty() =>
        {
            wait(format!(
                "waiting for the cluster that this member has seen at {}. If it is gone for good, restart this member to \
             bootstrap a new one",
                observation.observed_urls.join(" and ")
            ))
        }
        [] if !observation.agrees_to_bootstrap(config, local) => wait(unlisted_reason(
            known_cluster,
            observation.listing_clusters.last().copied(),
        )),
        [] if !observation.has_listened => wait("listening for the other members"),
        [] if !observation.non_empty_urls.is_empty() => wait(format!(
            "waiting for {}: bootstrapping needs all initial members to be running and empty, with the same \
             --initial-cluster and token",
            observation.non_empty_urls.join(" and ")
        )),
        [] => NextStep::Bootstrap(None),
    })
}

fn join_or_heal(
    config: &Config,
    local: &LocalState,
    observation: &Observation,
    cluster: ClusterId,
) -> Result<NextStep, HealError> {
    // Stale member lists may contain the old ID as well as the new one.
    let Some(member) = observation
        .matching_members
        .iter()
        .max_by_key(|member| has_started(member))
    else {
        return Ok(wait(unlisted_reason(None, None)));
    };
    let id = member.id;
    let view = &observation.view;
    let is_other_member = local
        .wal_ids
        .or(local.last_run_ids)
        .is_some_and(|ids| ids.node_id != id);
    if local.is_empty()
        && observation.matching_members.len() == 1
        && !has_started(member)
        && !is_other_member
    {
        return Ok(join(cluster, id, view));
    } else if view.statuses.iter().any(|status| status.id == id) {
        return Err(HealError::Alive(id));
    }
    Ok(match quorum_wait_reason(id, view) {
        Some(reason) => wait(reason),
        None if is_other_member && has_started(member) => return Err(HealError::OtherMember(id)),
        None if is_other_member => return Err(HealError::Readded(id)),
        // Wait until peers connect to this process under that ID, so that a clone of the machine cannot remove the
        // original member.
        None if !observation.expected_ids.contains(&id) => wait(format!(
            "waiting until the other members reach this process at {}",
            member.peer_urls.join(",")
        )),
        None if other_learners(id, view) >= config.max_learners => wait(
            "waiting to join as a learner, because the cluster already has as many as --max-learners allows",
        ),
        None => NextStep::Heal(HealStep::SetAside(cluster, id, view.clone())),
    })
}

fn join(cluster_id: ClusterId, node_id: MemberId, view: &ClusterView) -> NextStep {
    NextStep::Join(
        Metadata {
            node_id,
            cluster_id,
        },
        view.members.clone(),
    )
}

fn other_learners(id: MemberId, view: &ClusterView) -> usize {
    let members = view.members.iter();
    members
        .filter(|other| other.is_learner && other.id != id)
        .count()
}

/// Whether a running member with a corrupt database can stop and heal immediately. Unhealthy members do not count
/// toward the remaining quorum, because they may stop too.
pub(crate) fn is_replaceable(id: MemberId, mut view: ClusterView, max_learners: usize) -> bool {
    view.statuses.retain(|status| !status.has_fault);
    quorum_wait_reason(id, &view).is_none() && other_learners(id, &view) < max_learners
}

/// Builds the status text for a member that is missing from its own cluster's member list. `other_cluster` is another
/// cluster that does list the member, if there is one.
fn unlisted_reason(known_cluster: Option<ClusterId>, other_cluster: Option<ClusterId>) -> String {
    let cluster = known_cluster.map_or("the cluster in --initial-cluster".into(), |id| {
        format!("cluster {id}")
    });
    let advice = match other_cluster {
        Some(id) => format!(
            "Cluster {id} lists this member's name and peer URLs, and is connecting to this member; if that is the \
             right cluster, set --self-heal-cluster-id={id}"
        ),
        None => format!("If there are no others, or they are lost for good, {QUORUM_LOSS_ADVICE}"),
    };
    format!(
        "waiting until {cluster} lists this member's name and peer URLs; a removed member is never healed, and needs \
         `etcdctl member add`. {advice}"
    )
}

/// Returns why self-healing must wait, or `None` if a quorum of the voters agrees on a leader. `old_id` does not count
/// toward that quorum.
fn quorum_wait_reason(old_id: MemberId, view: &ClusterView) -> Option<String> {
    let voters: Vec<_> = view
        .members
        .iter()
        .filter(|member| !member.is_learner)
        .collect();
    let is_eligible_voter =
        |id: MemberId| id != old_id && voters.iter().any(|voter| voter.id == id);
    let statuses_with_leader = || {
        view.statuses
            .iter()
            .filter(|status| is_eligible_voter(status.id) && is_eligible_voter(status.leader))
    };
    let followers = |reference: &MemberStatus| {
        statuses_with_leader()
            .filter(|status| status.leader == reference.leader)
            .count()
    };
    let healthy = statuses_with_leader().map(followers).max().unwrap_or(0);
    let needed = voters.len() / 2 + 1;
    (healthy < needed || !view.is_current).then(|| match &view.error {
        Some(RpcError { is_auth_failure: true, message: text }) => format!("the other members reject this member's credentials: {text}"),
        error => format!(
            "waiting for a quorum of the other members: {healthy} healthy, {needed} needed{}. If they are lost \
             for good, {QUORUM_LOSS_ADVICE}",
            error.as_ref().map_or(String::new(), |error| format!(" ({})", error.message))
        ),
    })
}

/// Determines the next step once the old files have been moved. The step is derived from the cluster's member list, so
/// self-healing can resume after a crash at any point.
fn resume(record: &HealingRecord, view: &ClusterView) -> Result<NextStep, HealError> {
    let cluster = ClusterId(record.cluster_id);
    let old_id = MemberId(record.old_id);
    if let Some(reason) = quorum_wait_reason(old_id, view) {
        return Ok(wait(format!(
            "{reason} (member.healing names cluster {cluster})"
        )));
    }
    if view.members.iter().any(|member| member.id == old_id) {
        if view.statuses.iter().any(|status| status.id == old_id) {
            return Err(HealError::Alive(old_id));
        }
        return Ok(NextStep::Heal(HealStep::RemoveOld(old_id, view.clone())));
    }
    let holder = view.members.iter().find(|member| match record.new_id {
        Some(id) => member.id.0 == id,
        None => member
            .peer_urls
            .iter()
            .any(|url| record.peer_urls.contains(url)),
    });
    match (holder, record.new_id) {
        (None, None) => Ok(NextStep::Heal(HealStep::AddLearner(
            record.clone(),
            view.clone(),
        ))),
        (Some(new_member), _) if !has_started(new_member) => Ok(join(cluster, new_member.id, view)),
        // The new ID is recorded before the new member starts, so any other member that has started is an operator's.
        (Some(_), Some(_)) => Ok(NextStep::Heal(HealStep::StartOver)),
        _ => Err(HealError::Removed),
    }
}

#[cfg(test)]
mod tests;
