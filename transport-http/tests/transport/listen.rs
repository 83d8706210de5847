//! Tests for the peer port opened by `Transport::listen`.

use crate::common::{
    CLUSTER,
    raw::{RawConnection, open_stream, request},
    with_timeout,
};
use tokio::net::TcpStream;
use transport_core::MemberId;
use transport_http::{Transport, TransportConfig};

#[tokio::test]
async fn a_port_serves_members_until_the_transport_stops() {
    let config = TransportConfig::new(MemberId(1), CLUSTER);
    let (transport, _events) = Transport::start_with_events(config).unwrap();
    let address = transport.listen("127.0.0.1:0").await.unwrap();
    let urls = ["http://127.0.0.1:1".to_owned()];
    transport.add_peer(MemberId(2), &urls).unwrap();

    let mut client = RawConnection::connect(address).await;
    client.write(request("GET", "/version", &[])).await;
    assert_eq!(client.read_head().await.unwrap().status(), 404);
    let (mut stream, head) = open_stream(address, "message", 2, 1).await;
    assert_eq!(head.status(), 200);

    with_timeout("the transport to stop", transport.stop()).await;
    let rest = stream.read_chunked_body().await;
    assert!(rest.is_ok(), "the response of a stream ends complete");
    assert!(TcpStream::connect(address).await.is_err());
    let error = transport.listen("127.0.0.1:0").await.unwrap_err();
    assert_eq!(error.to_string(), "the transport is stopped");
}
