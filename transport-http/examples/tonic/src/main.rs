//! Two members each serve a gRPC service and the Raft transport on a single port.
//!
//! Run it with `cargo run` in this directory.

use std::{error::Error, time::Duration};

use tonic::{
    service::Routes,
    transport::{Endpoint, Server, server::TcpIncoming},
};
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use transport_http::{ClusterId, MemberId, Message, RaftEvent, Transport, TransportConfig};

/// Serves the application's gRPC services and the transport. This is the only glue code needed.
async fn serve(
    grpc: Routes,
    transport: Transport,
    incoming: TcpIncoming,
) -> Result<(), tonic::transport::Error> {
    let routes = grpc
        .into_axum_router()
        .route_service("/raft", transport.clone())
        .route_service("/raft/{*rest}", transport);
    Server::builder()
        .accept_http1(true)
        .add_routes(routes.into())
        .serve_with_incoming(incoming.with_nodelay(Some(true)))
        .await
}

async fn run() -> Result<(), Box<dyn Error>> {
    let start = |id| {
        let config = TransportConfig::new(MemberId(id), ClusterId(1));
        let (transport, events) = Transport::start_with_events(config)?;
        let incoming = TcpIncoming::bind("127.0.0.1:0".parse()?)?;
        let urls = [format!("http://{}", incoming.local_addr()?)];
        let (_, health) = tonic_health::server::health_reporter();
        tokio::spawn(serve(Routes::new(health), transport.clone(), incoming));
        Ok::<_, Box<dyn Error>>((transport, events, urls))
    };
    let (transport1, _, urls1) = start(1)?;
    let (transport2, mut events, urls2) = start(2)?;
    let mut links = transport1.link_events();
    transport1.add_peer(MemberId(2), &urls2)?;
    transport2.add_peer(MemberId(1), &urls1)?;
    println!("link: {:?}", links.recv().await);

    // Type 8 is a heartbeat.
    let message = Message {
        msg_type: 8,
        from: 1,
        to: 2,
        term: 1,
        ..Message::default()
    };
    transport1.send(vec![message.clone()]);
    assert_eq!(events.recv().await, Some(RaftEvent::Message(message)));

    let [url] = urls2;
    let mut client = HealthClient::new(Endpoint::from_shared(url)?.connect().await?);
    client.check(HealthCheckRequest::default()).await?;
    println!("member 2 has received a Raft message and served an RPC");

    transport1.stop().await;
    transport2.stop().await;
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    tokio::time::timeout(Duration::from_secs(60), run()).await?
}
