//! Asks other members whether they have [dropped](super::dropped_members) this one.
//!
//! Two members that were recovered or forced at different times have dropped each other, and exchange no Raft messages. They
//! compare their ranks instead.
//!
//! Invariant: of two members that have dropped each other, the one with the higher rank is not fenced.

use std::{future::ready, sync::Arc};

use futures_util::{Stream, StreamExt, stream::FuturesUnordered};
use http::{StatusCode, Uri};
use kvstore::{Reader, membership::Member, offline::Epoch};
use node_config::{Config, cluster::InitialCluster};
use raft_node::wal::Metadata;
use serde_json::json;
use transport_core::MemberId;

use super::{
    dropped_members::{self, has_dropped, last_forced_start},
    join::BOOTSTRAP_TIMEOUT,
    lost_data::{self, LostData},
};
use crate::{
    peers::{
        endpoints::{CLUSTER_ID, DROPPED_PATH},
        peer_client::{HttpGet, PeerClient},
    },
    server::RunningMember,
};

/// A member that has dropped this one.
pub struct Dropper {
    /// The peer URL at which it runs.
    pub url: String,
    /// Whether this member [outranks](DropperCheck::outranks) it.
    pub is_outranked: bool,
}

/// What the check needs of a starting or running member.
#[derive(Clone, Copy)]
pub struct DropperCheck<'m> {
    /// Its configuration.
    pub config: &'m Arc<Config>,
    /// Its IDs.
    pub ids: Metadata,
    /// Its store.
    pub reader: &'m Reader,
    /// The term of its last entry.
    pub last_term: u64,
    /// The client for its peers.
    pub peers: &'m PeerClient,
}

impl<'m> DropperCheck<'m> {
    /// Returns the check for the current state of a running member.
    pub fn of(member: &'m RunningMember) -> Self {
        DropperCheck {
            config: &member.config,
            ids: member.ids,
            reader: &member.reader,
            last_term: member.node.last_term(),
            peers: &member.peers,
        }
    }

    /// A member that another one has joined has the highest rank. Otherwise, the rank is the Unix time of its last recovery, or
    /// of the last forced start that dropped a member.
    async fn rank(self) -> u64 {
        if self.has_started_peer() {
            return u64::MAX;
        }
        let forced_at = last_forced_start(self.config, self.ids.node_id).await;
        Epoch::of_term(self.last_term)
            .unix_seconds()
            .max(forced_at.unwrap_or(0))
    }

    /// Whether this member has dropped `id` too, and has the higher rank. A removal by a quorum is not enough, because the
    /// operator may have recovered the removed member since.
    pub async fn outranks(self, id: MemberId, its_rank: u64) -> bool {
        self.reader.is_removed(id)
            && has_dropped(self.config, id).await
            && its_rank < self.rank().await
    }

    /// Returns the URLs of the other members.
    fn peer_urls(self) -> impl Iterator<Item = String> {
        self.others().flat_map(|peer| peer.peer_urls)
    }

    /// Returns the URLs at which a member that this one has dropped may have been recovered too. They are no longer stored, so
    /// they come from `--initial-cluster`. A members file has its own check.
    pub async fn rival_urls(self) -> Vec<String> {
        let config = self.config;
        let cluster = InitialCluster::parse(&config.initial_cluster);
        let urls = cluster.map_or_default(|cluster| cluster.remote_urls(&config.name));
        let may_have_rivals = !urls.is_empty()
            && !config.has_members_file()
            && last_forced_start(config, self.ids.node_id).await.is_some();
        if may_have_rivals { urls } else { Vec::new() }
    }

    /// If no other member has joined this one, returns a dropper at one of these URLs that it does not outrank.
    pub async fn find_rival(self, urls: Vec<String>) -> Option<Dropper> {
        if self.has_started_peer() {
            return None;
        }
        let mut rivals = self
            .ask(urls, None)
            .filter(|dropper| ready(!dropper.is_outranked));
        rivals.next().await
    }

    /// Whether this member has dropped others, and none has joined it since. No quorum can have removed it then.
    pub async fn is_sole_survivor(self) -> bool {
        !self.has_started_peer()
            && (last_forced_start(self.config, self.ids.node_id).await).is_some()
    }

    /// Keeps this member from starting again, and returns the error with which it stops.
    pub async fn fence(self, dropper: &Dropper) -> LostData {
        let reason = dropped_members::reason(format!("at {}", dropper.url));
        lost_data::fence_dropped(self.config, self.ids.node_id, reason).await
    }

    fn others(self) -> impl Iterator<Item = Member> {
        let id = self.ids.node_id;
        self.reader
            .members()
            .into_iter()
            .filter(move |other| other.id != id)
    }

    /// Whether another member has started. One that was only added proves nothing.
    fn has_started_peer(self) -> bool {
        self.others().any(|other| !other.client_urls.is_empty())
    }

    /// Returns the droppers at these URLs, in the order of their responses. With a `term`, they include the members that
    /// have joined a dropper; see `respond`.
    fn ask(
        self,
        urls: impl IntoIterator<Item = String>,
        term: Option<u64>,
    ) -> impl Stream<Item = Dropper> + Unpin {
        let replies = urls.into_iter().map(|url| self.ask_one(url, term));
        FuturesUnordered::from_iter(replies).filter_map(ready)
    }

    async fn ask_one(self, url: String, term: Option<u64>) -> Option<Dropper> {
        let query = term.map_or_default(|term| format!("?term={term}"));
        let address = format!("{url}{DROPPED_PATH}{}{query}", self.ids.node_id);
        let response = self.peers.get(&address, BOOTSTRAP_TIMEOUT).await.ok()?;
        let cluster = response.headers().get(CLUSTER_ID)?;
        if response.status() != StatusCode::OK || *cluster != self.ids.cluster_id.to_string() {
            return None;
        }
        let is_outranked = match serde_json::from_slice(response.body()) {
            Ok((id, rank)) => self.outranks(MemberId(id), rank).await,
            Err(_) => false,
        };
        Some(Dropper { url, is_outranked })
    }
}

/// Applies the committed entries of a member that appears to have been removed, and returns the peer that has dropped it, if any.
pub async fn find_dropper(member: &RunningMember) -> Option<Dropper> {
    let check = DropperCheck::of(member);
    let urls = Vec::from_iter(check.peer_urls());
    // A member without entries has nothing to protect, and may have been added after the recovery.
    let term = Some(check.last_term).filter(|term| *term > 0);
    let mut droppers = check.ask(urls.clone(), term);
    let (dropper, ()) = tokio::join!(droppers.next(), member.node.finish_removal());
    if dropper.is_some() {
        return dropper;
    }
    // The transport connects to a new member before the store lists it.
    let new_urls = check.peer_urls().filter(|url| !urls.contains(url));
    check.ask(new_urls, term).next().await
}

/// Returns the rank that a running member reports. A rebuilt cluster without a leader claims none, so that it does not stop the
/// only member that serves.
pub async fn reported_rank(member: &RunningMember) -> u64 {
    let check = DropperCheck::of(member);
    if check.has_started_peer() && member.node.status().leader.is_none() {
        return 0;
    }
    check.rank().await
}

/// Returns the body of the response if this is the request of a dropped member.
///
/// A member that has joined after a recovery has no markers, but knows that a removed member whose last term is from an
/// earlier epoch has not taken part since.
pub(crate) async fn respond(member: &RunningMember, uri: &Uri) -> Option<String> {
    let id = uri.path().strip_prefix(DROPPED_PATH)?.parse().ok()?;
    let its_term = uri
        .query()
        .and_then(|query| query.strip_prefix("term=")?.parse().ok());
    let epoch = Epoch::of_term(member.node.last_term());
    let is_dropped = member.reader.is_removed(id)
        && (its_term.is_some_and(|term| Epoch::of_term(term) < epoch)
            || has_dropped(&member.config, id).await);
    if !is_dropped {
        return None;
    }
    Some(json!([member.id().0, reported_rank(member).await]).to_string())
}
