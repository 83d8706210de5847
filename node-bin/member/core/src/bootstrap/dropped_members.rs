//! Records which members `--force-new-cluster` has dropped, in the marker files `member/ID.dropped`.
//!
//! No quorum has agreed to such a removal, so those members may hold writes that the new cluster is missing. With
//! `--members-file`, they would otherwise set their data aside and rejoin like any other removed member.

use std::io;

use kvstore::membership::Member;
use node_config::Config;
use raft_node::disk::RealDisk;
use raft_node_runtime::marker::{Marker, MarkerKind};
use transport_core::MemberId;

fn marker(config: &Config, id: MemberId) -> Marker<'static> {
    Marker::new(&RealDisk, &config.member_dir(), id, MarkerKind::Dropped)
}

/// Writes a marker for each of the `members` other than `local`. This function blocks.
pub fn record(config: &Config, local: MemberId, members: &[Member]) -> io::Result<()> {
    let text = "--force-new-cluster has removed this member.\n";
    let mut others = members.iter().filter(|member| member.id != local);
    others.try_for_each(|member| marker(config, member.id).write(text))
}

/// Whether this member has dropped `id`. A marker that cannot be examined counts as present.
pub async fn has_dropped(config: &Config, id: MemberId) -> bool {
    let marker = marker(config, id);
    let exists = tokio::task::spawn_blocking(move || marker.exists()).await;
    !matches!(exists, Ok(Ok(false)))
}
