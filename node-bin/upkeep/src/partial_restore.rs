//! A guard against a snapshot that was restored on only some of a cluster's members.
//!
//! A member that bootstraps with an empty directory and a restored member have logs that end at the same index and term.
//! Raft takes them to be equal, so the empty member would never receive the restored keys.
//!
//! Invariant: after a linearizable read, a member's store has reached every revision and compaction that a peer reported
//! before that read. Only a violation of this stops the member; a peer that does not respond proves nothing.

use futures_util::future::join_all;
use kvstore::membership::Member;
use node_member_core::{
    backend::ServerBackend,
    bootstrap::{
        boot::{BootError, blocking},
        join::BOOTSTRAP_TIME,
        lost_data,
    },
    peers::hash::HashError,
    server::RunningMember,
};
use raft_node::DurableLogError;

/// The revision of an empty store, and so the cheapest one to hash.
const FIRST_REVISION: i64 = 1;

/// Fails, and prevents further starts, if a peer has data that did not come from the Raft log.
pub async fn check(member: &RunningMember) -> Result<(), BootError> {
    let mut peers = member.reader.members();
    peers.retain(|peer| peer.id != member.id());
    let results = join_all(peers.iter().map(|peer| has_other_data(member, peer))).await;
    let Some((peer, _)) = peers.iter().zip(results).find(|(_, differs)| *differs) else {
        return Ok(());
    };
    let reason = format!(
        "this member has lost data: it started empty, but member {} started with data, probably from a restored \
         snapshot; a snapshot must be restored on every member",
        peer.id
    );
    let (config, id) = (member.config.clone(), member.id());
    let lost = blocking(move || lost_data::record(&config, id, reason)).await?;
    Err(DurableLogError::Lost(lost.to_string()).into())
}

async fn has_other_data(member: &RunningMember, peer: &Member) -> bool {
    let (client, reader) = (&member.peers, &member.reader);
    let Some(url) = client.by_preference(&peer.peer_urls).into_iter().next() else {
        return false;
    };
    // This is the only peer endpoint at which etcd reports its revision.
    let response = client.hash_kv(url, FIRST_REVISION, BOOTSTRAP_TIME).await;
    let is_ahead = || match &response {
        Ok(hash) => hash.header.revision > reader.revision(),
        Err(HashError::Compacted) => reader.compact_revision() < FIRST_REVISION,
        Err(_) => false,
    };
    is_ahead() && member.try_linearizable().await.is_ok() && is_ahead()
}
