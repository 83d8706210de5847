//! Decides whether a member that has started Raft with `--members-file` may serve clients.
//!
//! Invariant: neither a missing response nor an unusable file clears a conflict with another cluster.

use std::collections::BTreeSet;

use transport_core::ClusterId;

use crate::{
    data_dir::Conflicts,
    list::MemberList,
    report::{PeerResponses, Response, State},
};

/// A starting member, and everything that the listed members have reported to it so far.
pub(crate) struct AdmissionCheck {
    cluster: ClusterId,
    /// Whether the operator has chosen this cluster with `--self-heal-cluster-id`, which overrides the records of
    /// earlier runs and of peers.
    is_pinned: bool,
    /// The latest response from each URL. It is retained when the URL stops responding.
    last_responses: PeerResponses,
    /// The URLs that this member has seen in its list. Those with a conflict were listed when it was recorded.
    previously_listed: BTreeSet<String>,
    pub conflicts: Conflicts,
}

impl AdmissionCheck {
    pub(crate) fn new(
        cluster: ClusterId,
        pinned: Option<ClusterId>,
        conflicts: Conflicts,
    ) -> AdmissionCheck {
        let is_pinned = pinned == Some(cluster);
        let conflicts = if is_pinned {
            Conflicts::new()
        } else {
            conflicts
        };
        AdmissionCheck {
            cluster,
            is_pinned,
            last_responses: PeerResponses::default(),
            previously_listed: BTreeSet::new(),
            conflicts,
        }
    }

    pub(crate) fn have_all_responded(&self, list: &MemberList, local_name: &str) -> bool {
        list.0.iter().all(|member| {
            member.name == local_name
                || !self.last_responses.response_for(&member.urls).is_missing()
        })
    }

    /// Discards the conflicts at URLs that the operator has deleted from the file, which holds `list`.
    ///
    /// A URL in `member_urls` belongs to this member's own cluster, so the other cluster has probably replaced this
    /// one. Its conflict is discarded only if this cluster is serving anyway, which shows that the operator has chosen
    /// it.
    pub(crate) fn dismiss_unlisted(
        &mut self,
        list: &MemberList,
        member_urls: &BTreeSet<String>,
        peer_responses: &PeerResponses,
    ) {
        let listed_urls: BTreeSet<_> = list
            .0
            .iter()
            .flat_map(|member| member.urls.clone())
            .collect();
        let is_serving = peer_responses
            .running_in(self.cluster)
            .any(|peer| peer.is_admitted);
        self.previously_listed
            .extend(self.conflicts.keys().cloned());
        for url in self.previously_listed.difference(&listed_urls) {
            if is_serving || !member_urls.contains(url) {
                self.conflicts.remove(url);
                // A peer that is running reports its record again, until its own file has changed too.
                self.last_responses.remove_conflicts_at(url);
            }
        }
        self.previously_listed.extend(listed_urls);
    }

    /// Records one round of responses.
    pub(crate) fn observe(&mut self, list: &MemberList, peer_responses: PeerResponses) {
        let local_cluster = self.cluster;
        let peers = list.0.iter().filter(|member| {
            peer_responses.response_for(&member.urls).cluster() == Some(local_cluster)
        });
        let is_majority = 2 * (1 + peers.count()) > list.0.len();
        self.last_responses
            .0
            .retain(|_, earlier_response| match earlier_response.running() {
                // A minority that is down must not keep the majority from starting.
                Some(peer) if peer.cluster == local_cluster.0 => {
                    !is_majority || !peer.conflicts.is_empty()
                }
                _ => true,
            });
        self.last_responses.0.extend(
            peer_responses
                .0
                .into_iter()
                .filter(|(_, response)| !response.is_missing()),
        );

        let last_responses = &self.last_responses;
        self.conflicts
            .retain(|url, _| !belongs_to_cluster(last_responses, url, local_cluster));
        for url in list.0.iter().flat_map(|listed_member| &listed_member.urls) {
            let admitted_response = last_responses
                .0
                .get(url)
                .filter(|response| response.is_admitted());
            if let Some(other) = admitted_response
                .and_then(Response::cluster)
                .filter(|id| *id != local_cluster)
            {
                self.conflicts.insert(url.clone(), other.0);
            }
        }
    }

    /// Returns why another cluster keeps this member from serving, if one does.
    pub(crate) fn conflict(&self, list: &MemberList, has_served: bool) -> Option<String> {
        let local_cluster = self.cluster;
        let last_responses = &self.last_responses;
        // A peer's record counts too, because that peer's votes could give this member a quorum.
        let is_binding = last_responses.has_yielded(local_cluster) && !self.is_pinned;
        let reported_conflicts = last_responses
            .running_in(local_cluster)
            .flat_map(|peer| &peer.conflicts);
        let reported_conflicts = reported_conflicts.filter(|(url, _)| {
            is_binding && !belongs_to_cluster(last_responses, url, local_cluster)
        });
        if let Some((url, other)) = self.conflicts.iter().chain(reported_conflicts).next() {
            let other = ClusterId(*other);
            return Some(format!(
                "the listed members belong to two clusters, {local_cluster} and {other}. Cluster {other} was serving first, at \
                 {url}, so this member stays out of service even if that URL stops responding. To unlist a stray \
                 server, or to choose one cluster, see \"Two clusters\" in the manual's page on --members-file"
            ));
        }
        last_responses
            .describe_other_cluster(list, local_cluster)
            .filter(|_| !(has_served && self.takes_precedence(list)))
    }

    /// Whether this member may start although another cluster is starting too, so that one stray volume cannot keep a
    /// working cluster from restarting. The other cluster's members must be held back by this same check, and must be
    /// fewer, so that they cannot reach the same conclusion.
    fn takes_precedence(&self, list: &MemberList) -> bool {
        let local_cluster = self.cluster;
        let last_responses = &self.last_responses;
        let responses = || {
            list.0
                .iter()
                .map(|listed_member| last_responses.response_for(&listed_member.urls))
        };
        let peers = responses().filter(|response| response.cluster() == Some(local_cluster));
        let foreign_responses = || {
            responses().filter(|response| {
                response
                    .cluster()
                    .is_some_and(|id| last_responses.opposes(id, local_cluster))
            })
        };
        foreign_responses().all(|response| {
            response
                .running()
                .is_some_and(|peer| !peer.is_admitted && !peer.is_unopposed)
        }) && 1 + peers.count() > foreign_responses().count()
    }

    /// Describes a listed member of the same cluster whose membership is newer than `index`, if there is one.
    pub(crate) fn newer_membership(&self, list: &MemberList, index: u64) -> Option<String> {
        list.0.iter().find_map(|listed_member| {
            let peer = self.last_responses.response_for(&listed_member.urls).running()?;
            (peer.cluster == self.cluster.0 && peer.membership_index > index).then(|| format!(
                "{} knows of membership changes that this member is missing; waiting to catch up. If this lasts, see \
                 \"Outdated data\" in the manual's page on --members-file",
                listed_member.name
            ))
        })
    }
}

/// Whether the process at `url` is a member of `cluster`, or asks to become one.
fn belongs_to_cluster(peer_responses: &PeerResponses, url: &str, cluster: ClusterId) -> bool {
    peer_responses
        .0
        .get(url)
        .is_some_and(|response| match response.state() {
            Some(State::Joining(request)) => request.cluster == cluster.0,
            _ => response.cluster() == Some(cluster),
        })
}
