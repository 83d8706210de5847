//! Collects the facts for the startup decision from the listed members.

use std::collections::{BTreeMap, BTreeSet};

use tokio::time::Instant;
use transport_core::{ClusterId, MemberId};

use super::{MembersFile, root_user};
use crate::{
    client::ClusterClient,
    data::Data,
    decision::{Local, members_file::Observation},
    listener::{LISTEN, PassiveListener},
    report::{State, Survey},
};

pub(crate) struct Observer<'a> {
    mode: &'a MembersFile,
    pub seen: Observation,
    /// When the current list was loaded. A running cluster that receives the same list contacts this process.
    listening_since: Instant,
    /// The URLs at which this process has seen a cluster that it could join, and no empty member since.
    sightings: BTreeMap<String, ClusterId>,
}

impl<'a> Observer<'a> {
    pub(crate) fn new(mode: &'a MembersFile) -> Self {
        Observer {
            mode,
            seen: Observation::new(mode.settings.clone(), mode.file.current(), random_id()),
            listening_since: Instant::now(),
            sightings: BTreeMap::new(),
        }
    }

    /// Runs one round of queries.
    pub(crate) async fn observe(
        &mut self,
        local: &Local,
        client: &ClusterClient,
        listener: &PassiveListener,
    ) -> &Observation {
        let config = &self.mode.cx.config;
        let list = self.mode.file.loaded().await;
        if list != self.seen.list {
            self.listening_since = Instant::now();
        }
        let seen = &mut self.seen;
        *seen = Observation::new(seen.settings.clone(), list, seen.new_id);
        let peers = client.peers();
        let within = config.peer_dial_timeout();
        if let (Data::OtherUrls(ids, _), Ok(list)) = (&local.data, &seen.list) {
            let others = list.0.iter().filter(|it| it.name != config.name);
            let urls: Vec<_> = others.flat_map(|it| it.urls.clone()).collect();
            let asking =
                seen.as_owner
                    .ask(peers, urls.iter().cloned().collect(), ids.node_id, within);
            seen.member_lists = tokio::join!(client.lists(&urls), asking).0.collect();
            if !seen.as_owner.confirms_removal(ids.cluster_id) {
                return seen;
            }
        }
        let (Ok((list, own)), Ok(named)) = (seen.entry(config), local.cluster(config)) else {
            return seen;
        };
        let list = list.clone();
        let own = own.clone();
        let mut urls: BTreeSet<_> = list.0.iter().flat_map(|it| it.urls.clone()).collect();
        urls.retain(|url| !own.urls.contains(url));
        seen.survey
            .ask(peers, urls.clone(), seen.new_id, within)
            .await;

        if let Some(cluster) = named.or(seen.survey.listed_cluster(&list)) {
            // The list may omit the leader.
            urls.extend(member_urls(&seen.survey, cluster).filter(|url| !own.urls.contains(url)));
            seen.survey
                .ask(peers, urls.clone(), seen.new_id, within)
                .await;
            for (url, response) in &seen.survey.0 {
                if response.cluster() == Some(cluster) {
                    self.sightings.insert(url.clone(), cluster);
                }
            }
            if seen.survey.confirms_removal(cluster) {
                seen.new_id = random_id();
            }
            if let (Data::Removed, Some(owner)) = (&local.data, local.owner) {
                seen.as_owner.ask(peers, urls, owner.node_id, within).await;
            }
            return seen;
        }

        seen.has_listened = self.listening_since.elapsed() >= LISTEN;
        let sighted = self.sightings.keys().cloned().collect();
        seen.survey.ask(peers, sighted, seen.new_id, within).await;
        for (url, response) in &seen.survey.0 {
            if let Some(State::Empty(_)) = response.state() {
                self.sightings.remove(url);
            }
        }
        for request in listener.recent() {
            let (members, sources) = client.members(request.cluster, request.urls).await;
            if members.iter().any(|member| own.shares_url(member)) {
                self.sightings
                    .extend(sources.into_iter().map(|url| (url, request.cluster)));
            } else if members.is_empty() {
                seen.unreachable = Some(request.cluster);
                break;
            }
        }
        seen.earlier_cluster = self.sightings.clone().pop_first();
        seen.surveyor = listener.surveyor();
        if let Some(path) = &seen.settings.root_password_file {
            seen.password_error = root_user::read_password(path).await.err();
        }
        seen
    }
}

fn member_urls(survey: &Survey, cluster: ClusterId) -> impl Iterator<Item = String> {
    let members = survey.running_in(cluster).flat_map(|state| &state.members);
    members.flat_map(|member| member.peer_urls.clone())
}

fn random_id() -> MemberId {
    MemberId(rand::random_range(1..=u64::MAX))
}
