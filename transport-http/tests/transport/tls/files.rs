//! The files of TLS: which ones are refused at the start, and what happens when they change.

use std::{fs, os::unix::fs::PermissionsExt, sync::Arc, time::Duration};

use testkit::authority::{Authority, Files, LEAF, Leaf};
use tokio::net::TcpListener;
use transport_http::{
    NoSnapshots, SharedRecorder,
    tls::{Tls, TlsAcceptor, TlsError, TlsSettings},
};
use x509_cert::der::{Decode, Encode, asn1::Any};

use super::{
    Asker,
    common::Member,
    forms::{REVOKED, lists},
    secure, url,
};

#[tokio::test]
async fn changed_files_count_from_the_next_handshake_on_and_broken_ones_never() {
    let before = Authority::new("before");
    let after = Authority::new("after");
    let files = Files::new(&before, LEAF);
    let member = secure(1, files.settings()).await;
    let old = Files::new(&before, LEAF);
    let new = Files::new(&after, LEAF);
    let old = Asker::new(old.settings());
    let new = Asker::new(new.settings());
    old.comes_in(&member).await;

    // With another key, half a file or no file, the old certificates stay in use.
    let key = fs::read(files.path("key.pem")).unwrap();
    files.write("key.pem", before.issue(LEAF).1);
    old.comes_in(&member).await;
    files.write("key.pem", &key[..key.len() / 2]);
    old.comes_in(&member).await;
    fs::remove_file(files.path("key.pem")).unwrap();
    old.comes_in(&member).await;
    new.refuses(&url(&member), "unknown_authority").await;

    files.put(&after, LEAF);
    new.comes_in(&member).await;
    old.refuses(&url(&member), "unknown_authority").await;
    member.stop().await;
}

#[tokio::test]
async fn a_half_written_ca_file_does_not_replace_the_last_good_one() {
    let authority = Authority::new("ca");
    let other = Authority::new("other");
    let files = Files::new(&authority, LEAF);
    let member = secure(1, files.settings()).await;
    let client = Files::new(&authority, LEAF);
    let client = Asker::new(client.settings());
    let half = &authority.pem()[..100];
    files.write("ca.pem", other.pem() + half);
    client.comes_in(&member).await;
    member.stop().await;

    // A file that ended like this from the start can still be changed.
    let member = secure(1, files.settings()).await;
    client.assert_refused(&member, "unknown_authority").await;
    files.write("ca.pem", authority.pem() + half);
    client.comes_in(&member).await;
    member.stop().await;
}

#[tokio::test]
async fn a_new_revocation_list_applies_even_while_the_key_is_unusable() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let settings = TlsSettings {
        crl_file: Some(files.write("crl", authority.revoke(&[]).1)),
        ..files.settings()
    };
    let member = secure(1, settings).await;
    files.write("key.pem", "half-finished rotation");
    let serial = REVOKED;
    let clients = [LEAF, Leaf { serial, ..LEAF }].map(|leaf| Files::new(&authority, leaf));
    let [other, revoked] = clients.each_ref().map(|files| Asker::new(files.settings()));
    let url = url(&member);
    for list in lists::all() {
        match &list.file {
            Some(file) => fs::write(files.path("crl"), file).unwrap(),
            None => fs::remove_file(files.path("crl")).unwrap(),
        }
        // Whichever handshake reads the file, the other one must not use the previous list meanwhile.
        let (other, revoked) = tokio::join!(other.ask(&url), revoked.ask(&url));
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
    let revoked = Files::new(&authority, Leaf { serial, ..LEAF });
    let good = Files::new(&authority, LEAF);
    let members = [
        secure(1, good.settings()).await,
        secure(2, revoked.settings()).await,
    ];
    let files = Files::new(&authority, LEAF);
    let client = Asker::new(TlsSettings {
        crl_file: Some(files.write("crl", authority.revoke(&[REVOKED]).1)),
        ..files.settings()
    });
    files.write("crl", "half-written");
    assert!(client.ask(&url(&members[0])).await.is_ok());
    assert!(client.ask(&url(&members[1])).await.is_err());
    for member in members {
        member.stop().await;
    }
}

#[tokio::test]
async fn a_certificate_and_a_key_that_only_rustls_can_read_still_load() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let settings = files.settings();
    for path in [&settings.cert_file, &settings.key_file]
        .into_iter()
        .flatten()
    {
        let pem = fs::read_to_string(path).unwrap();
        fs::write(path, format!("{}\"\n", pem.trim_end())).unwrap();
    }
    let member = secure(1, settings).await;
    let client = Files::new(&authority, LEAF);
    assert!(
        Asker::new(client.settings())
            .ask(&url(&member))
            .await
            .is_ok()
    );
    member.stop().await;
}

#[tokio::test]
async fn a_revocation_list_may_have_version_1() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let mut parts = Vec::<Any>::from_der(&authority.revoke(&[LEAF.serial]).1).unwrap();
    let fields: Vec<Any> = parts[0].decode_as().unwrap();
    // Without the version and the extensions.
    parts[0] = Any::encode_from(&fields[1..6].to_vec()).unwrap();
    let settings = TlsSettings {
        crl_file: Some(files.write("crl", parts.to_der().unwrap())),
        ..files.settings()
    };
    let member = secure(1, settings).await;
    Asker::new(files.settings())
        .assert_refused(&member, "revoked")
        .await;
    let other = Files::new(
        &authority,
        Leaf {
            serial: LEAF.serial + 1,
            ..LEAF
        },
    );
    Asker::new(other.settings()).comes_in(&member).await;
    member.stop().await;
}

#[test]
fn an_oversized_revocation_list_is_rejected() {
    let files = Files::new(&Authority::new("ca"), LEAF);
    let sparse = fs::File::create(files.path("crl")).unwrap();
    sparse.set_len((256 << 20) + 1).unwrap();
    let settings = TlsSettings {
        crl_file: Some(files.path("crl")),
        ..files.settings()
    };
    let error = Tls::load(settings, &SharedRecorder::default()).unwrap_err();
    assert!(matches!(error, TlsError::TooLarge { .. }), "{error}");
}

#[tokio::test]
async fn handshakes_do_not_look_at_the_files_each_time() {
    let before = Authority::new("before");
    let after = Authority::new("after");
    let files = Files::new(&before, LEAF);
    let recorder = SharedRecorder::default();
    let hour = Some(Duration::from_secs(3600));
    let tls = Tls::load_with(files.settings(), &recorder, hour).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = TlsAcceptor::new(listener, tls);
    let member = Member::start_on(1, address, acceptor, |_| {}, Arc::new(NoSnapshots));
    let asker = Asker::new(Files::new(&before, LEAF).settings());
    files.put(&after, LEAF);
    for _ in 0..3 {
        asker.comes_in(&member).await;
    }
    member.stop().await;
}

#[tokio::test]
async fn certificates_made_at_start_are_kept_and_trust_everybody() {
    let dir = tempfile::tempdir().unwrap();
    let make = |name: &str, years| {
        let path = dir.path().join(name).join("fixtures/peer");
        let hosts = ["127.0.0.1".to_owned(), "localhost".to_owned()];
        TlsSettings::default().with_self_signed(&path, &hosts, years)
    };
    let a = secure(1, make("a", 1).unwrap()).await;
    let b = secure(2, make("b", 290).unwrap()).await;
    a.transport.add_peer(b.id, &[url(&b)]).unwrap();
    b.transport.add_peer(a.id, &[url(&a)]).unwrap();
    a.streams_up(1).await;
    b.streams_up(1).await;
    a.stop().await;
    b.stop().await;

    let path = |name: &str| dir.path().join("a/fixtures/peer").join(name);
    let mode = |name: &str| fs::metadata(path(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(
        (mode("cert.pem"), mode("key.pem"), mode("")),
        (0o644, 0o600, 0o700)
    );
    let made = fs::read(path("cert.pem")).unwrap();
    make("a", 2).unwrap();
    assert_eq!(fs::read(path("cert.pem")).unwrap(), made);
    fs::write(path("key.pem"), "of a kind that cannot be used").unwrap();
    make("a", 2).unwrap();
    assert_ne!(fs::read(path("cert.pem")).unwrap(), made);
    assert!(matches!(make("c", 0), Err(TlsError::Validity)));
    assert!(matches!(
        make("c", 291),
        Err(TlsError::ValidityTooLong { .. })
    ));
}

#[test]
fn files_that_cannot_be_used_are_named_at_start() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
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
            "supported are RSA of 1024 to 8192 bits, ECDSA on P-256, P-384 or P-521, and Ed25519",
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
        files.put(&authority, LEAF);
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
