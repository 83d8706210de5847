//! A member accepts the same certificates as etcd.

use std::{io, sync::Arc};

use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
use testkit::authority::{Authority, LEAF, TlsFiles};
use transport_http::{
    HandshakeError, SharedRecorder,
    net::{Acceptor, BoxIo, Connector, PeerUrl, memory::MemoryNetwork},
    tls::{Tls, TlsAcceptor, TlsConnector, TlsSettings},
};

use super::forms::{self, CertificateCase, REVOKED};
use crate::common::TIMEOUT;

fn load(settings: TlsSettings) -> Tls {
    Tls::load_with(settings, &SharedRecorder::default(), None).unwrap()
}

/// Performs a handshake. Returns the client's result and the server's result.
async fn handshake(
    client: &Tls,
    server: &Tls,
) -> (io::Result<BoxIo>, Result<BoxIo, HandshakeError>) {
    let net = MemoryNetwork::default();
    let listener = net.listen(([127, 0, 0, 1], 1).into()).unwrap();
    let url = PeerUrl::parse(&format!("https://{}", listener.local_addr())).unwrap();
    let mut acceptor = TlsAcceptor::new(listener, server.clone());
    let connector = TlsConnector::over(Arc::new(net), client.clone());
    tokio::join!(connector.connect(&url, TIMEOUT), async {
        acceptor.accept(TIMEOUT).await.unwrap().handshake.await
    })
}

#[tokio::test]
async fn accepts_the_same_certificates_as_etcd() {
    let authority = Authority::new("usual");
    let files = TlsFiles::new(&authority, LEAF);
    let cases = forms::all();
    let default_ca_pem = std::fs::read_to_string(files.path("ca.pem")).unwrap();
    let trusted_pem: String = cases.iter().map(|case| &case.trusted[..]).collect();
    let client_settings = TlsSettings {
        trusted_ca_file: Some(files.write("all.pem", default_ca_pem + &trusted_pem)),
        ..files.settings()
    };
    let peer_port = TlsSettings {
        crl_file: Some(files.write("crl", authority.revoke(&[REVOKED]).1)),
        ..client_settings.clone()
    };
    let client_port = TlsSettings {
        skip_client_san_verification: true,
        ..peer_port.clone()
    };
    // A member with a self-signed certificate trusts any server.
    let non_verifying = TlsSettings {
        self_signed: true,
        ..TlsSettings::default()
    };
    let [client, peer_port, client_port, non_verifying] =
        [client_settings, peer_port, client_port, non_verifying].map(load);
    let mut mismatches = Vec::new();
    for case in &cases {
        let CertificateCase { name, .. } = case;
        let presenter = TlsSettings {
            cert_file: Some(files.write("form.pem", &case.chain)),
            key_file: Some(files.write("form-key.pem", &case.key)),
            ..files.settings()
        };
        let presenter = Tls::load_with(presenter, &SharedRecorder::default(), None);
        let presenter = presenter.unwrap_or_else(|error| panic!("{name}: {error}"));
        let (_, result) = handshake(&presenter, &peer_port).await;
        if result.is_ok() != case.accepted_from_member {
            mismatches.push(format!("from a member, {name}: {:?}", result.err()));
        }
        let (_, result) = handshake(&presenter, &client_port).await;
        if result.is_ok() != case.accepted_from_client {
            mismatches.push(format!("from a client, {name}: {:?}", result.err()));
        }
        let (result, _) = handshake(&client, &presenter).await;
        if result.is_ok() != case.accepted_from_server {
            mismatches.push(format!("from a server, {name}: {:?}", result.err()));
        }
        if let Err(error) = handshake(&non_verifying, &presenter).await.0 {
            mismatches.push(format!("without verification, {name}: {error}"));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[tokio::test]
async fn a_common_name_is_decoded_according_to_its_asn1_string_type() {
    let files = TlsFiles::new(&Authority::new("usual"), LEAF);
    // In UCS-2, the bytes of the second name are those of "root" in ASCII.
    for (name, is_root) in [("root", true), ("\u{726f}\u{6f74}", false)] {
        let mut params = CertificateParams::default();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let value = DnValue::BmpString(name.try_into().unwrap());
        params.distinguished_name.push(DnType::CommonName, value);
        let certificate = files.write("form.pem", params.self_signed(&key).unwrap().pem());
        let client = TlsSettings {
            cert_file: Some(certificate.clone()),
            key_file: Some(files.write("form-key.pem", key.serialize_pem())),
            ..files.settings()
        };
        let server = TlsSettings {
            trusted_ca_file: Some(certificate),
            allowed_cns: vec!["root".into()],
            ..files.settings()
        };
        let (_, result) = handshake(&load(client), &load(server)).await;
        assert_eq!(result.is_ok(), is_root, "{name}: {:?}", result.err());
    }
}
