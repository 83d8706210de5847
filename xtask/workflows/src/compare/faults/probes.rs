//! Queries a member's health probes, as a kubelet or a load balancer does.

use std::time::Duration;

use http::uri::PathAndQuery;
use tokio::{task::spawn_blocking, time::timeout};
use tonic::{Request, client::Grpc, transport::Endpoint};
use tonic_prost::ProstCodec;
use xtask::http_client::fetch;

/// `SERVING` in a response of `grpc.health.v1.Health/Check`.
const SERVING: i32 = 1;

/// A value for each probe.
#[derive(Clone, Copy, Debug, Default)]
pub struct Probes<T> {
    pub health: T,
    pub readyz: T,
    pub livez: T,
    pub grpc: T,
}

/// Returns which probes pass within the timeout. Each probe uses a new connection.
pub async fn check_all(endpoint: &str, probe_timeout: Duration) -> Probes<bool> {
    let check_http = async |path| {
        let url = format!("{endpoint}{path}");
        let response = spawn_blocking(move || fetch("GET", &url, "", probe_timeout));
        matches!(timeout(probe_timeout, response).await, Ok(Ok(Ok((200, _)))))
    };
    let (health, readyz, livez, grpc) = tokio::join!(
        check_http("/health"),
        check_http("/readyz"),
        check_http("/livez"),
        timeout(probe_timeout, grpc_status(endpoint))
    );
    Probes {
        health,
        readyz,
        livez,
        grpc: grpc == Ok(Some(SERVING)),
    }
}

async fn grpc_status(endpoint: &str) -> Option<i32> {
    let endpoint = Endpoint::from_shared(endpoint.to_string()).ok()?;
    let mut grpc = Grpc::new(endpoint.connect().await.ok()?);
    grpc.ready().await.ok()?;
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    // The request is empty, and the response has one number in field 1, which is how prost encodes `()` and `i32`.
    let response = grpc.unary(Request::new(()), path, ProstCodec::default());
    Some(response.await.ok()?.into_inner())
}
