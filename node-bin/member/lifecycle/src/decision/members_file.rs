//! The startup rules of `--members-file`.

use std::collections::BTreeSet;

use go_fmt::quoted;
use kvstore::membership::Member;
use node_config::{ClusterState, Config, healing::MembersFileConfig, url};
use node_member_core::bootstrap::join::RemoteCluster;
use raft_node::wal::Metadata;
use transport_core::{ClusterId, MemberId};

use super::{HealStep, LocalState, NextStep, wait};
use crate::{
    data::DataState,
    error::HealError,
    list::{ListedMember, LoadResult, MemberList},
    report::{BootstrapTerms, JoinRequest, MemberState, PeerResponses, Response, State},
    stored::StoredMember,
    view::has_started,
};

/// What a process has learned from the members file and from the listed members.
pub(crate) struct Observation {
    pub settings: MembersFileConfig,
    pub list: LoadResult,
    pub peer_responses: PeerResponses,
    /// The responses to the ID in the WAL, if the files are intact.
    pub wal_id_responses: PeerResponses,
    /// The listed members' member lists, if the files have other peer URLs.
    pub member_lists: Vec<RemoteCluster>,
    /// The random ID under which this process asks to be added.
    pub new_id: MemberId,
    /// A URL at which the process has seen a cluster and no empty member since, and that cluster.
    pub earlier_cluster: Option<(String, ClusterId)>,
    /// A cluster that connects to this process, but cannot be reached from here.
    pub unreachable_cluster: Option<ClusterId>,
    /// A cluster that has recently asked for this process's report.
    pub querying_cluster: Option<ClusterId>,
    /// Whether the process has held this list long enough for an existing cluster to connect.
    pub has_listened: bool,
    /// Why `--initial-root-password-file` is unusable.
    pub password_error: Option<String>,
}

impl Observation {
    pub(crate) fn new(
        settings: MembersFileConfig,
        list: LoadResult,
        new_id: MemberId,
    ) -> Observation {
        Observation {
            settings,
            list,
            new_id,
            peer_responses: PeerResponses::default(),
            wal_id_responses: PeerResponses::default(),
            member_lists: Vec::new(),
            earlier_cluster: None,
            unreachable_cluster: None,
            querying_cluster: None,
            has_listened: false,
            password_error: None,
        }
    }

    /// Returns the list and this member's entry in it, or else the reason to wait.
    pub(crate) fn entry(&self, config: &Config) -> Result<(&MemberList, &ListedMember), String> {
        let list = self.list.as_deref()?;
        let name = &config.name;
        let path = self.settings.path.display();
        let advertised_urls = url::strings(&config.advertise_peer_urls);
        match list.find_by_name(name) {
            None => Err(format!(
                "waiting, because {path} does not list this member's name, {}",
                quoted(name)
            )),
            Some(local_entry) if !local_entry.has_urls(&advertised_urls) => Err(format!(
                "waiting, because {path} lists {name} at {}, but --initial-advertise-peer-urls is {}",
                local_entry.urls.join(","),
                advertised_urls.join(",")
            )),
            Some(local_entry) => Ok((list, local_entry)),
        }
    }
}

/// Returns the condition of intact files on which Raft must not start without asking the listed members.
pub(crate) fn classify(config: &Config, stored_member: &StoredMember) -> Option<DataState> {
    if stored_member.is_removed {
        return Some(DataState::Removed);
    }
    let urls = stored_member.peer_urls.clone()?;
    (!are_advertised(config, &urls)).then_some(DataState::OtherUrls(stored_member.ids, urls))
}

fn are_advertised(config: &Config, urls: &[String]) -> bool {
    let advertised_urls = url::strings(&config.advertise_peer_urls);
    advertised_urls.iter().collect::<BTreeSet<_>>() == urls.iter().collect()
}

pub(super) fn decide(
    config: &Config,
    local: &LocalState,
    observation: &Observation,
) -> Result<NextStep, HealError> {
    let known_cluster = local.cluster(config)?;
    if let DataState::OtherUrls(ids, stored_urls) = &local.data
        && !observation
            .wal_id_responses
            .confirms_removal(ids.cluster_id)
    {
        return decide_with_other_urls(config, observation, *ids, stored_urls);
    }
    let (list, local_entry) = match observation.entry(config) {
        Ok(entry) => entry,
        Err(reason) => return Ok(wait(reason)),
    };
    let others = || {
        list.0
            .iter()
            .filter(|member| *member != local_entry)
            .map(|member| observation.peer_responses.response_for(&member.urls))
    };
    let is_without_data =
        |response: &Response| matches!(response.state(), Some(State::Waiting | State::Empty(_)));
    if let Some(finding) = local.finding().filter(|_| others().all(is_without_data)) {
        return Err(HealError::NoOtherCopy(
            finding.reason.clone(),
            config.data_dir.clone(),
        ));
    }
    let Some(cluster) = known_cluster.or(observation.peer_responses.listed_cluster(list)) else {
        return Ok(bootstrap_veto(config, local, observation)
            .map_or_else(|| bootstrap(observation, list, local_entry), wait));
    };
    if let Some(conflict) = observation
        .peer_responses
        .describe_other_cluster(list, cluster)
    {
        return Ok(wait(conflict));
    }
    if observation.peer_responses.has_yielded(cluster) && others().any(Response::is_missing) {
        return Ok(wait(format!(
            "waiting for all listed members to respond, because cluster {cluster} has seen another cluster at their URLs"
        )));
    }
    join_or_heal(config, local, observation, local_entry, cluster)
}

/// Raft would connect to the stored URLs of the other members. If the files are a clone, those lead to the original
/// cluster, which cannot tell the clone from its own member.
fn decide_with_other_urls(
    config: &Config,
    observation: &Observation,
    ids: Metadata,
    stored_urls: &[String],
) -> Result<NextStep, HealError> {
    let lists = observation
        .member_lists
        .iter()
        .filter(|list| list.id == ids.cluster_id);
    let mut members = lists.flat_map(|list| &list.members);
    if members.any(|member| member.id == ids.node_id && are_advertised(config, &member.peer_urls)) {
        return Ok(NextStep::Restart);
    }
    let reason = describe_other_urls(config, ids, stored_urls);
    match &observation.list {
        Ok(list) if list.0.iter().all(|member| member.name == config.name) => {
            Err(HealError::OtherUrls(reason))
        }
        Ok(_) => Ok(wait(format!("waiting, because {reason}"))),
        Err(error) => Ok(wait(error)),
    }
}

pub(crate) fn describe_other_urls(
    config: &Config,
    ids: Metadata,
    stored_urls: &[String],
) -> String {
    format!(
        "the data directory belongs to member {} at {}, but --initial-advertise-peer-urls is {}. A member that moves \
         needs `etcdctl member update` first, and a clone needs `etcdutl repair` and a restore; see \"Different peer \
         URLs\" in the manual's page on --members-file",
        ids.node_id,
        stored_urls.join(","),
        url::strings(&config.advertise_peer_urls).join(",")
    )
}

fn join_or_heal(
    config: &Config,
    local: &LocalState,
    observation: &Observation,
    local_entry: &ListedMember,
    cluster: ClusterId,
) -> Result<NextStep, HealError> {
    let peer_responses = &observation.peer_responses;
    let states: Vec<_> = peer_responses.running_in(cluster).collect();
    let leader = states.iter().find(|state| state.is_confirmed_leader);
    let is_local =
        |member: &&Member| local_entry.matches(member) && local_entry.has_urls(&member.peer_urls);
    for state in leader.map_or(&states[..], std::slice::from_ref) {
        let entry = state.members.iter().find(is_local);
        if let Some(entry) = entry.filter(|member| may_start_as(local, observation, member, state))
        {
            let ids = Metadata {
                node_id: entry.id,
                cluster_id: cluster,
            };
            let mut members = state.members.clone();
            members.retain(|member| {
                peer_responses.response_for(&member.peer_urls).cluster() == Some(cluster)
            });
            return Ok(NextStep::Join(ids, members));
        }
    }
    let Some(leader) = leader else {
        return Ok(wait(no_leader_reason(cluster, peer_responses)));
    };
    let is_owner = |member: &&Member| local.wal_ids.is_some_and(|ids| ids.node_id == member.id);
    if let Some(other) = (leader.members.iter().find(is_owner)).filter(|member| !is_local(member)) {
        return Ok(wait(format!(
            "waiting, because the data directory belongs to member {} at {}; mount the right volume, or move the \
                 files aside",
            other.id,
            other.peer_urls.join(",")
        )));
    }
    // The member that has dropped this one may have been down when the removal was confirmed.
    observation.wal_id_responses.check_not_dropped(cluster)?;
    let old_member = leader.members.iter().find(is_local);
    let is_healing = local.is_healing
        || old_member
            .is_some_and(|old_member| has_started(old_member) || local.finding().is_some());
    if is_healing {
        local.check_interval(config)?;
    }
    let request = JoinRequest {
        cluster: cluster.0,
        id: observation.new_id.0,
        is_healing,
    };
    Ok(NextStep::Heal(HealStep::RequestNewId(
        request,
        leader.database_bytes,
    )))
}

/// Whether this process may start with an empty log as `entry`, which `source` lists. That is safe only if the
/// cluster does not rely on anything that was acknowledged under that ID.
fn may_start_as(
    local: &LocalState,
    observation: &Observation,
    entry: &Member,
    source: &MemberState,
) -> bool {
    let peer_responses = &observation.peer_responses;
    if entry.id == observation.new_id {
        return true;
    }
    let states = || peer_responses.running_in(ClusterId(source.cluster));
    let mut known_members = states().flat_map(|state| &state.members);
    let has_run = known_members.any(|member| member.id == entry.id && has_started(member))
        || local
            .last_run_ids
            .is_some_and(|ids| ids.node_id == entry.id);
    if has_run || !local.is_empty() || local.is_healing {
        false
    } else if local.wal_ids.is_some_and(|ids| ids.node_id == entry.id) {
        // The WAL is intact, but the last process stopped before it received any entry.
        true
    } else if entry.is_learner {
        // The ID may have run without publishing its URLs, and replacing a learner costs nothing.
        false
    } else if source.is_confirmed_leader {
        // The leader has committed an entry, and with it all earlier ones, without this member.
        source.unheard.contains(&entry.id.0)
    } else if entry.name.is_empty() {
        // `etcdctl member add` has added a voter, without which the cluster may have no quorum.
        states().all(|state| state.leader.is_none())
    } else {
        // An initial member, in a cluster that has never had a leader.
        let mut others = source.members.iter().filter(|other| other.id != entry.id);
        others.all(|other| {
            peer_responses
                .response_for(&other.peer_urls)
                .state()
                .is_some()
        }) && states().all(|state| state.is_pristine)
    }
}

fn no_leader_reason(cluster: ClusterId, peer_responses: &PeerResponses) -> String {
    let mut responses = peer_responses.0.iter();
    match responses.find(|(_, response)| matches!(response, Response::Unsupported(_))) {
        Some((url, _)) => format!(
            "waiting, because the member at {url} does not follow the members file; restart it as node-bin with \
             --members-file, and without --force-new-cluster"
        ),
        None => {
            let running_members = (peer_responses.0.iter())
                .filter(|(_, response)| response.cluster() == Some(cluster));
            let urls: Vec<_> = running_members.map(|(url, _)| &**url).collect();
            format!(
                "waiting for a leader of cluster {cluster}, which needs a majority of its voters (running: \
                 [{}]). If too many are lost for good, see \"Quorum loss\" in the manual",
                urls.join(" ")
            )
        }
    }
}

/// Returns why this process does not agree to a new cluster, although it has found none at the listed URLs.
fn bootstrap_veto(
    config: &Config,
    local: &LocalState,
    observation: &Observation,
) -> Option<String> {
    let veto = |reason: &str| {
        format!(
            "waiting for a running cluster at the listed URLs. This member does not bootstrap one, because {reason}"
        )
    };
    Some(if let Some(cluster) = observation.unreachable_cluster {
        format!(
            "waiting, because cluster {cluster} connects to this member, but cannot be reached from here"
        )
    } else if !local.is_empty() {
        veto("it has the files of an earlier member")
    } else if let Some(snapshot) = &local.rescue_snapshot {
        veto(&format!(
            "{} shows that its files were deleted or moved while it ran. Keep that file, which may be the only copy of \
             the data. Runbook: node-bin/docs/runbooks/lost-data.md#files-deleted-while-running",
            snapshot.display()
        ))
    } else if config.initial_cluster_state == ClusterState::Existing {
        veto("--initial-cluster-state is \"existing\"")
    } else if let Some((url, cluster)) = &observation.earlier_cluster {
        veto(&format!(
            "it has seen cluster {cluster} at {url}, and no empty member there since. List a running member of that \
             cluster or, if it is gone for good, restart this member"
        ))
    } else if let Some(cluster) = observation.querying_cluster {
        format!(
            "waiting, because cluster {cluster} is looking for this member, but none of its members responds at a \
             listed URL; the list must name at least one of its running members"
        )
    } else if !observation.has_listened {
        "listening for an existing cluster".into()
    } else {
        observation.password_error.clone()?
    })
}

/// Lets the first listed member create the cluster, once all others have agreed.
fn bootstrap(observation: &Observation, list: &MemberList, local_entry: &ListedMember) -> NextStep {
    let settings = &observation.settings;
    let peer_responses = &observation.peer_responses;
    let terms = BootstrapTerms {
        first: list.0[0].name.clone(),
        restores: settings.snapshot_file.is_some(),
        has_root_password: settings.root_password_file.is_some(),
    };
    let others = list
        .0
        .iter()
        .filter(|listed_member| *listed_member != local_entry);
    let objections: Vec<_> = others
        .filter_map(|listed_member| objection(listed_member, list, &terms, peer_responses))
        .collect();
    let text = if terms.first != local_entry.name {
        format!(
            "no cluster was found at the listed URLs; waiting for one to respond, or for {} to bootstrap a new one",
            terms.first
        )
    } else if objections.is_empty() {
        return match &settings.snapshot_file {
            Some(path) => NextStep::Restore(path.clone(), MemberList(vec![local_entry.clone()])),
            None => NextStep::Bootstrap(Some(list.clone())),
        };
    } else {
        format!(
            "no cluster was found at the listed URLs; waiting for the other members: {}",
            objections.join("; ")
        )
    };
    NextStep::Wait(State::Empty(terms), text)
}

/// Returns why a listed member stands in the way of a new cluster, if it does.
fn objection(
    listed_member: &ListedMember,
    list: &MemberList,
    local_terms: &BootstrapTerms,
    peer_responses: &PeerResponses,
) -> Option<String> {
    let name = &listed_member.name;
    let report = match peer_responses.response_for(&listed_member.urls) {
        Response::Unreachable(error) => return Some(format!("{name} does not respond ({error})")),
        Response::Unsupported(_) => return Some(format!("{name} runs without --members-file")),
        Response::Report(report) => report,
    };
    let reason = match &report.state {
        _ if report.list != Some(list.digest()) => "has a different members file",
        State::Empty(terms) if terms.first != local_terms.first => "lists a different member first",
        State::Empty(terms) if terms.restores && !local_terms.restores => {
            "has --initial-snapshot-file, which this member needs too"
        }
        State::Empty(terms) if terms.has_root_password != local_terms.has_root_password => {
            "differs in --initial-root-password-file, which all members need or none"
        }
        State::Empty(_) => return None,
        _ => "has not agreed to a new cluster; its log says why",
    };
    Some(format!("{name} {reason}"))
}

#[cfg(test)]
mod tests;
