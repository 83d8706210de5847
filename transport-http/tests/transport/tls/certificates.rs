//! Which certificates a member accepts: the same as Go's.

use std::{io, sync::Arc};

use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
use testkit::authority::{Authority, Files, LEAF};
use transport_http::{
    HandshakeError, SharedRecorder,
    net::{Acceptor, BoxIo, Connector, PeerUrl, memory::MemoryNetwork},
    tls::{Tls, TlsAcceptor, TlsConnector, TlsSettings},
};

use super::forms::{self, Form, REVOKED};
use crate::common::TIMEOUT;

fn load(settings: TlsSettings) -> Tls {
    Tls::load_with(settings, &SharedRecorder::default(), None).unwrap()
}

/// Does a handshake. Returns what each side says about the other.
async fn shake(client: &Tls, server: &Tls) -> (io::Result<BoxIo>, Result<BoxIo, HandshakeError>) {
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
async fn the_same_certificates_as_go_s_are_accepted() {
    let authority = Authority::new("usual");
    let files = Files::new(&authority, LEAF);
    let forms = forms::all();
    let usual = std::fs::read_to_string(files.path("ca.pem")).unwrap();
    let trusted: String = forms.iter().map(|form| &form.trusted[..]).collect();
    let trusting = TlsSettings {
        trusted_ca_file: Some(files.write("all.pem", usual + &trusted)),
        ..files.settings()
    };
    let peer_port = TlsSettings {
        crl_file: Some(files.write("crl", authority.revoke(&[REVOKED]).1)),
        ..trusting.clone()
    };
    let client_port = TlsSettings {
        skip_client_san_verification: true,
        ..peer_port.clone()
    };
    // A member with a self-signed certificate trusts any server.
    let trustful = TlsSettings {
        self_signed: true,
        ..TlsSettings::default()
    };
    let [client, peer_port, client_port, trustful] =
        [trusting, peer_port, client_port, trustful].map(load);
    let mut wrong = Vec::new();
    for form in &forms {
        let Form { name, .. } = form;
        let shown = TlsSettings {
            cert_file: Some(files.write("form.pem", &form.chain)),
            key_file: Some(files.write("form-key.pem", &form.key)),
            ..files.settings()
        };
        let shown = Tls::load_with(shown, &SharedRecorder::default(), None);
        let shown = shown.unwrap_or_else(|error| panic!("{name}: {error}"));
        let (_, accepted) = shake(&shown, &peer_port).await;
        if accepted.is_ok() != form.from_member {
            wrong.push(format!("from a member, {name}: {:?}", accepted.err()));
        }
        let (_, accepted) = shake(&shown, &client_port).await;
        if accepted.is_ok() != form.from_client {
            wrong.push(format!("from a client, {name}: {:?}", accepted.err()));
        }
        let (accepted, _) = shake(&client, &shown).await;
        if accepted.is_ok() != form.from_server {
            wrong.push(format!("from a server, {name}: {:?}", accepted.err()));
        }
        if let Err(error) = shake(&trustful, &shown).await.0 {
            wrong.push(format!("without verification, {name}: {error}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[tokio::test]
async fn a_common_name_is_decoded_by_its_tag() {
    let files = Files::new(&Authority::new("usual"), LEAF);
    // In UCS-2, the bytes of the second name are those of "root" in ASCII.
    for (name, is_root) in [("root", true), ("\u{726f}\u{6f74}", false)] {
        let mut params = CertificateParams::default();
        let key = KeyPair::generate().unwrap();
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
        let (_, accepted) = shake(&load(client), &load(server)).await;
        assert_eq!(accepted.is_ok(), is_root, "{name}: {:?}", accepted.err());
    }
}
