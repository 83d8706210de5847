//! A guard against split brain: a member that has bootstrapped a cluster alone watches for connections from an older
//! cluster with the same ID.
//!
//! kubeadm and similar tools configure the first member with an `--initial-cluster` that lists only itself. That member
//! therefore bootstraps a new cluster whenever its data is wiped.

use std::time::Duration;

use node_member_core::server::RunningMember;
use raft_node_runtime::founder;
use transport_core::MemberId;

/// Interval between checks while the member is serving.
const WATCH_STEP: Duration = Duration::from_millis(500);

/// Waits briefly to see whether a member of an older cluster connects, and returns if none does. If one does connect,
/// this function never returns, and [`old_member`] causes this member to exit.
pub async fn listen(member: &RunningMember) {
    founder::listen(|| stranger(member)).await;
}

/// Resolves when a member of an older cluster with the same ID has connected.
pub async fn old_member(member: &RunningMember) -> MemberId {
    let is_alone = || member.reader.members().len() <= 1 && member.transport.peers().is_empty();
    founder::watch(WATCH_STEP, is_alone, || stranger(member)).await
}

/// Finds a peer that connected with this cluster's ID, but was never added to this member's cluster.
fn stranger(member: &RunningMember) -> Option<MemberId> {
    let mut callers = member.transport.remotes().into_iter();
    let membership = member.reader.membership();
    callers.find(|id| membership.member(*id).is_none() && !membership.is_removed(*id))
}
