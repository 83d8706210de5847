//! Exposes the peer port as a tower service, for use in an application's own HTTP server.

use std::{
    error::Error,
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{Request, Response};
use http_body::Body;
use tower_service::Service;

use super::response_body::PeerBody;
use crate::{net::BoxFuture, raft::Raft, transport::Transport};

/// Handles requests under `/raft` and returns 404 for all others. With axum, use `router.fallback_service(transport)`.
///
/// See the [guide](crate::guide#on-the-port-of-your-server) for the server's requirements.
impl<R, B> Service<Request<B>> for Transport<R>
where
    R: Raft,
    B: Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn Error + Send + Sync>>,
{
    type Response = Response<PeerBody>;
    type Error = !;
    type Future = BoxFuture<'static, Result<Response<PeerBody>, !>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), !>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let transport = self.clone();
        let request = request.map(PeerBody::boxed);
        Box::pin(async move { Ok(transport.handle(request, None).await) })
    }
}
