//! Records which members a recovery or `--force-new-cluster` has dropped, in the marker files `member/ID.dropped`.
//!
//! No quorum has agreed to such a removal. The dropped members may hold writes that the new cluster is missing, and a
//! majority of them could revive the old cluster. A member that learns that it was dropped therefore fences itself.

use std::{fmt::Display, io};

use node_config::Config;
use raft_node::disk::RealDisk;
use raft_node_runtime::marker::{Marker, MarkerKind};
use transport_core::MemberId;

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

/// Returns `None` unless member `id` has dropped others. Otherwise, returns the Unix time of the last forced start that did, or 0.
pub(super) async fn last_forced_start(config: &Config, id: MemberId) -> Option<u64> {
    let marker = marker(config, id);
    let texts = tokio::task::spawn_blocking(move || marker.read_siblings()).await;
    let time = |text: &String| text.split_whitespace().next_back()?.parse().ok();
    texts.ok()?.iter().map(|text| time(text).unwrap_or(0)).max()
}

/// Explains to a dropped member why it stops.
pub fn reason(dropper: impl Display) -> String {
    format!(
        "member {dropper} has removed this member with `etcdutl recover` or --force-new-cluster, and may be missing \
         writes that this member has"
    )
}
