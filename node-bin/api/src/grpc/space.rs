//! The space quota and the free space on the disk, checked before a request is proposed (etcd: v3rpc/quota.go).
//!
//! Invariant: a request that exceeds the quota raises the alarm, so that all members refuse requests that need space.

use kvstore::{
    ApplyError, Operation,
    pb::etcdserverpb::{AlarmMember, AlarmType},
};
use node_member::backend::ServerBackend;

use super::{
    error::{Result, ServerError},
    services::Call,
};

impl<B: ServerBackend> Call<'_, B> {
    /// Checks the limits of `--quota-prefix`.
    pub(super) async fn admit(&self, operation: Operation<'_>) -> Result<()> {
        let Some(limits) = self.services.prefix_limits.get() else {
            return Ok(());
        };
        // Boxed, because the space for it would be part of every call.
        Box::pin(async {
            // A caller without permission must not use up a limit, nor learn which keys exist.
            self.authorize(operation).await?;
            Ok(limits.admit(self.backend, operation).await?)
        })
        .await
    }

    /// Checks that disk and quota have room for `cost` bytes. Raises the alarm if the quota has not.
    pub async fn reserve(&self, cost: u64) -> Result<()> {
        if cost > 0 && self.backend.disk_is_full() {
            return Err(ServerError::DiskFull);
        }
        let reader = self.backend.reader();
        if self.services.options.quota.has_room(reader.size(), cost) {
            return Ok(());
        }
        let own = self.backend.status().id;
        let alarm = AlarmType::Nospace;
        let is_raised = |raised: &AlarmMember| (raised.member_id, raised.alarm()) == (own.0, alarm);
        if !reader.alarms().iter().any(is_raised)
            // A failure here does not concern the client; the next request over the quota tries again.
            && let Err(error) = Box::pin(self.backend.raise(alarm, own)).await
        {
            tracing::warn!(%error, "failed to raise alarm");
        }
        Err(ApplyError::NoSpace.into())
    }
}
