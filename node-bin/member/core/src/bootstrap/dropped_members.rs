//! Records which members a recovery or `--force-new-cluster` has dropped, in the marker files `member/ID.dropped`.
//!
//! No quorum has agreed to such a removal. The dropped members may hold writes that the new cluster is missing, and a
//! majority of them could revive the old cluster. A member that learns that it was dropped therefore fences itself.
//!
//! Two members that were recovered or forced at different times have dropped each other, and exchange no Raft messages. They compare
//! their [`rank`] instead. Invariant: the one with the higher rank is not fenced.

use std::{fmt::Display, future::ready, io};

use futures_util::{Stream, StreamExt, stream::FuturesUnordered};
use http::StatusCode;
use kvstore::offline::Epoch;
use node_config::{Config, cluster::InitialCluster};
use raft_node::disk::RealDisk;
use raft_node_runtime::marker::{Marker, MarkerKind};
use serde_json::json;
use transport_core::MemberId;

use super::join::BOOTSTRAP_TIMEOUT;
use crate::{
    peers::{
        endpoints::{CLUSTER_ID, DROPPED_PATH},
        peer_client::HttpGet,
    },
    server::RunningMember,
};

fn marker(config: &Config, id: MemberId) -> Marker<'static> {
    Marker::new(&RealDisk, &config.member_dir(), id, MarkerKind::Dropped)
}

/// Writes a marker for each of these members. This function blocks.
pub fn record(config: &Config, ids: impl IntoIterator<Item = MemberId>) -> io::Result<()> {
    // Unlike a recovery, a forced start does not record its time in the term.
    let now = node_go::clock::unix_time().as_secs();
    let text = format!("--force-new-cluster has removed this member at Unix time {now}\n");
    (ids.into_iter()).try_for_each(|id| marker(config, id).write(&text))
}

/// Whether this member has dropped `id`. A marker that cannot be examined counts as present.
pub async fn has_dropped(config: &Config, id: MemberId) -> bool {
    let marker = marker(config, id);
    let exists = tokio::task::spawn_blocking(move || marker.exists()).await;
    !matches!(exists, Ok(Ok(false)))
}

/// Decides which of two members that have dropped each other continues. One that has added a member is in use. Otherwise, the
/// later takeover is the operator's last decision, so the rank is its Unix time.
pub async fn rank(member: &RunningMember) -> u64 {
    if member.reader.members().len() > 1 {
        return u64::MAX;
    }
    let recovered_at = Epoch::of_term(member.node.last_term()).unix_seconds();
    let marker = marker(&member.config, member.id());
    let texts = tokio::task::spawn_blocking(move || marker.read_siblings()).await;
    let forced_at = |text: &String| text.split_whitespace().next_back()?.parse().ok();
    texts
        .iter()
        .flatten()
        .filter_map(forced_at)
        .fold(recovered_at, u64::max)
}

/// A member that has dropped this one.
pub struct Dropper {
    /// The peer URL at which it runs.
    pub url: String,
    /// Whether this member has dropped it too, and has the higher [`rank`].
    pub is_outranked: bool,
}

/// The body of the response to a member that this one has dropped.
pub(crate) async fn response_body(member: &RunningMember) -> String {
    json!([member.id().0, rank(member).await]).to_string()
}

/// Asks the peers of a member that appears to have been removed, and returns the one that has dropped it, if any.
pub async fn find_dropper(member: &RunningMember) -> Option<Dropper> {
    let mut peers = member.reader.members();
    peers.retain(|peer| peer.id != member.id());
    let urls = Vec::from_iter(peers.into_iter().flat_map(|peer| peer.peer_urls));
    ask(member, &urls).next().await
}

/// Returns the URLs at which a member that this one has dropped may have been recovered too. They are no longer stored, so
/// they come from `--initial-cluster`. A members file has its own check.
pub async fn rival_urls(config: &Config, id: MemberId) -> Vec<String> {
    let cluster = InitialCluster::parse(&config.initial_cluster);
    let urls = cluster.map_or_default(|cluster| cluster.remote_urls(&config.name));
    if urls.is_empty() || config.has_members_file() {
        return Vec::new();
    }
    let marker = marker(config, id);
    let dropped = tokio::task::spawn_blocking(move || marker.siblings()).await;
    if dropped.is_ok_and(|markers| !markers.is_empty()) {
        urls
    } else {
        Vec::new()
    }
}

/// If this member is the only one of its cluster, returns a dropper at one of these URLs that it does not outrank.
pub async fn find_rival(member: &RunningMember, urls: &[String]) -> Option<Dropper> {
    if member.reader.members().len() > 1 {
        return None;
    }
    let mut rivals = ask(member, urls).filter(|dropper| ready(!dropper.is_outranked));
    rivals.next().await
}

/// Returns the droppers at these URLs, in the order of their responses.
fn ask(member: &RunningMember, urls: &[String]) -> impl Stream<Item = Dropper> + Unpin {
    let replies = FuturesUnordered::from_iter(urls.iter().map(|url| ask_one(member, url)));
    replies.filter_map(ready)
}

async fn ask_one(member: &RunningMember, url: &str) -> Option<Dropper> {
    let address = format!("{url}{DROPPED_PATH}{}", member.id());
    let response = member.peers.get(&address, BOOTSTRAP_TIMEOUT).await.ok()?;
    let cluster = response.headers().get(CLUSTER_ID)?;
    if response.status() != StatusCode::OK || *cluster != member.ids.cluster_id.to_string() {
        return None;
    }
    let is_outranked = match serde_json::from_slice::<(u64, u64)>(response.body()) {
        Ok((id, its_rank)) => {
            member.reader.is_removed(MemberId(id)) && its_rank < rank(member).await
        }
        Err(_) => false,
    };
    let url = url.into();
    Some(Dropper { url, is_outranked })
}

/// Explains to a dropped member why it stops.
pub fn reason(dropper: impl Display) -> String {
    format!(
        "member {dropper} has removed this member with `etcdutl recover` or --force-new-cluster, and may be missing \
         writes that this member has"
    )
}
