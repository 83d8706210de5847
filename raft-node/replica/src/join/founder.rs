//! A guard against split brain: a member that has bootstrapped a cluster alone watches for signs that it exists already.
//!
//! A wiped member whose settings name only itself cannot know of the members that were added later. But they ask it for
//! their streams ten times a second, with the id of its cluster. `stranger` returns such a caller.

use std::{future::pending, time::Duration};

use raft_node::MemberId;
use tokio::time::{Instant, sleep};

/// How long a founder listens before it serves clients: three requests of each running member.
const LISTEN: Duration = Duration::from_millis(300);
/// Interval between two checks while it listens.
const LISTEN_STEP: Duration = Duration::from_millis(50);

/// Returns after a moment in which no stranger has called. Otherwise it never returns, and [`watch`] ends this member.
pub async fn listen(stranger: impl Fn() -> Option<MemberId>) {
    sleep(LISTEN).await;
    if stranger().is_some() {
        pending().await
    }
}

/// Resolves when a stranger has called. After the time of [`listen`], it checks once per `interval`.
pub async fn watch(
    interval: Duration,
    is_alone: impl Fn() -> bool,
    stranger: impl Fn() -> Option<MemberId>,
) -> MemberId {
    let begun = Instant::now();
    // Once the cluster has grown, others can add members that this one does not know yet.
    while is_alone() {
        if let Some(stranger) = stranger() {
            return stranger;
        }
        let is_listening = begun.elapsed() <= LISTEN;
        sleep(if is_listening { LISTEN_STEP } else { interval }).await;
    }
    pending().await
}
