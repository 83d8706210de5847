//! Collects the facts for the startup decision from the members in the flags, and from those that connect.

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
};

use node_config::{Config, cluster::InitialCluster};
use node_member_core::bootstrap::boot;
use raft_node::DurableLogError;
use tokio::time::Instant;
use transport_core::ClusterId;

use crate::{
    client::ClusterClient,
    decision::{
        LocalState,
        self_healing::{Observation, is_new},
    },
    error::HealError,
    listener::{LISTEN_DURATION, PassiveListener},
    view::has_started,
};

pub(crate) struct Observer<'a> {
    config: &'a Config,
    /// The other members' peer URLs from the flags.
    configured_urls: Vec<String>,
    observation: Observation,
    listening_since: Instant,
    has_logged_corruption: bool,
}

impl<'a> Observer<'a> {
    pub(crate) async fn new(config: &'a Config, local: &LocalState) -> Result<Self, HealError> {
        let is_new = is_new(config, local);
        if let Some(snapshot) = local.rescue_snapshot.clone().filter(|_| is_new) {
            tracing::warn!("{}", DurableLogError::Rescued(snapshot));
        }
        let initial_cluster = if (is_new && local.rescue_snapshot.is_none())
            || matches!(local.cluster(config), Ok(None))
        {
            boot::resolve_initial_cluster(config).await?
        } else {
            // Avoid the discovery service, which may no longer exist.
            InitialCluster::parse(&config.initial_cluster).unwrap_or_default()
        };
        let members = initial_cluster.members(&config.initial_cluster_token);
        Ok(Observer {
            config,
            configured_urls: initial_cluster.remote_urls(&config.name),
            observation: Observation {
                derived_cluster: InitialCluster::cluster_id(&members.unwrap_or_default()),
                ..Observation::default()
            },
            listening_since: Instant::now(),
            has_logged_corruption: local.finding().is_some(),
        })
    }

    /// Runs one round of queries.
    pub(crate) async fn observe(
        &mut self,
        local: &LocalState,
        client: &ClusterClient,
        listener: &PassiveListener,
    ) -> Result<&Observation, HealError> {
        let observation = &mut self.observation;
        *observation = Observation {
            derived_cluster: observation.derived_cluster,
            observed_urls: mem::take(&mut observation.observed_urls),
            has_listened: self.listening_since.elapsed() >= LISTEN_DURATION,
            ..Observation::default()
        };
        listener.report_empty(local.is_empty() && !local.is_healing);
        if let Some(record) = local.record.as_ref().filter(|_| local.is_healing) {
            let cluster = ClusterId(record.cluster_id);
            let (members, _) = client.members(cluster, record.others.clone()).await;
            observation.view = client.fetch_view(cluster, members).await;
            return Ok(observation);
        }
        let (Ok(known_cluster), requests) =
            (local.cluster(self.config), listener.recent_requests())
        else {
            return Ok(observation);
        };
        if known_cluster.is_none() {
            observation.configured_clusters = client
                .fetch_member_lists(&self.configured_urls)
                .await
                .map(|list| list.id)
                .collect();
        }
        let requests_from = |cluster: ClusterId| {
            requests
                .iter()
                .filter(move |request| request.cluster == cluster)
        };
        let mut candidates: BTreeSet<_> = requests.iter().map(|request| request.cluster).collect();
        candidates.extend(&observation.configured_clusters);
        candidates.insert(known_cluster.unwrap_or(observation.derived_cluster));
        let mut lists = BTreeMap::new();
        for cluster in candidates {
            let mut urls = self.configured_urls.clone();
            urls.extend(requests_from(cluster).flat_map(|request| request.urls.clone()));
            let (members, sources) = client.members(cluster, urls).await;
            if !client.filter_matching_local(&members).await?.is_empty() {
                observation.listing_clusters.insert(cluster);
                lists.insert(cluster, (members, sources));
            }
        }
        let own_clusters = observation.own_clusters(known_cluster);
        if own_clusters.is_empty() && is_new(self.config, local) {
            observation.observed_urls = client
                .non_empty_urls(&observation.observed_urls, None)
                .await;
        }
        let sources = own_clusters.iter().flat_map(|cluster| &lists[cluster].1);
        let requester_urls =
            requests_from(observation.derived_cluster).flat_map(|request| &request.urls);
        observation
            .observed_urls
            .extend(sources.chain(requester_urls).cloned());
        observation.observed_urls.sort();
        observation.observed_urls.dedup();
        let agrees_to_bootstrap = observation.agrees_to_bootstrap(self.config, local);
        listener.offer_bootstrap(
            (agrees_to_bootstrap && observation.has_listened)
                .then_some(observation.derived_cluster),
        );
        if let [cluster] = own_clusters[..] {
            let (members, _) = lists.remove(&cluster).unwrap_or_default();
            observation.view = client.fetch_view(cluster, members).await;
            observation.matching_members = client
                .filter_matching_local(&observation.view.members)
                .await?;
            observation.expected_ids = requests_from(cluster).map(|request| request.to).collect();
        } else if agrees_to_bootstrap {
            observation.non_empty_urls = client
                .non_empty_urls(&self.configured_urls, Some(observation.derived_cluster))
                .await;
        }
        if !self.has_logged_corruption && observation.matching_members.iter().any(has_started) {
            let reason = "there is no WAL, but this member has run before";
            tracing::error!(reason, "this member's data is damaged");
            self.has_logged_corruption = true;
        }
        Ok(observation)
    }
}
