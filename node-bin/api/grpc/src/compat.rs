//! Shims that keep the API of earlier releases working.

use kvstore::{Request, Response, auth::Identity};
use node_member_core::{backend::ServerBackend, error::MemberError};

use crate::{
    error::{Result, ServerError},
    services::Call,
};

/// Recovers the type of a fault that a released function returned as text. The server's own faults never take this path,
/// because it calls the `try_` functions; the other errors pass through unchanged.
impl From<MemberError> for ServerError {
    #[expect(clippy::disallowed_methods, reason = "both are shims")]
    fn from(error: MemberError) -> ServerError {
        error.into_typed().into()
    }
}

impl<'a, B: ServerBackend> Call<'a, B> {
    /// Waits for a proposal permit, then calls [`ServerBackend::propose_as`]. If the RPC is being traced, span events
    /// are recorded before and after the proposal.
    pub async fn propose_as(
        &self,
        user: Identity,
        request: Request,
    ) -> Result<Response, MemberError> {
        Ok(self.try_propose_as(user, request).await?)
    }
}
