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
        Local,
        self_healing::{Observation, is_new},
    },
    error::HealError,
    listener::{LISTEN, PassiveListener},
    view::has_started,
};

pub(crate) struct Observer<'a> {
    config: &'a Config,
    /// The other members' peer URLs from the flags.
    configured: Vec<String>,
    seen: Observation,
    listening_since: Instant,
    has_logged_damage: bool,
}

impl<'a> Observer<'a> {
    pub(crate) async fn new(config: &'a Config, local: &Local) -> Result<Self, HealError> {
        let is_new = is_new(config, local);
        if let Some(snapshot) = local.rescued.clone().filter(|_| is_new) {
            tracing::warn!("{}", DurableLogError::Rescued(snapshot));
        }
        let initial =
            if (is_new && local.rescued.is_none()) || matches!(local.cluster(config), Ok(None)) {
                boot::founders(config).await?
            } else {
                // Avoid the discovery service, which may no longer exist.
                InitialCluster::parse(&config.initial_cluster).unwrap_or_default()
            };
        let members = initial.members(&config.initial_cluster_token);
        Ok(Observer {
            config,
            configured: initial.remote_urls(&config.name),
            seen: Observation {
                derived: InitialCluster::cluster_id(&members.unwrap_or_default()),
                ..Observation::default()
            },
            listening_since: Instant::now(),
            has_logged_damage: local.finding().is_some(),
        })
    }

    /// Runs one round of queries.
    pub(crate) async fn observe(
        &mut self,
        local: &Local,
        client: &ClusterClient,
        listener: &PassiveListener,
    ) -> Result<&Observation, HealError> {
        let seen = &mut self.seen;
        *seen = Observation {
            derived: seen.derived,
            sightings: mem::take(&mut seen.sightings),
            has_listened: self.listening_since.elapsed() >= LISTEN,
            ..Observation::default()
        };
        listener.report_empty(local.is_empty() && !local.is_healing);
        if let Some(record) = local.record.as_ref().filter(|_| local.is_healing) {
            let cluster = ClusterId(record.cluster_id);
            let (members, _) = client.members(cluster, record.others.clone()).await;
            seen.view = client.view(cluster, members).await;
            return Ok(seen);
        }
        let (Ok(named), requests) = (local.cluster(self.config), listener.recent()) else {
            return Ok(seen);
        };
        if named.is_none() {
            seen.configured = client
                .lists(&self.configured)
                .await
                .map(|it| it.id)
                .collect();
        }
        let from = |cluster: ClusterId| requests.iter().filter(move |it| it.cluster == cluster);
        let mut candidates: BTreeSet<_> = requests.iter().map(|it| it.cluster).collect();
        candidates.extend(&seen.configured);
        candidates.insert(named.unwrap_or(seen.derived));
        let mut lists = BTreeMap::new();
        for cluster in candidates {
            let mut urls = self.configured.clone();
            urls.extend(from(cluster).flat_map(|it| it.urls.clone()));
            let (members, sources) = client.members(cluster, urls).await;
            if !client.matching(&members).await?.is_empty() {
                seen.listing.insert(cluster);
                lists.insert(cluster, (members, sources));
            }
        }
        let own = seen.own_clusters(named);
        if own.is_empty() && is_new(self.config, local) {
            seen.sightings = client.not_empty(&seen.sightings, None).await;
        }
        let sources = own.iter().flat_map(|cluster| &lists[cluster].1);
        let callers = from(seen.derived).flat_map(|it| &it.urls);
        seen.sightings.extend(sources.chain(callers).cloned());
        seen.sightings.sort();
        seen.sightings.dedup();
        let agrees = seen.agrees_to_bootstrap(self.config, local);
        listener.offer_bootstrap((agrees && seen.has_listened).then_some(seen.derived));
        if let [cluster] = own[..] {
            let (members, _) = lists.remove(&cluster).unwrap_or_default();
            seen.view = client.view(cluster, members).await;
            seen.matching = client.matching(&seen.view.members).await?;
            seen.expected = from(cluster).map(|it| it.to).collect();
        } else if agrees {
            seen.not_empty = client.not_empty(&self.configured, Some(seen.derived)).await;
        }
        if !self.has_logged_damage && seen.matching.iter().any(has_started) {
            let reason = "there is no WAL, but this member has run before";
            tracing::error!(reason, "this member's data is damaged");
            self.has_logged_damage = true;
        }
        Ok(seen)
    }
}
