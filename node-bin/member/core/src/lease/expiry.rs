//! The leader's task that revokes expired leases and checkpoints remaining TTLs (etcd: etcdserver/server.go,
//! `revokeExpiredLeases`; lease/lessor.go, `runLoop`).

use std::sync::Arc;

use futures_util::{StreamExt, stream};
use kvstore::lease::SCAN_INTERVAL;
use tokio::time::{MissedTickBehavior, interval, sleep};

use crate::server::RunningMember;

/// Maximum number of concurrent revocations (etcd: `maxPendingRevokes`).
const MAX_REVOKES: usize = 16;

/// Revokes expired leases while this member is the leader.
pub async fn expire_leases(member: Arc<RunningMember>) {
    let mut scan = interval(SCAN_INTERVAL);
    scan.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        member.leases.wait_until_running().await;
        scan.tick().await;
        if member.leases.is_due() {
            expire_due(&member).await;
        }
    }
}

/// Periodically confirms this member's leadership with a quorum. The clock for lease expiry pauses without such
/// confirmations.
pub async fn run_lease_clock(member: Arc<RunningMember>) {
    let max_age = member.config.election_timeout() / 5;
    loop {
        member.leases.wait_until_running().await;
        // If this fails, the lease clock stays paused until a later attempt succeeds.
        let _ = member.confirm_leadership_within(max_age).await;
        sleep(SCAN_INTERVAL).await;
    }
}

async fn expire_due(member: &RunningMember) {
    // A member that was suspended may not know that another leader was elected.
    let Ok(term) = member.confirm_leadership().await else {
        return;
    };
    let expired = stream::iter(member.leases.take_expired());
    let revocations = expired.for_each_concurrent(MAX_REVOKES, |id| async move {
        if let Err(error) = member.revoke_expired(id, term).await {
            let lease_id = format!("{id:016x}");
            tracing::warn!(lease_id, %error, "failed to revoke lease");
        }
    });
    revocations.await;
    let checkpoints = member.leases.take_checkpoints();
    if !checkpoints.is_empty()
        && let Err(error) = member.checkpoint(checkpoints, term).await
    {
        tracing::warn!(%error, "failed to checkpoint leases");
    }
}
