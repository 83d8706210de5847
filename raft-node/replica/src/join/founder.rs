//! A split-brain guard: a member that bootstrapped a single-member cluster watches for signs that the cluster already
//! exists.
//!
//! A wiped member whose settings list only itself cannot know about members that were added later. However, those
//! members try to open streams to it ten times per second, using its cluster ID. The `stranger` callback returns such a
//! member.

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
    // Stop once the cluster has grown, because other members can then add peers that this one does not know yet.
    while is_alone() {
        if let Some(stranger) = stranger() {
            return stranger;
        }
        let is_listening = begun.elapsed() <= LISTEN;
        sleep(if is_listening { LISTEN_STEP } else { interval }).await;
    }
    pending().await
}
