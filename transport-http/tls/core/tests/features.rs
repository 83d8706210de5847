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
    for kind in ["p256", "p384", "rsa-2048"] {
        assert_eq!(errors(kind, kind).await, [None, None], "{kind}");
    }
}

#[tokio::test]
async fn an_uncommon_signature_is_verified_or_reports_the_missing_feature() {
    for (kind, cause) in [
        ("p521-authority", "an ECDSA key on P-521"),
        ("rsa-1024-authority", "an RSA key of less than 2048 bits"),
        ("rsa-16384-authority", "an RSA key of more than 8192 bits"),
        ("sha512", "an ECDSA signature with SHA-512"),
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

#[tokio::test]
async fn an_uncommon_local_key_is_used_or_reports_the_missing_feature() {
    if cfg!(feature = "rare-keys") {
        assert_eq!(errors("p521", "p521").await, [None, None])
    } else {
        assert_names(
            member("p521", "p521").err().map(|error| error.to_string()),
            "P-521",
        )
    }
}

/// The server presents a P-521 certificate. Its signature does not matter, because the client checks the certificate first.
#[cfg(not(feature = "rare-keys"))]
#[tokio::test]
async fn an_unsupported_peer_key_error_names_the_feature() {
    use std::sync::Arc;

    use rustls::{
        Error, ServerConfig, SignatureAlgorithm, SignatureScheme,
        pki_types::{CertificateDer, pem::PemObject},
        sign::{CertifiedKey, Signer, SigningKey, SingleCertAndKey},
    };

    #[derive(Debug)]
    struct P521;
    impl SigningKey for P521 {
        fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
            offered
                .contains(&self.scheme())
                .then(|| Box::new(P521) as _)
        }

        fn algorithm(&self) -> SignatureAlgorithm {
            SignatureAlgorithm::ECDSA
        }
    }
    impl Signer for P521 {
        fn sign(&self, _: &[u8]) -> Result<Vec<u8>, Error> {
            Ok(vec![0])
        }

        fn scheme(&self) -> SignatureScheme {
            SignatureScheme::ECDSA_NISTP521_SHA512
        }
    }

    let certificate = CertificateDer::from_pem_slice(include_bytes!("fixtures/p521.pem")).unwrap();
    let resolver = SingleCertAndKey::from(CertifiedKey::new(vec![certificate], Arc::new(P521)));
    let config = ServerConfig::builder().with_no_client_auth();
    let server =
        tokio_rustls::TlsAcceptor::from(Arc::new(config.with_cert_resolver(Arc::new(resolver))));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = PeerUrl::parse(&format!("https://{}", listener.local_addr().unwrap())).unwrap();
    let connector = TlsConnector::new(member("p256", "p521").unwrap());
    let accept = async { server.accept(listener.accept().await?.0).await };
    let both = async { tokio::join!(connector.connect(&url, DEADLINE), accept) };
    let (dial_result, _) = timeout(DEADLINE, both).await.unwrap();
    assert_names(
        dial_result.err().map(|error| error.to_string()),
        "an ECDSA key on P-521",
    );
}

#[cfg(not(feature = "reverse-dns"))]
#[tokio::test]
async fn a_wildcard_certificate_error_names_the_feature() {
    let [_, server_error] = errors("wildcard", "p256").await;
    assert_names(server_error, "reverse DNS");
}
