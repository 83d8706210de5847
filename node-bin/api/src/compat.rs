//! Shims that keep the API of earlier releases working.

use axum::Router;
use futures_util::future::BoxFuture;
use node_admission::in_flight::InFlight;
use tokio::net::TcpListener;

use crate::{
    client_port::{Security, ServerOptions},
    client_urls::serve_router_with_budget,
};

/// Serves an HTTP router without gRPC until the future is dropped.
pub fn serve_router(
    listener: TcpListener,
    http: Router,
    security: Security,
    options: ServerOptions,
) -> BoxFuture<'static, ()> {
    serve_router_with_budget(InFlight::default(), listener, http, security, options)
}
