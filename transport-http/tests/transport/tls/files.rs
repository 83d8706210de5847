//! TLS files: which ones are rejected at startup, and what happens when they change.

use std::{assert_matches, fs, os::unix::fs::PermissionsExt, sync::Arc, time::Duration};

use testkit::authority::{Authority, LEAF, Leaf, TlsFiles};
use tokio::net::TcpListener;
use transport_http::{
    NoSnapshots, SharedRecorder,
    tls::{Tls, TlsAcceptor, TlsError, TlsSettings},
};
use x509_cert::der::{Decode, Encode, asn1::Any};

use super::{
    TlsClient,
    common::Member,
    forms::{REVOKED, lists},
    tls_member, url,
};

#[tokio::test]
async fn changed_files_apply_from_the_next_handshake_and_broken_ones_are_ignored() {
    let old_ca = Authority::new("before");
    let new_ca = Authority::new("after");
    let files = TlsFiles::new(&old_ca, LEAF);
    let member = tls_member(1, files.settings()).await;
    let old_files = TlsFiles::new(&old_ca, LEAF);
    let new_files = TlsFiles::new(&new_ca, LEAF);
    let old_client = TlsClient::new(old_files.settings());
    let new_client = TlsClient::new(new_files.settings());
    old_client.assert_accepted(&member).await;

    // With a mismatched key, a truncated file or a missing file, the old certificates stay in use.
    let key = fs::read(files.path("key.pem")).unwrap();
    files.write("key.pem", old_ca.issue(LEAF).1);
    old_client.assert_accepted(&member).await;
    files.write("key.pem", &key[..key.len() / 2]);
    old_client.assert_accepted(&member).await;
    fs::remove_file(files.path("key.pem")).unwrap();
    old_client.assert_accepted(&member).await;
    new_client
        .assert_rejects(&url(&member), "unknown_authority")
        .await;

    files.replace(&new_ca, LEAF);
    new_client.assert_accepted(&member).await;
    old_client
        .assert_rejects(&url(&member), "unknown_authority")
        .await;
    member.stop().await;
}

#[tokio::test]
async fn a_half_written_ca_file_does_not_replace_the_last_good_one() {
    let authority = Authority::new("ca");
    let other_ca = Authority::new("other");
    let files = TlsFiles::new(&authority, LEAF);
    let member = tls_member(1, files.settings()).await;
    let client = TlsFiles::new(&authority, LEAF);
    let client = TlsClient::new(client.settings());
    let truncated_pem = &authority.pem()[..100];
    files.write("ca.pem", other_ca.pem() + truncated_pem);
    client.assert_accepted(&member).await;
    member.stop().await;

    // A file that was already truncated at startup can still be reloaded.
    let member = tls_member(1, files.settings()).await;
    client
        .assert_rejected_by(&member, "unknown_authority")
        .await;
    files.write("ca.pem", authority.pem() + truncated_pem);
    client.assert_accepted(&member).await;
    member.stop().await;
}

#[tokio::test]
async fn a_new_revocation_list_applies_even_while_the_key_is_unusable() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let settings = TlsSettings {
        crl_file: Some(files.write("crl", authority.revoke(&[]).1)),
        ..files.settings()
    };
    let member = tls_member(1, settings).await;
    files.write("key.pem", "half-finished rotation");
    let serial = REVOKED;
    let clients = [LEAF, Leaf { serial, ..LEAF }].map(|leaf| TlsFiles::new(&authority, leaf));
    let [other, revoked] = clients
        .each_ref()
        .map(|files| TlsClient::new(files.settings()));
    let url = url(&member);
    for list in lists::all() {
        match &list.file {
            Some(file) => fs::write(files.path("crl"), file).unwrap(),
            None => fs::remove_file(files.path("crl")).unwrap(),
        }
        // Whichever handshake reloads the file, the concurrent one must not use the previous CRL.
        let (other, revoked) = tokio::join!(other.probe(&url), revoked.probe(&url));
        let expected = (list.admits_others, list.admits_revoked);
        assert_eq!(
            (other.is_ok(), revoked.is_ok()),
            expected,
            "a list {}",
            list.name
        );
    }
    member.stop().await;
}

#[tokio::test]
async fn an_unusable_revocation_list_does_not_block_outgoing_connections() {
    let authority = Authority::new("ca");
    let serial = REVOKED;
    let revoked_files = TlsFiles::new(&authority, Leaf { serial, ..LEAF });
    let valid_files = TlsFiles::new(&authority, LEAF);
    let members = [
        tls_member(1, valid_files.settings()).await,
        tls_member(2, revoked_files.settings()).await,
    ];
    let files = TlsFiles::new(&authority, LEAF);
    let client = TlsClient::new(TlsSettings {
        crl_file: Some(files.write("crl", authority.revoke(&[REVOKED]).1)),
        ..files.settings()
    });
    files.write("crl", "half-written");
    assert!(client.probe(&url(&members[0])).await.is_ok());
    assert!(client.probe(&url(&members[1])).await.is_err());
    for member in members {
        member.stop().await;
    }
}

#[tokio::test]
async fn a_version_1_crl_is_supported() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let mut parts = Vec::<Any>::from_der(&authority.revoke(&[LEAF.serial]).1).unwrap();
    let fields: Vec<Any> = parts[0].decode_as().unwrap();
    // Without the version and the extensions.
    parts[0] = Any::encode_from(&fields[1..6].to_vec()).unwrap();
    let settings = TlsSettings {
        crl_file: Some(files.write("crl", parts.to_der().unwrap())),
        ..files.settings()
    };
    let member = tls_member(1, settings).await;
    TlsClient::new(files.settings())
        .assert_rejected_by(&member, "revoked")
        .await;
    let other = TlsFiles::new(
        &authority,
        Leaf {
            serial: LEAF.serial + 1,
            ..LEAF
        },
    );
    TlsClient::new(other.settings())
        .assert_accepted(&member)
        .await;
    member.stop().await;
}

#[test]
fn an_oversized_revocation_list_is_rejected() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let sparse = fs::File::create(files.path("crl")).unwrap();
    sparse.set_len((256 << 20) + 1).unwrap();
    let settings = TlsSettings {
        crl_file: Some(files.path("crl")),
        ..files.settings()
    };
    let error = Tls::load(settings, &SharedRecorder::default()).unwrap_err();
    assert_matches!(error, TlsError::TooLarge { .. }, "{error}");
}

#[tokio::test]
async fn handshakes_do_not_check_the_files_within_the_reload_interval() {
    let old_ca = Authority::new("before");
    let new_ca = Authority::new("after");
    let files = TlsFiles::new(&old_ca, LEAF);
    let recorder = SharedRecorder::default();
    let hour = Some(Duration::from_secs(3600));
    let tls = Tls::load_with(files.settings(), &recorder, hour).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = TlsAcceptor::new(listener, tls);
    let member = Member::start_on(1, address, acceptor, |_| {}, Arc::new(NoSnapshots));
    let client = TlsClient::new(TlsFiles::new(&old_ca, LEAF).settings());
    files.replace(&new_ca, LEAF);
    for _ in 0..3 {
        client.assert_accepted(&member).await;
    }
    member.stop().await;
}

#[tokio::test]
async fn auto_tls_certificates_are_reused_and_trust_any_peer() {
    let dir = tempfile::tempdir().unwrap();
    let generate = |name: &str, years| {
        let path = dir.path().join(name).join("fixtures/peer");
        let hosts = ["127.0.0.1".to_owned(), "localhost".to_owned()];
        TlsSettings::default().with_self_signed(&path, &hosts, years)
    };
    let a = tls_member(1, generate("a", 1).unwrap()).await;
    let b = tls_member(2, generate("b", 290).unwrap()).await;
    a.transport.add_peer(b.id, &[url(&b)]).unwrap();
    b.transport.add_peer(a.id, &[url(&a)]).unwrap();
    a.wait_for_streams(1).await;
    b.wait_for_streams(1).await;
    a.stop().await;
    b.stop().await;

    let path = |name: &str| dir.path().join("a/fixtures/peer").join(name);
    let mode = |name: &str| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode("cert.pem"), mode("key.pem"), mode("")),
        (0o644, 0o600, 0o700)
    );
    let original_cert = fs::read(path("cert.pem")).unwrap();
    generate("a", 2).unwrap();
    assert_eq!(fs::read(path("cert.pem")).unwrap(), original_cert);
    fs::write(path("key.pem"), "of a kind that cannot be used").unwrap();
    generate("a", 2).unwrap();
    assert_ne!(fs::read(path("cert.pem")).unwrap(), original_cert);
    assert_matches!(generate("c", 0), Err(TlsError::Validity));
    assert_matches!(generate("c", 291), Err(TlsError::ValidityTooLong { .. }));
}

#[test]
fn unusable_files_are_named_in_the_startup_error() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let other_key = authority.issue(LEAF).1;
    let cases = [
        (
            "cert.pem",
            "nothing",
            "cert.pem holds no certificate in PEM form",
        ),
        (
            "key.pem",
            "nothing",
            "key.pem holds no private key in PEM form",
        ),
        (
            "key.pem",
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "key.pem is encrypted",
        ),
        (
            "key.pem",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nAAAA\n-----END RSA PRIVATE KEY-----\n",
            "key.pem is encrypted",
        ),
        (
            "key.pem",
            "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
            "supported are RSA of 1024 to 8192 bits, ECDSA on P-256, P-384 or P-521, Ed25519 and ML-DSA",
        ),
        (
            "key.pem",
            &other_key,
            "tls: private key does not match public key",
        ),
        (
            "ca.pem",
            "nothing",
            "ca.pem holds no certificate in PEM form",
        ),
        ("crl.pem", "nothing", "the revocation list"),
    ];
    for (name, text, message) in cases {
        files.replace(&authority, LEAF);
        let crl_file = (name == "crl.pem").then(|| files.path(name));
        files.write(name, text);
        let settings = TlsSettings {
            crl_file,
            ..files.settings()
        };
        let error = Tls::load(settings, &SharedRecorder::default()).unwrap_err();
        assert!(error.to_string().contains(message), "{name}: {error}");
    }
    fs::remove_file(files.path("ca.pem")).unwrap();
    let error = Tls::load(files.settings(), &SharedRecorder::default()).unwrap_err();
    assert!(error.to_string().starts_with("open "), "{error}");
}
