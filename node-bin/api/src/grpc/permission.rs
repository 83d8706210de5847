//! Authorization (RBAC): the permissions of a caller.
//!
//! Each method checks its caller. [`Call::propose`] does this for requests that go through the log. Other methods call
//! [`Call::user`] or [`Call::admin`], or check the keys that they read, as `kv` does.

use kvstore::{ApplyError, Operation, auth::Identity};
use node_member::backend::{ServerBackend, try_identify};

use super::{error::Result, services::Call};

impl<B: ServerBackend> Call<'_, B> {
    /// The user of the call. The name is empty if auth is off, or if there is neither token nor certificate.
    ///
    /// # Errors
    /// `InvalidAuthToken`; a timeout if this member must apply more entries first to know the token.
    pub async fn identify(&self) -> Result<Identity> {
        Ok(try_identify(self.backend, self.caller.token(), self.caller.common_name()).await?)
    }

    /// The user of a call that is open to all users.
    pub async fn user(&self) -> Result<Identity> {
        let user = self.identify().await?;
        self.backend.reader().auth().check_user(&user)?;
        Ok(user)
    }

    /// The user of a call that requires an administrator.
    pub async fn admin(&self) -> Result<Identity> {
        let user = self.identify().await?;
        self.backend.reader().auth().check_admin(&user)?;
        Ok(user)
    }

    /// The user of a request that will be proposed. Fails if the user lacks the permission.
    ///
    /// Members check permissions again when they apply the entry. But members of 3.5 skip that check while an alarm is
    /// active, and would apply what all others refuse. So a denied request must not reach the log.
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
        // Another member may have just granted the permission or cleared the alarm, so apply all committed entries
        // first.
        Box::pin(self.backend.try_linearizable()).await?;
        let user = self.identify().await?;
        reader.permit(&user, &operation)?;
        Ok(user)
    }
}
