//! Checks the storage quota and the free disk space before a request is proposed (etcd: v3rpc/quota.go).
//!
//! Invariant: a request that exceeds the quota raises the NOSPACE alarm, so that all members reject requests that need
//! more space.

use kvstore::{
    ApplyError, Operation,
    pb::etcdserverpb::{AlarmMember, AlarmType},
};
use node_member_core::backend::ServerBackend;

use super::{
    error::{Result, ServerError},
    services::Rpc,
};

impl<B: ServerBackend> Rpc<'_, B> {
    /// Enforces the `--quota-prefix` limits.
    pub(super) async fn check_prefix_quotas(&self, operation: Operation<'_>) -> Result<()> {
        let Some(limits) = &self.services.prefix_limits else {
            return Ok(());
        };
        // Boxed so that it does not inflate the future of every RPC.
        Box::pin(async {
            // Authorize first, so that an unauthorized client can neither use up a limit nor learn which keys exist.
            self.authorize(operation).await?;
            limits.admit(self.backend, operation).await
        })
        .await
    }

    /// Checks that both the disk and the quota have room for `cost` bytes. Raises the NOSPACE alarm if the quota is
    /// exceeded.
    pub async fn reserve(&self, cost: u64) -> Result<()> {
        if cost > 0 && self.backend.disk_is_full() {
            return Err(ServerError::DiskFull);
        }
        let reader = self.backend.reader();
        if self.services.options.quota.has_room(reader.size(), cost) {
            return Ok(());
        }
        let local_id = self.backend.status().id;
        let alarm = AlarmType::Nospace;
        let is_raised = |active_alarm: &AlarmMember| {
            (active_alarm.member_id, active_alarm.alarm()) == (local_id.0, alarm)
        };
        if !reader.alarms().iter().any(is_raised)
            // If raising the alarm fails, the client is not told. The next request that exceeds the quota will try
            // again.
            && let Err(error) = Box::pin(self.backend.raise(alarm, local_id)).await
        {
            tracing::warn!(%error, "failed to raise alarm");
        }
        Err(ApplyError::NoSpace.into())
    }
}
