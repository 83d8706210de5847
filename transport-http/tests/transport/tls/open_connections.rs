//! Changes of the CRL or the CA file close exactly those open connections that they no longer admit.

use std::fs;

use testkit::authority::{Authority, LEAF, Leaf, TlsFiles};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};
use transport_http::{
    net::{BoxIo, Connector, PeerUrl},
    tls::{Tls, TlsConnector, TlsSettings},
};

use super::{TIMEOUT, load, with_timeout};

/// Opens a connection, and returns the client's end and the server's end.
async fn connect(client: &Tls, server: &Tls) -> [BoxIo; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = PeerUrl::parse(&format!("https://{}", listener.local_addr().unwrap())).unwrap();
    let accept = async {
        let (io, remote) = listener.accept().await.unwrap();
        server.accept(Box::new(io), remote.ip()).await.unwrap().io
    };
    let connector = TlsConnector::new(client.clone());
    let (client, server) = tokio::join!(connector.connect(&url, TIMEOUT), accept);
    [client.unwrap(), server]
}

/// Opens a connection to a side with these files, and returns that side's end first.
async fn connect_to(own: &Tls, other: &TlsFiles, is_server: bool) -> [BoxIo; 2] {
    let (other, _) = load(other.settings());
    if is_server {
        let [client, server] = connect(&other, own).await;
        [server, client]
    } else {
        connect(own, &other).await
    }
}

async fn assert_closed([own, _]: &mut [BoxIo; 2]) {
    let error = with_timeout("the read", own.read_u8()).await.unwrap_err();
    assert!(error.to_string().contains("no longer trusted"), "{error}");
    own.write_u8(1).await.unwrap_err();
}

async fn assert_open([own, other]: &mut [BoxIo; 2]) {
    other.write_u8(1).await.unwrap();
    other.flush().await.unwrap();
    assert_eq!(with_timeout("the read", own.read_u8()).await.unwrap(), 1);
}

#[tokio::test]
async fn only_the_connections_of_a_revoked_certificate_are_closed() {
    for is_server in [true, false] {
        let authority = Authority::new("ca");
        let files = TlsFiles::new(&authority, LEAF);
        let crl_file = Some(files.write("crl", authority.revoke(&[]).0));
        let (own, _) = load(TlsSettings {
            crl_file,
            ..files.settings()
        });
        let revoked_files = TlsFiles::new(&authority, Leaf { serial: 8, ..LEAF });
        // Connections are checked in this order, so the first has been checked once the second is closed.
        let mut healthy = connect_to(&own, &files, is_server).await;
        let mut revoked = connect_to(&own, &revoked_files, is_server).await;
        files.write("crl", authority.revoke(&[8]).0);
        assert_closed(&mut revoked).await;
        assert_open(&mut healthy).await;
    }
}

#[tokio::test]
async fn only_the_connections_of_a_removed_ca_are_closed_even_if_the_crl_is_missing() {
    for is_server in [true, false] {
        let [kept_ca, removed_ca] = ["kept", "removed"].map(Authority::new);
        let files = TlsFiles::new(&kept_ca, LEAF);
        let other_files = TlsFiles::new(&removed_ca, LEAF);
        for files in [&files, &other_files] {
            files.write("ca.pem", kept_ca.pem() + &removed_ca.pem());
        }
        let crl_file = Some(files.write("crl", kept_ca.revoke(&[]).0));
        let (own, _) = load(TlsSettings {
            crl_file,
            ..files.settings()
        });
        let mut healthy = connect_to(&own, &files, is_server).await;
        let mut distrusted = connect_to(&own, &other_files, is_server).await;
        fs::remove_file(files.path("crl")).unwrap();
        files.write("ca.pem", kept_ca.pem());
        assert_closed(&mut distrusted).await;
        assert_open(&mut healthy).await;
    }
}

#[tokio::test]
async fn an_unusable_ca_file_closes_no_connection() {
    let authority = Authority::new("ca");
    let damaged = authority.pem().replacen("MI", "M!", 1) + &Authority::new("other").pem();
    for ca_file in ["", &damaged] {
        let files = TlsFiles::new(&authority, LEAF);
        let crl_file = Some(files.write("crl", authority.revoke(&[]).0));
        let (own, _) = load(TlsSettings {
            crl_file,
            ..files.settings()
        });
        let healthy_files = TlsFiles::new(&authority, LEAF);
        let revoked_files = TlsFiles::new(&authority, Leaf { serial: 8, ..LEAF });
        let mut healthy = connect_to(&own, &healthy_files, true).await;
        let mut revoked = connect_to(&own, &revoked_files, true).await;
        files.write("ca.pem", ca_file);
        files.write("crl", authority.revoke(&[8]).0);
        assert_closed(&mut revoked).await;
        assert_open(&mut healthy).await;
    }
}
