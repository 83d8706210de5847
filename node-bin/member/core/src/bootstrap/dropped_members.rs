//! Records which members a recovery or `--force-new-cluster` has dropped, in the marker files `member/ID.dropped`.
//!
//! No quorum has agreed to such a removal. The dropped members may hold writes that the new cluster is missing, and a
//! majority of them could revive the old cluster. A member that learns that it was dropped therefore fences itself.
//!
//! Two members that were recovered at different times have dropped each other, and exchange no Raft messages. Each one
//! therefore asks at every start, after it has opened its peer port and before it serves clients. If they can reach each
//! other, at least the one that starts later is fenced.

use std::{fmt::Display, io};

use futures_util::{StreamExt, stream::FuturesUnordered};
use http::StatusCode;
use node_config::{Config, cluster::InitialCluster};
use raft_node::disk::RealDisk;
use raft_node_runtime::marker::{Marker, MarkerKind};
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
    let text = "--force-new-cluster has removed this member.\n";
    (ids.into_iter()).try_for_each(|id| marker(config, id).write(text))
}

/// Whether this member has dropped `id`. A marker that cannot be examined counts as present.
pub async fn has_dropped(config: &Config, id: MemberId) -> bool {
    let marker = marker(config, id);
    let exists = tokio::task::spawn_blocking(move || marker.exists()).await;
    !matches!(exists, Ok(Ok(false)))
}

/// Asks the peers of a member that appears to have been removed, and returns the one that has dropped it, if any.
pub async fn find_dropper(member: &RunningMember) -> Option<MemberId> {
    let mut peers = member.reader.members();
    peers.retain(|peer| peer.id != member.id());
    let urls = peers
        .into_iter()
        .flat_map(|peer| peer.peer_urls.into_iter().map(move |url| (peer.id, url)));
    ask(member, urls.collect()).await
}

/// Describes a running member that has dropped this one, if this one is the only voter after it has dropped others.
/// Their URLs are no longer stored, so they come from `--initial-cluster`. A members file has its own check.
pub async fn find_rival(member: &RunningMember) -> Option<String> {
    let config = &member.config;
    let members = member.reader.members();
    let has_other_voters = members
        .iter()
        .any(|other| other.id != member.id() && !other.is_learner);
    let urls = InitialCluster::parse(&config.initial_cluster)
        .ok()?
        .remote_urls(&config.name);
    if has_other_voters || urls.is_empty() || config.has_members_file() {
        return None;
    }
    let marker = marker(config, member.id());
    let dropped = tokio::task::spawn_blocking(move || marker.siblings()).await;
    if dropped.ok()?.is_empty() {
        return None;
    }
    let urls = urls.into_iter().map(|url| (format!("at {url}"), url));
    ask(member, urls.collect()).await
}

/// Asks each URL whether it has dropped this member, and returns the label of the first one that has.
async fn ask<Label>(member: &RunningMember, urls: Vec<(Label, String)>) -> Option<Label> {
    let ask = async |(label, url): (Label, String)| {
        let url = format!("{url}{DROPPED_PATH}{}", member.id());
        let response = member.peers.get(&url, BOOTSTRAP_TIMEOUT).await.ok()?;
        let cluster = response.headers().get(CLUSTER_ID)?;
        (response.status() == StatusCode::OK && *cluster == member.ids.cluster_id.to_string())
            .then_some(label)
    };
    let mut replies = FuturesUnordered::from_iter(urls.into_iter().map(ask));
    while let Some(reply) = replies.next().await {
        if reply.is_some() {
            return reply;
        }
    }
    None
}

/// Explains to a dropped member why it stops.
pub fn reason(dropper: impl Display) -> String {
    format!(
        "member {dropper} has removed this member with `etcdutl recover` or --force-new-cluster, and may be missing \
         writes that this member has"
    )
}
