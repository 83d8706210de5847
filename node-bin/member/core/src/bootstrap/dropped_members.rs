//! Records which members a recovery or `--force-new-cluster` has dropped, in the marker files `member/ID.dropped`.
//!
//! No quorum has agreed to such a removal. The dropped members may hold writes that the new cluster is missing, and a
//! majority of them could revive the old cluster. A member that learns that it was dropped therefore fences itself.

use std::io;

use futures_util::{StreamExt, stream::FuturesUnordered};
use http::StatusCode;
use kvstore::membership::Member;
use node_config::Config;
use raft_node::{disk::RealDisk, wal::Metadata};
use raft_node_runtime::marker::{Marker, MarkerKind};
use transport_core::MemberId;

use super::join::BOOTSTRAP_TIMEOUT;
use crate::peers::{
    endpoints::{CLUSTER_ID, DROPPED_PATH},
    peer_client::{HttpGet, PeerClient},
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
pub async fn find_dropper(
    client: &PeerClient,
    ids: Metadata,
    mut peers: Vec<Member>,
) -> Option<MemberId> {
    peers.retain(|peer| peer.id != ids.node_id);
    let ask = async |peer: MemberId, url: String| {
        let url = format!("{url}{DROPPED_PATH}{}", ids.node_id);
        let response = client.get(&url, BOOTSTRAP_TIMEOUT).await.ok()?;
        let cluster = response.headers().get(CLUSTER_ID)?;
        (response.status() == StatusCode::OK && *cluster == ids.cluster_id.to_string())
            .then_some(peer)
    };
    let mut replies = FuturesUnordered::new();
    for peer in peers {
        replies.extend(peer.peer_urls.into_iter().map(|url| ask(peer.id, url)));
    }
    while let Some(reply) = replies.next().await {
        if reply.is_some() {
            return reply;
        }
    }
    None
}

/// Explains to a dropped member why it stops.
pub fn reason(dropper: MemberId) -> String {
    format!(
        "member {dropper} has removed this member with `etcdutl recover` or --force-new-cluster, and may be missing \
         writes that this member has"
    )
}
