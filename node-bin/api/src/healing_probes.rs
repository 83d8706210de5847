//! Health probes for a member that is self-healing and does not have a store yet.
//!
//! Invariant: `/livez` succeeds, because a restart would not help. The gRPC URLs stay closed, so that clients fail over
//! to other members.

use std::sync::Arc;

use axum::{Router, extract::Request, response::Response};
use futures_util::{
    FutureExt,
    future::{BoxFuture, join_all},
};
use http::{HeaderValue, StatusCode};
use node_admission::in_flight::InFlight;
use node_config::Config;
use node_go::http::{JSON, TEXT, build_response, error, redirect_to_clean_path};
use node_host::listen::{ClientListener, PeerListener};
use node_member_core::server::RunningMember;
use node_telemetry::metrics::{self, Metrics};
use tokio_util::sync::CancellationToken;
use transport_http::{ConnectionLimit, HandshakeFailures, tls::Tls};

use crate::client_port::{self, Endpoint, Security, ServerOptions};

/// Maximum number of open probe connections.
const MAX_CONNECTIONS: usize = 64;

/// Serves probes and metrics until `stop` is canceled. `status` says what the process is waiting for.
pub fn serve_status(
    listeners: Vec<ClientListener>,
    (config, tls): (&Config, Option<Tls>),
    status: Arc<dyn Fn() -> String + Send + Sync>,
    metrics: Metrics,
    stop: CancellationToken,
) -> BoxFuture<'static, ()> {
    let limit = ConnectionLimit::for_probes("metrics", MAX_CONNECTIONS);
    let failures = Arc::new(HandshakeFailures::of_clients(metrics.recorder()));
    let options = ServerOptions::new(config, limit, failures);
    let router = Router::new().fallback(move |request: Request| {
        std::future::ready(respond(&request, &status(), &metrics))
    });
    let servers = listeners.into_iter().map(|listener| {
        let endpoint = Endpoint::<RunningMember> {
            grpc: None,
            http: router.clone(),
            security: match tls.clone().filter(|_| listener.is_secure) {
                Some(tls) if listener.is_plain => Security::Either(tls),
                Some(tls) => Security::Tls(tls),
                None => Security::Plain,
            },
        };
        let socket = PeerListener::Socket(listener.socket);
        client_port::serve(
            InFlight::default(),
            socket,
            endpoint,
            options.clone(),
            stop.clone(),
        )
        .boxed()
    });
    join_all(servers.collect::<Vec<_>>()).map(drop).boxed()
}

fn respond(request: &Request, status: &str, metrics: &Metrics) -> Response {
    if let Some(redirect) = redirect_to_clean_path(request.uri()) {
        return redirect;
    }
    // Older versions of kubeadm use `/health?serializable=true` as the liveness probe.
    let is_serializable =
        (request.uri().query()).is_some_and(|query| query.contains("serializable=true"));
    match request.uri().path() {
        "/metrics" => {
            let content_type = HeaderValue::from_static(metrics::CONTENT_TYPE);
            build_response(StatusCode::OK, content_type, metrics.render())
        }
        "/livez" => build_response(StatusCode::OK, TEXT, "ok\n"),
        "/health" if is_serializable => {
            build_response(StatusCode::OK, JSON, r#"{"health":"true","reason":""}"#)
        }
        _ => error(StatusCode::SERVICE_UNAVAILABLE, status),
    }
}
