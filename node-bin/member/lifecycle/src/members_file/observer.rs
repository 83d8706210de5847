//! Collects the facts for the startup decision from the listed members.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use transport_core::{ClusterId, MemberId};

use super::{MembersFile, root_user};
use crate::{
    client::ClusterClient,
    data::DataState,
    decision::{LocalState, members_file::Observation},
    listener::{LISTEN_DURATION, PassiveListener},
    report::{PeerResponses, State},
};

pub(crate) struct Observer<'a> {
    mode: &'a MembersFile,
    pub observation: Observation,
    /// When the current list was loaded. A running cluster that receives the same list contacts this process.
    listening_since: Instant,
    /// The URLs at which this process has seen a cluster that it could join, and no empty member since.
    observed_clusters: BTreeMap<String, ClusterId>,
}

impl<'a> Observer<'a> {
    pub(crate) fn new(mode: &'a MembersFile) -> Self {
        Observer {
            mode,
            observation: Observation::new(mode.settings.clone(), mode.file.current(), random_id()),
            listening_since: Instant::now(),
            observed_clusters: BTreeMap::new(),
        }
    }

    /// Runs one round of queries.
    pub(crate) async fn observe(
        &mut self,
        local: &LocalState,
        client: &ClusterClient,
        listener: &PassiveListener,
    ) -> &Observation {
        let config = &self.mode.cx.config;
        let list = self.mode.file.wait_until_loaded().await;
        if list != self.observation.list {
            self.listening_since = Instant::now();
        }
        let observation = &mut self.observation;
        *observation = Observation::new(observation.settings.clone(), list, observation.new_id);
        let peers = client.peers();
        let timeout = config.peer_dial_timeout();
        if let (DataState::OtherUrls(ids, _), Ok(list)) = (&local.data, &observation.list) {
            let others = list
                .0
                .iter()
                .filter(|listed_member| listed_member.name != config.name);
            let urls: Vec<_> = others
                .flat_map(|listed_member| listed_member.urls.clone())
                .collect();
            let query = observation.wal_id_responses.query(
                peers,
                urls.iter().cloned().collect(),
                ids.node_id,
                timeout,
            );
            observation.member_lists = tokio::join!(client.fetch_member_lists(&urls), query)
                .0
                .collect();
            if !observation
                .wal_id_responses
                .confirms_removal(ids.cluster_id)
            {
                return observation;
            }
        }
        let (Ok((list, local_entry)), Ok(known_cluster)) =
            (observation.entry(config), local.cluster(config))
        else {
            return observation;
        };
        let list = list.clone();
        let local_entry = local_entry.clone();
        let mut urls: BTreeSet<_> = list
            .0
            .iter()
            .flat_map(|listed_member| listed_member.urls.clone())
            .collect();
        urls.retain(|url| !local_entry.urls.contains(url));
        observation
            .peer_responses
            .query(peers, urls.clone(), observation.new_id, timeout)
            .await;

        if let Some(cluster) = known_cluster.or(observation.peer_responses.listed_cluster(&list)) {
            // The list may omit the leader.
            urls.extend(
                member_urls(&observation.peer_responses, cluster)
                    .filter(|url| !local_entry.urls.contains(url)),
            );
            observation
                .peer_responses
                .query(peers, urls.clone(), observation.new_id, timeout)
                .await;
            for (url, response) in &observation.peer_responses.0 {
                if response.cluster() == Some(cluster) {
                    self.observed_clusters.insert(url.clone(), cluster);
                }
            }
            if observation.peer_responses.confirms_removal(cluster) {
                observation.new_id = random_id();
            }
            if let (DataState::Removed, Some(owner)) = (&local.data, local.wal_ids) {
                observation
                    .wal_id_responses
                    .query(peers, urls, owner.node_id, timeout)
                    .await;
            }
            return observation;
        }

        observation.has_listened = self.listening_since.elapsed() >= LISTEN_DURATION;
        let observed_urls = self.observed_clusters.keys().cloned().collect();
        observation
            .peer_responses
            .query(peers, observed_urls, observation.new_id, timeout)
            .await;
        for (url, response) in &observation.peer_responses.0 {
            if let Some(State::Empty(_)) = response.state() {
                self.observed_clusters.remove(url);
            }
        }
        for request in listener.recent_requests() {
            let (members, sources) = client.members(request.cluster, request.urls).await;
            if members.iter().any(|member| local_entry.shares_url(member)) {
                self.observed_clusters
                    .extend(sources.into_iter().map(|url| (url, request.cluster)));
            } else if members.is_empty() {
                observation.unreachable_cluster = Some(request.cluster);
                break;
            }
        }
        observation.earlier_cluster = self.observed_clusters.clone().pop_first();
        observation.querying_cluster = listener.querying_cluster();
        if let Some(path) = &observation.settings.root_password_file {
            observation.password_error = root_user::read_password(path).await.err();
        }
        observation
    }
}

fn member_urls(peer_responses: &PeerResponses, cluster: ClusterId) -> impl Iterator<Item = String> {
    let members = peer_responses
        .running_in(cluster)
        .flat_map(|state| &state.members);
    members.flat_map(|member| member.peer_urls.clone())
}

fn random_id() -> MemberId {
    MemberId(rand::random_range(1..=u64::MAX))
}
