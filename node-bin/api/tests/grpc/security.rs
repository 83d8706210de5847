//! Tests of TLS on the client port.

use std::time::Duration;

use axum::{Extension, Router, routing::get};
use node_api::{
    client_port::{Endpoint, Security, serve},
    grpc::caller::ClientInfo,
};
use testkit::authority::{Authority, Files, LEAF, Leaf};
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

async fn who(Extension(client): Extension<ClientInfo>) -> String {
    format!("{} {:?}", client.is_secure, client.common_name)
}

/// What a handler sees of a client whose certificate has this common name.
async fn seen(authority: &Authority, client_cert_auth: bool, common_name: &'static str) -> String {
    let recorder = SharedRecorder::default();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let url = PeerUrl::parse(&url).unwrap();
    let own = Files::new(authority, LEAF);
    let settings = TlsSettings {
        skip_client_san_verification: true,
        client_cert_auth,
        ..own.settings()
    };
    let endpoint = Endpoint::<TestMember> {
        grpc: None,
        http: Router::new().route("/who", get(who)),
        security: Security::Tls(Tls::load(settings, &recorder).unwrap()),
    };
    let stop = CancellationToken::new();
    let serving = tokio::spawn(serve(listener, endpoint, server_options(), stop.clone()));

    let leaf = Leaf {
        common_name,
        ..LEAF
    };
    let files = Files::new(authority, leaf);
    let connector = TlsConnector::new(Tls::load(files.settings(), &recorder).unwrap());
    let mut connection = connector.connect(&url, TIMEOUT).await.unwrap();
    let request = b"GET /who HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n";
    connection.write_all(request).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    stop.cancel();
    serving.await.unwrap();
    response.rsplit_once("\r\n\r\n").unwrap().1.to_owned()
}

#[tokio::test]
async fn handlers_get_the_certificate_s_name_only_with_client_cert_auth() {
    let authority = Authority::new("ca");
    for (client_cert_auth, common_name, expected) in [
        (true, "alice", "true Some(\"alice\")"),
        (true, "", "true Some(\"\")"),
        (false, "alice", "true None"),
    ] {
        let seen = seen(&authority, client_cert_auth, common_name);
        let seen = tokio::time::timeout(TIMEOUT, seen).await.unwrap();
        assert_eq!(seen, expected);
    }
}
