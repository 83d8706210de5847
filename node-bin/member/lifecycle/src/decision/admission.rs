//! Decides whether a member that has started Raft with `--members-file` may serve clients.
//!
//! Invariant: neither silence nor an unusable file clears a conflict with another cluster.

use std::collections::BTreeSet;

use transport_core::ClusterId;

use crate::{
    data_dir::Conflicts,
    list::MemberList,
    report::{Response, State, Survey},
};

/// A starting member, and everything that the listed members have told it so far.
pub(crate) struct Applicant {
    cluster: ClusterId,
    /// Whether the operator has chosen this cluster with `--self-heal-cluster-id`, which overrides the records of
    /// earlier runs and of peers.
    is_pinned: bool,
    /// The latest response from each URL, which outlasts silence.
    known: Survey,
    /// The URLs that this member has seen in its list. Those with a conflict were listed when it was recorded.
    once_listed: BTreeSet<String>,
    pub conflicts: Conflicts,
}

impl Applicant {
    pub(crate) fn new(
        cluster: ClusterId,
        pinned: Option<ClusterId>,
        conflicts: Conflicts,
    ) -> Applicant {
        let is_pinned = pinned == Some(cluster);
        let conflicts = if is_pinned {
            Conflicts::new()
        } else {
            conflicts
        };
        Applicant {
            cluster,
            is_pinned,
            known: Survey::default(),
            once_listed: BTreeSet::new(),
            conflicts,
        }
    }

    pub(crate) fn has_heard_all(&self, list: &MemberList, own_name: &str) -> bool {
        list.0
            .iter()
            .all(|it| it.name == own_name || !self.known.at(&it.urls).is_silent())
    }

    /// Forgets the conflicts at URLs that the operator has deleted from the file, which holds `list`.
    ///
    /// A URL in `member_urls` belongs to this member's own cluster, so the other cluster has probably replaced this one.
    /// Its conflict is forgotten only if this cluster is serving anyway, which shows that the operator has chosen it.
    pub(crate) fn dismiss_unlisted(
        &mut self,
        list: &MemberList,
        member_urls: &BTreeSet<String>,
        survey: &Survey,
    ) {
        let listed: BTreeSet<_> = list.0.iter().flat_map(|it| it.urls.clone()).collect();
        let is_serving = survey.running_in(self.cluster).any(|peer| peer.is_admitted);
        self.once_listed.extend(self.conflicts.keys().cloned());
        for url in self.once_listed.difference(&listed) {
            if is_serving || !member_urls.contains(url) {
                self.conflicts.remove(url);
                // A peer that is running reports its record again, until its own file has changed too.
                self.known.forget_conflicts_at(url);
            }
        }
        self.once_listed.extend(listed);
    }

    /// Takes in one round of responses.
    pub(crate) fn observe(&mut self, list: &MemberList, survey: Survey) {
        let own = self.cluster;
        let peers = list
            .0
            .iter()
            .filter(|it| survey.at(&it.urls).cluster() == Some(own));
        let is_majority = 2 * (1 + peers.count()) > list.0.len();
        self.known.0.retain(|_, earlier| match earlier.running() {
            // A minority that is down must not keep the majority from starting.
            Some(peer) if peer.cluster == own.0 => !is_majority || !peer.conflicts.is_empty(),
            _ => true,
        });
        self.known
            .0
            .extend(survey.0.into_iter().filter(|(_, it)| !it.is_silent()));

        let known = &self.known;
        self.conflicts
            .retain(|url, _| !answers_for(known, url, own));
        for url in list.0.iter().flat_map(|listed| &listed.urls) {
            let admitted = known.0.get(url).filter(|it| it.is_admitted());
            if let Some(other) = admitted.and_then(Response::cluster).filter(|id| *id != own) {
                self.conflicts.insert(url.clone(), other.0);
            }
        }
    }

    /// Returns why another cluster keeps this member from serving, if one does.
    pub(crate) fn conflict(&self, list: &MemberList, has_served: bool) -> Option<String> {
        let own = self.cluster;
        let known = &self.known;
        // A peer's record counts too, because that peer's votes could give this member a quorum.
        let is_binding = known.has_yielded(own) && !self.is_pinned;
        let reported = known.running_in(own).flat_map(|peer| &peer.conflicts);
        let reported = reported.filter(|(url, _)| is_binding && !answers_for(known, url, own));
        if let Some((url, other)) = self.conflicts.iter().chain(reported).next() {
            let other = ClusterId(*other);
            return Some(format!(
                "the listed members belong to two clusters, {own} and {other}. Cluster {other} was serving first, at \
                 {url}, so this member stays out of service even if that URL stops responding. To unlist a stray \
                 server, or to choose one cluster, see \"Two clusters\" in the manual's page on --members-file"
            ));
        }
        known
            .other_cluster(list, own)
            .filter(|_| !(has_served && self.takes_precedence(list)))
    }

    /// Whether this member may start although another cluster is starting too, so that one stray volume cannot keep a
    /// working cluster from restarting. The other cluster's members must be held back by this same check, and must be
    /// fewer, so that they cannot reach the same conclusion.
    fn takes_precedence(&self, list: &MemberList) -> bool {
        let own = self.cluster;
        let known = &self.known;
        let responses = || list.0.iter().map(|listed| known.at(&listed.urls));
        let peers = responses().filter(|it| it.cluster() == Some(own));
        let foreign =
            || responses().filter(|it| it.cluster().is_some_and(|id| known.opposes(id, own)));
        foreign().all(|it| {
            it.running()
                .is_some_and(|it| !it.is_admitted && !it.is_unopposed)
        }) && 1 + peers.count() > foreign().count()
    }

    /// Describes a listed member of the same cluster whose membership is newer than `index`, if there is one.
    pub(crate) fn newer_membership(&self, list: &MemberList, index: u64) -> Option<String> {
        list.0.iter().find_map(|listed| {
            let peer = self.known.at(&listed.urls).running()?;
            (peer.cluster == self.cluster.0 && peer.membership_index > index).then(|| format!(
                "{} knows of membership changes that this member is missing; waiting to catch up. If this lasts, see \
                 \"Outdated data\" in the manual's page on --members-file",
                listed.name
            ))
        })
    }
}

/// Whether the process at `url` is a member of `cluster`, or asks to become one.
fn answers_for(survey: &Survey, url: &str, cluster: ClusterId) -> bool {
    survey
        .0
        .get(url)
        .is_some_and(|response| match response.state() {
            Some(State::Joining(request)) => request.cluster == cluster.0,
            _ => response.cluster() == Some(cluster),
        })
}
