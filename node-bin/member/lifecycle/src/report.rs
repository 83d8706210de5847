//! The report that each process publishes on its peer port, and the queries that collect the reports of its peers.
//!
//! Reports are JSON, and members of different releases exchange them, so fields are never renamed or removed.
//! Invariant: a report counts only for a URL that its sender advertises, because a stale DNS record can lead to an
//! unrelated pod with the same name.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use http::StatusCode;
use kvstore::membership::Member;
use node_config::url;
use node_member_core::{
    backend::ServerBackend,
    bootstrap::{
        dropped_members,
        dropper_check::{DropperCheck, reported_rank},
        join,
    },
    peers::{
        endpoints::REPORT_PATH,
        peer_client::{HttpGet, PeerClient},
    },
    readiness::ReadinessGate,
    server::RunningMember,
};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;
use transport_core::{ClusterId, MemberId};

use super::{
    data_dir::Conflicts, error::HealError, list::MemberList, stored::membership_index,
    view::has_started,
};

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Report {
    pub name: String,
    pub urls: Vec<String>,
    /// The digest of the sender's list, or `None` if its file is unusable.
    pub list: Option<String>,
    pub state: State,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum State {
    /// The process has no usable data, and asks for nothing yet.
    Waiting,
    /// The process is empty, has found no cluster, and agrees to a new one.
    Empty(BootstrapTerms),
    /// The process has no usable data, and asks to be added in place of any member that has its URLs.
    Joining(JoinRequest),
    Running(MemberState),
}

/// What the members must agree on, in addition to the list, before a cluster is bootstrapped.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct BootstrapTerms {
    /// The name of the first listed member, which creates the cluster.
    pub first: String,
    pub restores: bool,
    pub has_root_password: bool,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub cluster: u64,
    /// A random ID that exists only in the memory of the waiting process, which proves that it has never started.
    pub id: u64,
    /// Whether the process has lost a member's data, as opposed to being new or having been removed.
    pub is_healing: bool,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct MemberState {
    pub cluster: u64,
    pub id: u64,
    pub leader: Option<u64>,
    /// Whether the member has no local fault, such as a full disk or a corrupt database.
    pub is_healthy: bool,
    /// Whether it has passed the checks after its start, and may be serving clients.
    pub is_admitted: bool,
    /// Whether it is a learner that has caught up and compared its hash.
    pub is_verified: bool,
    /// Whether its log has no entries from an elected leader.
    pub is_pristine: bool,
    /// Whether it has applied the removal of the member that asked.
    pub has_removed_asker: bool,
    /// Whether it has done so with `--force-new-cluster`.
    pub has_dropped_asker: bool,
    /// Its [`reported_rank`], if it has dropped the member that asked.
    pub rank: Option<u64>,
    #[serde(with = "etcd_format")]
    pub members: Vec<Member>,
    /// Whether it is the leader, and a quorum has confirmed that `members` is current.
    pub is_confirmed_leader: bool,
    /// The members that have acknowledged no entry to this leader.
    pub unheard: Vec<u64>,
    pub database_bytes: u64,
    /// See [`membership_index`].
    pub membership_index: u64,
    /// Whether no other cluster holds it back, so that it may be admitted at any moment.
    pub is_unopposed: bool,
    pub conflicts: Conflicts,
}

/// The results of the checks that a running member has made since its start.
#[derive(Clone, Default)]
pub(super) struct Checks {
    /// The membership index in its files. The applied one is lower until the WAL has been replayed.
    pub stored_index: u64,
    /// The members' peer URLs in its files.
    pub stored_urls: BTreeSet<String>,
    pub is_opposed: bool,
    pub conflicts: Conflicts,
    pub is_verified: bool,
}

impl Checks {
    pub(super) fn membership_index(&self, member: &RunningMember) -> u64 {
        membership_index(&member.reader.membership()).max(self.stored_index)
    }
}

impl Report {
    pub(super) async fn for_running_member(
        member: &RunningMember,
        gate: &ReadinessGate,
        list: Option<Arc<MemberList>>,
        checks: &Mutex<Checks>,
        requester: MemberId,
    ) -> Report {
        let config = &member.config;
        let status = member.node.status();
        let confirm_leadership = async {
            member.is_leader().then_some(())?;
            member.wait_linearizable().await.ok()?;
            Some(member.node.current_progress().await)
        };
        let progress = timeout(config.election_timeout(), confirm_leadership).await;
        let progress = progress.ok().flatten().unwrap_or_default();
        let has_removed_requester = member.reader.is_removed(requester);
        let has_dropped_requester =
            has_removed_requester && dropped_members::has_dropped(config, requester).await;
        let rank = if has_dropped_requester {
            Some(reported_rank(member).await)
        } else {
            None
        };
        let members = member.reader.members();
        let local = members.iter().filter(|local| local.id == member.id());
        let mut urls = url::strings(&config.advertise_peer_urls);
        urls.extend(local.flat_map(|local| local.peer_urls.clone()));
        let unacknowledged = progress.iter().filter(|(_, matched)| *matched == 0);
        let checks = checks.lock().clone();
        let state = MemberState {
            cluster: member.ids.cluster_id.0,
            id: member.id().0,
            leader: status.leader.map(|id| id.0),
            is_healthy: member.fault().is_none(),
            is_admitted: gate.blocked_reason().is_none(),
            is_verified: checks.is_verified,
            membership_index: checks.membership_index(member),
            is_unopposed: !checks.is_opposed,
            conflicts: checks.conflicts,
            // The entries that add the initial members have term 1.
            is_pristine: member.node.last_term() == u64::from(!members.is_empty())
                && !members.iter().any(has_started),
            has_removed_asker: has_removed_requester,
            has_dropped_asker: has_dropped_requester,
            rank,
            is_confirmed_leader: !progress.is_empty() && member.node.status().term == status.term,
            unheard: unacknowledged.map(|(id, _)| id.0).collect(),
            database_bytes: member.reader.size(),
            members,
        };
        Report {
            name: config.name.clone(),
            urls,
            list: list.map(|list| list.digest()),
            state: State::Running(state),
        }
    }

    pub(super) fn json(&self) -> Vec<u8> {
        // Cannot fail: a report consists of strings, numbers and lists.
        serde_json::to_vec(self).unwrap_or_default()
    }
}

/// What was found at a peer URL.
#[derive(Clone, Debug)]
pub(super) enum Response {
    /// There was no usable response, for the given reason.
    Unreachable(String),
    /// A member that runs etcd, an earlier release, or without `--members-file`.
    Unsupported(ClusterId),
    Report(Report),
}

impl Response {
    pub(super) fn state(&self) -> Option<&State> {
        match self {
            Response::Report(report) => Some(&report.state),
            _ => None,
        }
    }

    pub(super) fn running(&self) -> Option<&MemberState> {
        match self.state()? {
            State::Running(state) => Some(state),
            _ => None,
        }
    }

    pub(super) fn is_missing(&self) -> bool {
        matches!(self, Response::Unreachable(_))
    }

    /// Whether this is a member that may be serving clients.
    pub(super) fn is_admitted(&self) -> bool {
        matches!(self, Response::Unsupported(_))
            || self.running().is_some_and(|state| state.is_admitted)
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        match self {
            Response::Unsupported(cluster) => Some(*cluster),
            _ => Some(ClusterId(self.running()?.cluster)),
        }
    }
}

/// The responses from one round of requests, keyed by peer URL.
#[derive(Clone, Default)]
pub(super) struct PeerResponses(pub BTreeMap<String, Response>);

impl PeerResponses {
    /// Queries every other member, and every other entry in the list.
    pub(super) async fn query_from_member(
        member: &RunningMember,
        list: Option<&MemberList>,
    ) -> PeerResponses {
        let config = &member.config;
        let mut peer_responses = PeerResponses::default();
        let listed_members = list.iter().flat_map(|list| &list.0);
        let listed_member =
            listed_members.filter(|listed_member| listed_member.name != config.name);
        let mut urls: BTreeSet<_> = listed_member
            .flat_map(|listed_member| listed_member.urls.clone())
            .collect();
        let mut others = member.reader.members();
        others.retain(|other| other.id != member.id());
        urls.extend(others.into_iter().flat_map(|other| other.peer_urls));
        let request_timeout = config.peer_dial_timeout();
        peer_responses
            .query(&member.peers, urls, member.id(), request_timeout)
            .await;
        // A separately recovered member with a lower rank has to give way, so nothing that it reports counts.
        for response in peer_responses.0.values_mut() {
            if let Some(&MemberState {
                id,
                rank: Some(rank),
                ..
            }) = response.running()
                && DropperCheck::of(member).outranks(MemberId(id), rank).await
            {
                *response = Response::Unreachable("it belongs to an abandoned recovery".into());
            }
        }
        peer_responses
    }

    /// Queries the URLs that have not been queried yet.
    pub(super) async fn query(
        &mut self,
        peers: &PeerClient,
        mut urls: BTreeSet<String>,
        requester: MemberId,
        request_timeout: Duration,
    ) {
        urls.retain(|url| !self.0.contains_key(url));
        let query_url = |url: String| async move {
            let response = fetch_report(peers, &url, requester, request_timeout).await;
            (url, response.unwrap_or_else(Response::Unreachable))
        };
        let queries: Vec<_> = urls.into_iter().map(query_url).collect();
        self.0.extend(join_all(queries).await);
    }

    /// Returns the best response from a member's URLs.
    pub(super) fn response_for(&self, urls: &[String]) -> &Response {
        static NOT_QUERIED: Response = Response::Unreachable(String::new());
        let responses = urls.iter().filter_map(|url| self.0.get(url));
        let rank =
            |response: &&Response| (response.cluster().is_some(), response.state().is_some());
        responses.max_by_key(rank).unwrap_or(&NOT_QUERIED)
    }

    pub(super) fn running_in(&self, cluster: ClusterId) -> impl Iterator<Item = &MemberState> {
        let states = self.0.values().filter_map(Response::running);
        states.filter(move |state| state.cluster == cluster.0)
    }

    pub(super) fn confirms_removal(&self, cluster: ClusterId) -> bool {
        self.running_in(cluster)
            .any(|state| state.has_removed_asker)
    }

    /// Fails if a member has removed the requester with `--force-new-cluster`.
    pub(super) fn check_not_dropped(&self, cluster: ClusterId) -> Result<(), HealError> {
        let forced_member = self
            .running_in(cluster)
            .find(|state| state.has_dropped_asker);
        forced_member.map_or(Ok(()), |state| Err(HealError::Dropped(MemberId(state.id))))
    }

    /// Deletes the conflict at `url` from every report.
    pub(super) fn remove_conflicts_at(&mut self, url: &str) {
        for response in self.0.values_mut() {
            if let Response::Report(report) = response
                && let State::Running(state) = &mut report.state
            {
                state.conflicts.remove(url);
            }
        }
    }

    /// Whether a cluster has yielded to another: one of its members has recorded a conflict, and none is admitted.
    pub(super) fn has_yielded(&self, cluster: ClusterId) -> bool {
        let mut members = self
            .0
            .values()
            .filter(|response| response.cluster() == Some(cluster));
        self.running_in(cluster)
            .any(|state| !state.conflicts.is_empty())
            && !members.any(Response::is_admitted)
    }

    /// Returns the cluster that a process without data finds at the listed URLs, preferring one that has not yielded.
    pub(super) fn listed_cluster(&self, list: &MemberList) -> Option<ClusterId> {
        let clusters = list
            .0
            .iter()
            .filter_map(|listed_member| self.response_for(&listed_member.urls).cluster());
        clusters.min_by_key(|id| self.has_yielded(*id))
    }

    /// Whether `other` stands in the way of `local_cluster`. Two clusters that have both yielded still oppose each other.
    pub(super) fn opposes(&self, other: ClusterId, local_cluster: ClusterId) -> bool {
        other != local_cluster && (!self.has_yielded(other) || self.has_yielded(local_cluster))
    }

    /// Describes a listed member of a cluster that opposes `local_cluster`, if there is one.
    pub(super) fn describe_other_cluster(
        &self,
        list: &MemberList,
        local_cluster: ClusterId,
    ) -> Option<String> {
        list.0.iter().find_map(|listed_member| {
            let other = self.response_for(&listed_member.urls).cluster().filter(|id| self.opposes(*id, local_cluster))?;
            Some(format!(
                "the listed members belong to two clusters, {local_cluster} and {other} ({} at {}). Restart the members of \
                 the unwanted cluster with their data and WAL directories moved aside",
                listed_member.name,
                listed_member.urls.join(",")
            ))
        })
    }
}

async fn fetch_report(
    peers: &PeerClient,
    url: &str,
    requester: MemberId,
    request_timeout: Duration,
) -> Result<Response, String> {
    let response = peers
        .get(&format!("{url}{REPORT_PATH}{requester}"), request_timeout)
        .await?;
    let (advertised_urls, response) = if response.status() == StatusCode::OK {
        let report: Report = serde_json::from_slice(response.body())
            .map_err(|_| "the response is not a member's report")?;
        (report.urls.clone(), Response::Report(report))
    } else {
        let cluster = join::fetch_cluster(peers, url, request_timeout).await;
        let cluster = cluster.ok_or_else(|| format!("status {}", response.status()))?;
        let urls = cluster
            .members
            .into_iter()
            .flat_map(|member| member.peer_urls);
        (urls.collect(), Response::Unsupported(cluster.id))
    };
    if !advertised_urls
        .iter()
        .any(|advertised_url| advertised_url == url)
    {
        return Err("the server at this URL advertises a different peer URL".into());
    }
    Ok(response)
}

/// Serializes members as `/members` does.
mod etcd_format {
    use kvstore::membership::{Member, json};
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
    use serde_json::Value;

    pub(super) fn serialize<S: Serializer>(
        members: &[Member],
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        let value = serde_json::from_slice::<Value>(json::members(members).as_ref());
        value.map_err(ser::Error::custom)?.serialize(serializer)
    }

    pub(super) fn deserialize<'d, D: Deserializer<'d>>(
        deserializer: D,
    ) -> Result<Vec<Member>, D::Error> {
        let text = Value::deserialize(deserializer)?.to_string();
        json::parse_members(text.as_bytes()).map_err(de::Error::custom)
    }
}
