//! Asks the probes of a member, as a kubelet or a load balancer does.

use std::{io, time::Duration};

use http::uri::PathAndQuery;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};
use tonic::{Request, client::Grpc, transport::Endpoint};
use tonic_prost::ProstCodec;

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

/// Which probes pass in time. Each has a new connection.
pub async fn ask(endpoint: &str, time_max: Duration) -> Probes<bool> {
    let http = async |path| {
        matches!(
            timeout(time_max, probe_http(endpoint, path)).await,
            Ok(Ok(true))
        )
    };
    let (health, readyz, livez, grpc) = tokio::join!(
        http("/health"),
        http("/readyz"),
        http("/livez"),
        timeout(time_max, grpc_status(endpoint))
    );
    Probes {
        health,
        readyz,
        livez,
        grpc: grpc == Ok(Some(SERVING)),
    }
}

/// Whether the status of `GET path` is 200.
async fn probe_http(endpoint: &str, path: &str) -> io::Result<bool> {
    let host = endpoint.trim_start_matches("http://");
    let mut stream = TcpStream::connect(host).await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    stream.take(1 << 16).read_to_end(&mut response).await?;
    Ok(response.starts_with(b"HTTP/1.1 200"))
}

async fn grpc_status(endpoint: &str) -> Option<i32> {
    let endpoint = Endpoint::from_shared(endpoint.to_string()).ok()?;
    let mut grpc = Grpc::new(endpoint.connect().await.ok()?);
    grpc.ready().await.ok()?;
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    // The request is empty, and the response has one number in field 1: prost encodes `()` and `i32` so.
    let response = grpc.unary(Request::new(()), path, ProstCodec::default());
    Some(response.await.ok()?.into_inner())
}
