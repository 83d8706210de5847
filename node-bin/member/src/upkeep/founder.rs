//! A guard against split brain: a member that has bootstrapped a cluster alone watches for signs that it exists already.
//!
//! kubeadm and similar tools name only the first member in its flags. With an empty directory, it cannot know of the
//! members that were added later. But they ask it for their streams ten times a second, with the id of its cluster.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use transport_core::MemberId;

use crate::server::RunningMember;

/// How long a founder listens before it serves clients: three requests of each running member.
const LISTEN: Duration = Duration::from_millis(300);
/// Interval between two checks while it listens, and later.
const LISTEN_STEP: Duration = Duration::from_millis(50);
const WATCH_STEP: Duration = Duration::from_millis(500);

/// Returns after a moment in which no member of an older cluster has called. Otherwise it never returns, and
/// [`old_member`] ends this member.
pub async fn listen(member: &RunningMember) {
    sleep(LISTEN).await;
    if stranger(member).is_some() {
        std::future::pending().await
    }
}

/// Resolves when a member of an older cluster with the same id has called.
pub async fn old_member(member: &RunningMember) -> MemberId {
    let begun = Instant::now();
    // Once this member has had company, others can add members that it does not know yet.
    while member.reader.members().len() <= 1 && member.transport.peers().is_empty() {
        if let Some(stranger) = stranger(member) {
            return stranger;
        }
        let is_listening = begun.elapsed() <= LISTEN;
        sleep(if is_listening {
            LISTEN_STEP
        } else {
            WATCH_STEP
        })
        .await;
    }
    std::future::pending().await
}

/// A member of this cluster that has called, and that this one has never added.
fn stranger(member: &RunningMember) -> Option<MemberId> {
    let mut callers = member.transport.remotes().into_iter();
    let membership = member.reader.membership();
    callers.find(|id| membership.member(*id).is_none() && !membership.is_removed(*id))
}
