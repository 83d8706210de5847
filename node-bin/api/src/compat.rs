//! Shims that keep the API of earlier releases working.

use axum::Router;
use futures_util::future::BoxFuture;
use node_admission::in_flight::InFlight;
use tokio::net::TcpListener;

use crate::{
    client_port::{Security, ServerOptions},
    client_urls::serve_router_within,
};

/// Serves an HTTP router without gRPC until the future is dropped.
pub fn serve_router(
    listener: TcpListener,
    http: Router,
    security: Security,
    options: ServerOptions,
) -> BoxFuture<'static, ()> {
    serve_router_within(InFlight::default(), listener, http, security, options)
}
