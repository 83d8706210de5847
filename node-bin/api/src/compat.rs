//! Shims that keep the API of earlier releases working.

use axum::Router;
use futures_util::future::BoxFuture;
use kvstore::{Request, Response, auth::Identity};
use node_admission::in_flight::InFlight;
use node_member_core::{backend::ServerBackend, error::MemberError};
use tokio::net::TcpListener;

use crate::{
    client_port::{Security, ServerOptions},
    client_urls::serve_router_within,
    grpc::{
        error::{Result, ServerError},
        services::Call,
    },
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

/// Serves an HTTP router without gRPC until the future is dropped.
pub fn serve_router(
    listener: TcpListener,
    http: Router,
    security: Security,
    options: ServerOptions,
) -> BoxFuture<'static, ()> {
    serve_router_within(InFlight::default(), listener, http, security, options)
}
