//! Shims that keep the API of earlier releases working.

use std::{net::SocketAddr, sync::Arc};

use kvstore::{Request, Response, auth::Identity};
use node_member_core::{backend::ServerBackend, error::MemberError};

use crate::{
    error::{Result, ServerError},
    metrics::MethodMetrics,
    record::{Record, SlowThresholds},
    services::Rpc,
};

#[doc(hidden)]
pub use crate::{
    client_context as caller, client_context::ClientContext as Caller, metrics::RpcType as Flow,
    record::SlowThresholds as SlowAfter, rpc as call, services::Rpc as Call,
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
