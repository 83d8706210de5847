//! A split-brain guard: a member that bootstrapped a single-member cluster watches for signs that the cluster already
//! exists.
//!
//! Suppose that a member's settings list only itself, and that its data directory is wiped. It then cannot know about
//! members that were added to the cluster later. However, those members try to open streams to it ten times per second,
//! using the same cluster ID. The `stranger` callback returns the ID of such a member if one has connected.

use std::{future::pending, time::Duration};

use raft_node::MemberId;
use tokio::time::{Instant, sleep};

/// How long a newly bootstrapped member listens before serving clients. This covers three connection attempts from each
/// running member.
const LISTEN: Duration = Duration::from_millis(300);
/// Interval between checks during the listening period.
const LISTEN_STEP: Duration = Duration::from_millis(50);

/// Returns after the listening period if no unknown member has connected. Otherwise it never returns, and [`watch`]
/// shuts this member down.
pub async fn listen(stranger: impl Fn() -> Option<MemberId>) {
    sleep(LISTEN).await;
    if stranger().is_some() {
        pending().await
    }
}

/// Resolves when an unknown member has connected. After the [`listen`] period, it checks once per `interval`.
pub async fn watch(
    interval: Duration,
    is_alone: impl Fn() -> bool,
    stranger: impl Fn() -> Option<MemberId>,
) -> MemberId {
    let begun = Instant::now();
    // Stop watching once the cluster has more members, because they can legitimately add peers that this member does
    // not know yet.
    while is_alone() {
        if let Some(stranger) = stranger() {
            return stranger;
        }
        let is_listening = begun.elapsed() <= LISTEN;
        sleep(if is_listening { LISTEN_STEP } else { interval }).await;
    }
    pending().await
}
