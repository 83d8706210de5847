//! Shims that keep the API of earlier releases working.

use crate::metrics::MethodMetrics;
use crate::record::Record;
use crate::record::SlowThresholds;
use kvstore::{Request, Response, auth::Identity};
use node_member_core::{backend::ServerBackend, error::MemberError};
use std::net::SocketAddr;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::client_context as caller;
#[doc(hidden)]
pub use crate::client_context::ClientContext as Caller;
#[doc(hidden)]
pub use crate::metrics::RpcType as Flow;
#[doc(hidden)]
pub use crate::record::SlowThresholds as SlowAfter;
#[doc(hidden)]
pub use crate::rpc as call;
#[doc(hidden)]
pub use crate::services::Rpc as Call;
use crate::{
    error::{Result, ServerError},
    services::Rpc,
};

/// Recovers the type of a fault that a released function returned as text. The server's own faults never take this path,
/// because it calls the `try_` functions; the other errors pass through unchanged.
impl From<MemberError> for ServerError {
    #[expect(clippy::disallowed_methods, reason = "both are shims")]
    fn from(error: MemberError) -> ServerError {
        error.into_typed().into()
    }
}

impl<'a, B: ServerBackend> Rpc<'a, B> {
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

impl Record {
    #[doc(hidden)]
    pub fn begin(method: &Arc<MethodMetrics>, remote: SocketAddr, slow: SlowThresholds) -> Record {
        Self::start(method, remote, slow)
    }

    #[doc(hidden)]
    pub fn ended(&mut self, outcome: &Result<()>) {
        self.record_stream_end(outcome)
    }
}
