//! The Lock service (etcd: server/etcdserver/api/v3lock/lock.go).
//!
//! The contender with the oldest key holds the lock. The client must keep its lease alive, including while it waits.
//!
//! Invariant: errors have the same messages as in etcd and, as in etcd, the status code `Unknown`.

use bytes::Bytes;
use kvstore::pb::{
    etcdserverpb::DeleteRangeRequest,
    v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse},
};
use node_member_core::backend::ServerBackend;

use super::{error::Result, services::Rpc};

impl<B: ServerBackend> Rpc<'_, B> {
    /// Waits until the client holds the lock. Returns immediately if the same lease already holds it.
    pub async fn lock(&self, LockRequest { name, lease }: LockRequest) -> Result<LockResponse> {
        let entry = self.enter_contest(name, lease, Bytes::new()).await?;
        let header = if entry.is_owner {
            entry.header
        } else {
            self.wait_until_first(&entry.own, "mutex").await?
        };
        Ok(LockResponse {
            header,
            key: entry.own.key,
        })
    }

    /// Releases a lock. Succeeds even if the lock has already been released.
    pub async fn unlock(&self, request: UnlockRequest) -> Result<UnlockResponse> {
        let request = DeleteRangeRequest {
            key: request.key,
            ..Default::default()
        };
        let header = self.delete_range(request).await?.header;
        Ok(UnlockResponse { header })
    }
}
