//! The server's side of a guard against split brain: a member that has bootstrapped a cluster alone watches for an older
//! one. kubeadm and similar tools name only the first member in its flags, so it founds a cluster after each wipe.

use std::time::Duration;

use raft_node_replica::join::founder;
use transport_core::MemberId;

use crate::server::RunningMember;

/// Interval between two checks while the member serves.
const WATCH_STEP: Duration = Duration::from_millis(500);

/// Returns after a moment in which no member of an older cluster has called. Otherwise it never returns, and
/// [`old_member`] ends this member.
pub async fn listen(member: &RunningMember) {
    founder::listen(|| stranger(member)).await;
}

/// Resolves when a member of an older cluster with the same id has called.
pub async fn old_member(member: &RunningMember) -> MemberId {
    let is_alone = || member.reader.members().len() <= 1 && member.transport.peers().is_empty();
    founder::watch(WATCH_STEP, is_alone, || stranger(member)).await
}

/// A member of this cluster that has called, and that this one has never added.
fn stranger(member: &RunningMember) -> Option<MemberId> {
    let mut callers = member.transport.remotes().into_iter();
    let membership = member.reader.membership();
    callers.find(|id| membership.member(*id).is_none() && !membership.is_removed(*id))
}
