//! Handshakes with common and uncommon certificates. A build without features rejects the uncommon ones, and reports
//! why.
//!
//! The workspace enables all features. `cargo test -p transport-http-tls-core` tests the build without them.

use std::{fs, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
    time::timeout,
};
use transport_core::metrics::SharedRecorder;
use transport_http_net::{Connector, PeerUrl};
use transport_http_tls_core::{Tls, TlsConnector, TlsError};

const DEADLINE: Duration = Duration::from_secs(30);
const FEATURE_HINT: &str = "needs the Cargo feature `tls` in place of `tls-light`";

/// Loads the TLS state of a member that has the certificate `local` and trusts the CA of `remote`.
fn member(local: &str, remote: &str) -> Result<Tls, TlsError> {
    let fixtures_dir = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures");
    let [cert_and_key, ca] = [format!("{local}.pem"), format!("{remote}.ca.pem")]
        .map(|file| fs::read(format!("{fixtures_dir}/{file}")).unwrap());
    Tls::from_pem(
        &cert_and_key,
        &cert_and_key,
        &ca,
        &SharedRecorder::default(),
    )
}

/// Sends a byte from a server to a client with these certificates. Returns the client's error and the server's error.
async fn errors(client: &str, server: &str) -> [Option<String>; 2] {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = PeerUrl::parse(&format!("https://{}", listener.local_addr().unwrap())).unwrap();
    let dial = async {
        let connector = TlsConnector::new(member(client, server).unwrap());
        assert_eq!(connector.connect(&url, DEADLINE).await?.read_u8().await?, 7);
        std::io::Result::Ok(())
    };
    let accept = async {
        let (io, remote) = listener.accept().await.unwrap();
        let tls = member(server, client).unwrap();
        match tls.accept(Box::new(io), remote.ip()).await {
            Ok(mut connection) => {
                connection.io.write_u8(7).await.unwrap();
                connection.io.shutdown().await.unwrap();
                None
            }
            Err(error) => Some(error.to_string()),
        }
    };
    let handshake = async { tokio::join!(dial, accept) };
    let (dial_result, accept_error) = timeout(DEADLINE, handshake).await.unwrap();
    [
        dial_result.err().map(|error| error.to_string()),
        accept_error,
    ]
}

fn assert_names(error: Option<String>, cause: &str) {
    let error = error.unwrap_or_default();
    assert!(
        error.contains(cause) && error.ends_with(FEATURE_HINT),
        "{cause}: {error:?}"
    );
}

#[tokio::test]
async fn ordinary_certificates_need_no_feature() {
    for kind in [
        "p256",
        "p384",
        "p521",
        "p521-authority",
        "sha512",
        "rsa-2048",
    ] {
        assert_eq!(errors(kind, kind).await, [None, None], "{kind}");
    }
}

#[tokio::test]
async fn an_uncommon_signature_is_verified_or_reports_the_missing_feature() {
    for (kind, cause) in [
        ("rsa-1024-authority", "an RSA key of less than 2048 bits"),
        ("rsa-2047-authority", "an RSA key of less than 2048 bits"),
        ("rsa-16384-authority", "an RSA key of more than 8192 bits"),
    ] {
        let [client_error, _] = errors("p256", kind).await;
        let [_, server_error] = errors(kind, "p256").await;
        for error in [client_error, server_error] {
            if cfg!(feature = "rare-keys") {
                assert_eq!(error, None, "{kind}")
            } else {
                assert_names(error, cause)
            }
        }
    }
}

#[cfg(not(feature = "reverse-dns"))]
#[tokio::test]
async fn a_wildcard_certificate_error_names_the_feature() {
    let [_, server_error] = errors("wildcard", "p256").await;
    assert_names(server_error, "reverse DNS");
}
