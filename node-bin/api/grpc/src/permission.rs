//! Authorization: checks a client's RBAC permissions.
//!
//! Each handler is responsible for checking permissions. For requests that go through the Raft log, [`Rpc::propose`]
//! performs the check. Other handlers call [`Rpc::user`] or [`Rpc::admin`], or check the keys that they read, as `kv`
//! does.

use kvstore::{ApplyError, Operation, auth::Identity};
use node_member_core::backend::{ServerBackend, identify};

use super::{error::Result, services::Rpc};

impl<B: ServerBackend> Rpc<'_, B> {
    /// Identifies the client. The user name is empty if auth is disabled, or if the client has neither a token nor a
    /// certificate.
    ///
    /// # Errors
    /// Returns `InvalidAuthToken`, or a timeout if this member is too far behind to know the token yet.
    pub async fn identify(&self) -> Result<Identity> {
        if self.is_established
            && self.backend.reader().auth_enabled()
            && let Some(name) = self.client.user()
        {
            return Ok(Identity {
                username: name.clone(),
                auth_revision: self.backend.reader().auth().revision(),
            });
        }
        let user = identify(self.backend, self.client.token(), self.client.common_name()).await?;
        self.client.set_user(&user.username);
        Ok(user)
    }

    /// Identifies the client for an RPC that any authenticated user may call.
    pub async fn user(&self) -> Result<Identity> {
        let user = self.identify().await?;
        self.backend.reader().auth().check_user(&user)?;
        Ok(user)
    }

    /// Identifies the client for an RPC that requires an administrator.
    pub async fn admin(&self) -> Result<Identity> {
        let user = self.identify().await?;
        self.backend.reader().auth().check_admin(&user)?;
        Ok(user)
    }

    /// Identifies the client for a request that will be proposed, and fails if it lacks permission.
    ///
    /// Members check permissions again when they apply the entry. However, etcd 3.5 skips that check while an alarm is
    /// active, and would apply a request that all other members reject. A denied request must therefore never reach the
    /// Raft log.
    pub async fn authorize(&self, operation: Operation<'_>) -> Result<Identity> {
        let user = self.identify().await?;
        let reader = self.backend.reader();
        if !reader.auth_enabled() {
            return Ok(user);
        }
        match reader.permit(&user, &operation) {
            Ok(()) => return Ok(user),
            Err(error @ ApplyError::UserEmpty) => return Err(error.into()),
            Err(_) => {}
        }
        // This member's state may be stale: the permission may have just been granted, or an alarm cleared, through
        // another member. Catch up with all committed entries and check again.
        Box::pin(self.backend.wait_linearizable()).await?;
        let user = self.identify().await?;
        reader.permit(&user, &operation)?;
        Ok(user)
    }

    /// Like [`authorize`](Self::authorize), for a transaction that both reads and writes.
    ///
    /// When they apply it, etcd versions disagree on checking its reads. The identity therefore names an auth revision
    /// that was checked here, so that any later auth change fails the write on every member.
    pub(super) async fn authorize_read_write(&self, operation: Operation<'_>) -> Result<Identity> {
        let local_revision = || self.backend.reader().auth().revision();
        let checked_revision = local_revision();
        let user = self.authorize(operation).await?;
        if user.auth_revision <= checked_revision {
            return Ok(user);
        }
        Box::pin(self.backend.wait_linearizable()).await?;
        let checked_revision = local_revision();
        let mut user = Box::pin(self.authorize(operation)).await?;
        // Other signers use a revision that the cluster never reaches.
        user.auth_revision = user.auth_revision.min(checked_revision);
        Ok(user)
    }
}
