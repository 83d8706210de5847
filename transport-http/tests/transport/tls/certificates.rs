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

/// Does a handshake. Returns what each side says about the other.
async fn shake(
    client: TlsSettings,
    server: TlsSettings,
) -> (io::Result<BoxIo>, Result<BoxIo, HandshakeError>) {
    let load = |settings| Tls::load(settings, &SharedRecorder::default()).unwrap();
    let net = MemoryNetwork::default();
    let listener = net.listen(([127, 0, 0, 1], 1).into()).unwrap();
    let url = PeerUrl::parse(&format!("https://{}", listener.local_addr())).unwrap();
    let mut acceptor = TlsAcceptor::new(listener, load(server));
    let connector = TlsConnector::over(Arc::new(net), load(client));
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
    let trusted = forms.iter().flat_map(|form| &form.trusted);
    files.write("ca.pem", usual + &forms::file(trusted));
    let usual = TlsSettings {
        crl_file: Some(files.write("crl", authority.revoke(&[REVOKED]).1)),
        ..files.settings()
    };
    let mut wrong = Vec::new();
    for form in &forms {
        let Form { name, .. } = form;
        let shown = TlsSettings {
            cert_file: Some(files.write("form.pem", forms::file(&form.chain))),
            key_file: Some(files.write("form-key.pem", &form.key)),
            ..files.settings()
        };
        let (_, accepted) = shake(shown.clone(), usual.clone()).await;
        if accepted.is_ok() != form.from_member {
            wrong.push(format!("from a member, {name}: {:?}", accepted.err()));
        }
        let client_port = TlsSettings {
            skip_client_san_verification: true,
            ..usual.clone()
        };
        let (_, accepted) = shake(shown.clone(), client_port).await;
        if accepted.is_ok() != form.from_client {
            wrong.push(format!("from a client, {name}: {:?}", accepted.err()));
        }
        let (accepted, _) = shake(files.settings(), shown.clone()).await;
        if accepted.is_ok() != form.from_server {
            wrong.push(format!("from a server, {name}: {:?}", accepted.err()));
        }
        // A member with a self-signed certificate trusts any server.
        let trustful = TlsSettings {
            self_signed: true,
            ..TlsSettings::default()
        };
        if let Err(error) = shake(trustful, shown).await.0 {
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
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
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
        let (_, accepted) = shake(client, server).await;
        assert_eq!(accepted.is_ok(), is_root, "{name}: {:?}", accepted.err());
    }
}
