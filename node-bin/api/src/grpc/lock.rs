//! The Lock service (etcd: server/etcdserver/api/v3lock/lock.go).
//!
//! The owner of a name holds the lock. The caller must keep its lease alive, also while it waits. Invariant: errors
//! have etcd's texts and the code `Unknown`, as in etcd.

use bytes::Bytes;
use kvstore::pb::{
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use node_member::backend::ServerBackend;

use super::{error::Result, services::Call};

impl<B: ServerBackend> Call<'_, B> {
    /// Waits until the caller holds the lock. A repeated call with the same lease returns at once.
    pub async fn lock(&self, LockRequest { name, lease }: LockRequest) -> Result<LockResponse> {
        let entry = self.enter_contest(name, lease, Bytes::new()).await?;
        let header = match entry.is_owner {
            true => entry.header,
            false => self.wait_for_turn(&entry.own, "mutex").await?,
        };
        Ok(LockResponse {
            header,
            key: entry.own.key,
        })
    }

    /// Releases a lock. Succeeds if the lock is free already.
    pub async fn unlock(&self, request: UnlockRequest) -> Result<UnlockResponse> {
        let request = DeleteRangeRequest {
            key: request.key,
            ..Default::default()
        };
        let header = self.delete_range(request).await?.header;
        Ok(UnlockResponse { header })
    }
}
