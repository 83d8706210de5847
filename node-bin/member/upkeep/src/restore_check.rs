//! Guards against members that start a cluster with different data, because a snapshot was restored on only some of them, or
//! because each was restored from another one.
//!
//! Such members have logs that end at the same index and term. Raft takes them to be equal, and never repairs the difference.
//!
//! Invariants:
//! - After a linearizable read, a member's store has reached every revision and compaction that a peer reported before that
//!   read. An empty member stops only if this is violated; a peer that is absent proves nothing.
//! - A restored member serves no client until a majority has its data, and stops only if a majority agrees on other data.

mod restored;

use std::time::Duration;

use futures_util::future::join_all;
use kvstore::membership::Member;
use node_member_core::{
    backend::ServerBackend,
    bootstrap::{boot::BootError, join::fetch_cluster, lost_data},
    peers::hash::HashError,
    readiness::ReadinessGate,
    server::RunningMember,
};
use raft_node::DurableLogError;

pub use self::restored::unconfirmed_revision;

/// The revision of an empty store. There is nothing to hash at it, although etcd still scans its keys.
const FIRST_REVISION: i64 = 1;
const READ_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Waits until a member that started empty or restored may serve its data.
pub async fn check(member: &RunningMember, gate: &ReadinessGate) -> Result<(), BootError> {
    if gate.has_bootstrapped() {
        check_empty(member).await?;
    } else if let Some(revision) = gate.unconfirmed_revision() {
        restored::confirm(member, revision).await?;
        gate.set_unconfirmed_revision(None);
    }
    Ok(())
}

/// Waits for a leader. Then fails, and prevents further starts, if a peer has data that did not come from the Raft log.
async fn check_empty(member: &RunningMember) -> Result<(), BootError> {
    let mut leadership = member.node.leadership();
    let _ = leadership
        .wait_for(|current| current.leader.is_some())
        .await;
    // The store does not list the peers until it has applied the first entries.
    catch_up(member).await;
    let peers = member.started_peers();
    let results = join_all(peers.iter().map(|peer| has_other_data(member, peer))).await;
    let Some((peer, _)) = peers.iter().zip(results).find(|(_, differs)| *differs) else {
        return Ok(());
    };
    let reason = format!(
        "this member has lost data: it started empty, but member {} started with data, probably from a restored \
         snapshot; a snapshot must be restored on every member \
         (see node-bin/docs/runbooks/lost-data.md#restored-member-conflicts-with-old-data)",
        peer.id
    );
    let error = lost_data::fence(&member.config, member.id(), reason).await;
    Err(DurableLogError::Lost(error.to_string()).into())
}

async fn has_other_data(member: &RunningMember, peer: &Member) -> bool {
    let Some(url) = responding_url(member, peer).await else {
        return false;
    };
    let is_compacted = || member.reader.compact_revision() >= FIRST_REVISION;
    // Revision 0 stands for the current one.
    let revision = if is_compacted() { 0 } else { FIRST_REVISION };
    // This is the only peer endpoint at which etcd reports its revision.
    let timeout = member.config.request_timeout();
    let response = member.peers.hash_kv(url, revision, timeout).await;
    let is_ahead = || match &response {
        Ok(hash) => hash.header.revision > member.reader.revision(),
        Err(HashError::Compacted) => !is_compacted(),
        Err(error) => {
            tracing::warn!(remote_peer_id = %peer.id, %error, "cannot check whether a peer was restored from a snapshot");
            false
        }
    };
    if !is_ahead() {
        return false;
    }
    catch_up(member).await;
    is_ahead()
}

/// Waits for a linearizable read. It must not give up, because other empty members that exit may take the quorum with them.
async fn catch_up(member: &RunningMember) {
    while let Err(error) = member.wait_linearizable().await {
        tracing::warn!(%error, "waiting for a quorum in order to compare this member's revision with its peers'");
        tokio::time::sleep(READ_RETRY_DELAY).await;
    }
}

/// Returns a URL at which the peer responds as a member of this cluster. Early etcd 3.5 releases would return their hash
/// to any cluster.
async fn responding_url<'a>(member: &RunningMember, peer: &'a Member) -> Option<&'a String> {
    for url in member.peers.by_preference(&peer.peer_urls) {
        let cluster = fetch_cluster(&member.peers, url, member.config.peer_dial_timeout()).await;
        if cluster.is_some_and(|cluster| cluster.id == member.ids.cluster_id) {
            return Some(url);
        }
    }
    None
}
