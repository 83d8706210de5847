//! A client resumes its session for as long as its certificate is valid, and gets a full handshake after that.

use std::{path::PathBuf, sync::Arc};

use rustls::{
    ClientConfig, HandshakeKind, RootCertStore, SupportedProtocolVersion,
    crypto::{
        CryptoProvider, SupportedKxGroup,
        aws_lc_rs::{default_provider, kx_group},
    },
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    version::{TLS12, TLS13},
};
use testkit::authority::{Authority, LEAF, Leaf, TlsFiles};
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use transport_http::tls::{Tls, TlsSettings};

use super::{load, with_timeout};

fn client(
    files: &TlsFiles,
    version: &'static SupportedProtocolVersion,
    group: &'static dyn SupportedKxGroup,
) -> Arc<ClientConfig> {
    let settings = files.settings();
    let certificate = |path: Option<PathBuf>| CertificateDer::from_pem_file(path.unwrap()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate(settings.trusted_ca_file)).unwrap();
    let key = PrivateKeyDer::from_pem_file(settings.key_file.unwrap()).unwrap();
    let provider = CryptoProvider {
        kx_groups: vec![group],
        ..default_provider()
    };
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_protocol_versions(&[version])
        .unwrap()
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate(settings.cert_file)], key);
    config.unwrap().into()
}

/// Returns whether the session was resumed, and the client's name or the server's error.
async fn visit(client: &Arc<ClientConfig>, server: &Tls) -> Result<(bool, String), String> {
    let (near, far) = duplex(64 << 10);
    let dial = async {
        let connector = tokio_rustls::TlsConnector::from(client.clone());
        let mut stream = connector
            .connect("127.0.0.1".try_into().unwrap(), near)
            .await
            .ok()?;
        // Tickets arrive before the first byte.
        stream.read_u8().await.ok()?;
        stream.get_ref().1.handshake_kind()
    };
    let accept = async {
        let accepted = server.accept(Box::new(far), [127, 0, 0, 1].into()).await;
        let mut connection = accepted.map_err(|error| error.to_string())?;
        connection.io.write_u8(1).await.unwrap();
        connection.io.flush().await.unwrap();
        Ok::<_, String>(connection.common_name.unwrap())
    };
    let (kind, name) = with_timeout("a handshake", async { tokio::join!(dial, accept) }).await;
    Ok((kind == Some(HandshakeKind::Resumed), name?))
}

#[tokio::test]
async fn a_session_ends_with_the_trust_in_its_certificate() {
    for version in [&TLS12, &TLS13] {
        let authority = Authority::new("ca");
        let files = TlsFiles::new(&authority, LEAF);
        let crl_file = Some(files.write("crl", authority.revoke(&[]).0));
        let (server, _) = load(TlsSettings {
            crl_file,
            client_cert_auth: true,
            ..files.settings()
        });
        let [healthy, revoked] = [("healthy", 7), ("revoked", 8)].map(|(common_name, serial)| {
            let files = TlsFiles::new(
                &authority,
                Leaf {
                    common_name,
                    serial,
                    ..LEAF
                },
            );
            client(&files, version, kx_group::SECP256R1)
        });
        for is_resumed in [false, true, true] {
            assert_eq!(
                visit(&healthy, &server).await,
                Ok((is_resumed, "healthy".into()))
            );
            assert_eq!(
                visit(&revoked, &server).await,
                Ok((is_resumed, "revoked".into()))
            );
        }

        files.write("crl", authority.revoke(&[8]).0);
        let error = visit(&revoked, &server).await.unwrap_err();
        assert!(error.contains("revoked"), "{error}");
        assert_eq!(visit(&healthy, &server).await, Ok((true, "healthy".into())));

        files.write("ca.pem", Authority::new("other").pem());
        visit(&healthy, &server).await.unwrap_err();
    }
}

#[tokio::test]
async fn a_client_may_insist_on_a_post_quantum_key_exchange_and_certificate() {
    let key_algorithm = &rcgen::PKCS_ML_DSA_65;
    let authority = Authority::with_key_algorithm("ca", key_algorithm);
    let files = TlsFiles::new(
        &authority,
        Leaf {
            key_algorithm,
            ..LEAF
        },
    );
    let (server, _) = load(TlsSettings {
        client_cert_auth: true,
        ..files.settings()
    });
    for group in [
        kx_group::X25519MLKEM768,
        kx_group::SECP256R1MLKEM768,
        kx_group::SECP384R1MLKEM1024,
    ] {
        let client = client(&files, &TLS13, group);
        for is_resumed in [false, true] {
            assert_eq!(
                visit(&client, &server).await,
                Ok((is_resumed, LEAF.common_name.into()))
            );
        }
    }
}
