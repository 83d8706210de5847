//! Tests of TLS on the client port.

use std::time::Duration;

use axum::{Extension, Router, routing::get};
use node_api::{
    client_port::{Endpoint, Security, serve},
    grpc::client_context::ClientInfo,
};
use testkit::authority::{Authority, LEAF, Leaf, TlsFiles};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use tokio_util::sync::CancellationToken;
use transport_http::{
    SharedRecorder,
    net::{Connector, PeerUrl},
    tls::{Tls, TlsConnector, TlsSettings},
};

use super::{backend::TestMember, server_options};

const TIMEOUT: Duration = Duration::from_secs(20);

async fn describe_client(Extension(client): Extension<ClientInfo>) -> String {
    format!("{} {:?}", client.is_secure, client.common_name)
}

/// Returns the client info that a handler receives for a certificate with this common name.
async fn observed_client_info(
    authority: &Authority,
    client_cert_auth: bool,
    common_name: &'static str,
) -> String {
    let recorder = SharedRecorder::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let url = PeerUrl::parse(&url).unwrap();
    let server_files = TlsFiles::new(authority, LEAF);
    let settings = TlsSettings {
        skip_client_san_verification: true,
        client_cert_auth,
        ..server_files.settings()
    };
    let endpoint = Endpoint::<TestMember> {
        grpc: None,
        http: Router::new().route("/who", get(describe_client)),
        security: Security::Tls(Tls::load(settings, &recorder).unwrap()),
    };
    let stop = CancellationToken::new();
    let server_task = tokio::spawn(serve(
        Default::default(),
        crate::PeerListener::Socket(listener.into()),
        endpoint,
        server_options(),
        stop.clone(),
    ));

    let leaf = Leaf {
        common_name,
        ..LEAF
    };
    let files = TlsFiles::new(authority, leaf);
    let connector = TlsConnector::new(Tls::load(files.settings(), &recorder).unwrap());
    let mut connection = connector.connect(&url, TIMEOUT).await.unwrap();
    let request = b"GET /who HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    connection.write_all(request).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    stop.cancel();
    server_task.await.unwrap();
    response.rsplit_once("\r\n\r\n").unwrap().1.to_owned()
}

#[tokio::test]
async fn handlers_get_the_common_name_only_with_client_cert_auth() {
    let authority = Authority::new("ca");
    for (client_cert_auth, common_name, expected) in [
        (true, "alice", "true Some(\"alice\")"),
        (true, "", "true Some(\"\")"),
        (false, "alice", "true None"),
    ] {
        let observed = observed_client_info(&authority, client_cert_auth, common_name);
        let observed = tokio::time::timeout(TIMEOUT, observed).await.unwrap();
        assert_eq!(observed, expected);
    }
}
