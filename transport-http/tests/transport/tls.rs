//! TLS between members: which connections are accepted, and why others are rejected.

mod certificates;
mod files;
mod forms;
mod open_connections;
mod sessions;

use std::{sync::Arc, time::Duration};

use crate::common::{
    self, Member, TIMEOUT, append, message,
    raw::{RawConnection, request},
    with_timeout,
};
use http::{HeaderMap, StatusCode};
use testkit::{
    authority::{Authority, LEAF, Leaf, TlsFiles},
    recorder::TestRecorder,
};
use tokio::{io::AsyncWriteExt, net::TcpListener, runtime::Builder, task::spawn_blocking};
use transport_core::raftpb::MessageType;
use transport_http::{
    ClientError, NoSnapshots, SharedRecorder, TransportConfig,
    client::Client,
    net::{Connector, PeerUrl},
    tls::{Tls, TlsAcceptor, TlsConnector, TlsSettings, TlsVersion},
};

fn load(settings: TlsSettings) -> (Tls, TestRecorder) {
    let recorder = TestRecorder::default();
    let shared_recorder = SharedRecorder::new(recorder.clone());
    // With a zero reload interval, the next handshake picks up a changed file.
    let tls = Tls::load_with(settings, &shared_recorder, Some(Duration::ZERO)).unwrap();
    (tls, recorder)
}

/// A member that uses TLS for its port and its dials.
async fn tls_member(id: u64, settings: TlsSettings) -> Member {
    tls_member_with(id, settings, |_| {}).await
}

async fn tls_member_with(
    id: u64,
    settings: TlsSettings,
    configure: impl FnOnce(&mut TransportConfig),
) -> Member {
    let (tls, _) = load(settings);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let acceptor = TlsAcceptor::new(listener, tls.clone());
    let with_tls = |config: &mut TransportConfig| {
        config.advertise_urls = vec![format!("https://{address}")];
        config.connector = Arc::new(TlsConnector::new(tls));
        configure(config);
    };
    Member::start_on(id, address, acceptor, with_tls, Arc::new(NoSnapshots))
}

fn url(member: &Member) -> String {
    format!("https://{}", member.address)
}

/// A client that connects as another member does.
struct TlsClient {
    client: Client,
    recorder: TestRecorder,
}

impl TlsClient {
    fn new(settings: TlsSettings) -> TlsClient {
        let (tls, recorder) = load(settings);
        let client = Client::with_connector(Arc::new(TlsConnector::new(tls)), TIMEOUT);
        TlsClient { client, recorder }
    }

    async fn probe(&self, url: &str) -> Result<StatusCode, ClientError> {
        let url = format!("{url}/raft/probing");
        let response = self.client.get(&url, HeaderMap::new(), TIMEOUT, 4096).await;
        response.map(|(status, ..)| status)
    }

    async fn assert_accepted(&self, member: &Member) {
        assert_eq!(self.probe(&url(member)).await.unwrap(), 200);
    }

    /// Asserts that the member rejects the client for this cause.
    async fn assert_rejected_by(&self, member: &Member, cause: &str) {
        let name = format!("rafthttp_handshake_failures_total{{side=accept,cause={cause}}}");
        let before = member.recorder.value(&name);
        self.probe(&url(member)).await.unwrap_err();
        member.wait_for_metric(&name, before + 1.0).await;
    }

    /// Asserts that the client rejects the member for this cause.
    async fn assert_rejects(&self, url: &str, cause: &str) {
        let name = format!("rafthttp_handshake_failures_total{{side=dial,cause={cause}}}");
        let before = self.recorder.value(&name);
        self.probe(url).await.unwrap_err();
        assert_eq!(self.recorder.value(&name), before + 1.0, "{cause}");
    }
}

#[tokio::test]
async fn members_exchange_messages_over_tls_1_2_and_1_3() {
    let authority = Authority::new("ca");
    for version in [TlsVersion::V1_2, TlsVersion::V1_3] {
        let files = TlsFiles::new(&authority, LEAF);
        let settings = TlsSettings {
            max_version: Some(version),
            min_version: Some(version),
            ..files.settings()
        };
        let mut a = tls_member(1, settings.clone()).await;
        let mut b = tls_member(2, settings).await;
        a.transport.add_peer(b.id, &[url(&b)]).unwrap();
        b.transport.add_peer(a.id, &[url(&a)]).unwrap();
        a.wait_for_streams(1).await;
        b.wait_for_streams(1).await;
        a.send(append(1, 2, 5, 100_000));
        assert_eq!(b.next_message().await.entries[0].data.len(), 100_000);
        b.send(message(MessageType::HeartbeatResponse, 2, 1));
        assert_eq!(a.next_message().await.from, 2);
        a.stop().await;
        b.stop().await;
    }
}

#[tokio::test]
async fn a_write_that_fails_before_the_alert_is_read_reports_the_alert() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let member = tls_member(1, files.settings()).await;
    let (tls, _) = load(TlsSettings {
        trusted_ca_file: Some(files.path("ca.pem")),
        ..TlsSettings::default()
    });
    let url = PeerUrl::parse(&url(&member)).unwrap();
    let client = async move {
        let connector = TlsConnector::new(tls);
        let mut io = connector.connect(&url, TIMEOUT).await.unwrap();
        // This never yields, so its runtime does not learn that the alert has arrived.
        loop {
            std::thread::sleep(Duration::from_millis(50));
            if let Err(error) = io.write_all(b"early").await {
                return error.to_string();
            }
        }
    };
    let runtime = || Builder::new_current_thread().enable_all().build().unwrap();
    let error = with_timeout(
        "a failed write",
        spawn_blocking(move || runtime().block_on(client)),
    )
    .await;
    let error = error.unwrap();
    assert!(error.contains("certificate required"), "{error}");
}

#[tokio::test]
async fn untrusted_and_missing_certificates_are_rejected_on_both_sides() {
    let trusted_ca = Authority::new("ours");
    let untrusted_ca = Authority::new("theirs");
    let files = TlsFiles::new(&trusted_ca, LEAF);
    let member = tls_member(1, files.settings()).await;
    TlsClient::new(files.settings())
        .assert_accepted(&member)
        .await;

    let untrusted_files = TlsFiles::new(&untrusted_ca, LEAF);
    TlsClient::new(untrusted_files.settings())
        .assert_rejects(&url(&member), "unknown_authority")
        .await;
    // This client trusts the member, but has a certificate that the member does not trust.
    let untrusted_client = TlsSettings {
        trusted_ca_file: Some(files.path("ca.pem")),
        ..untrusted_files.settings()
    };
    TlsClient::new(untrusted_client)
        .assert_rejected_by(&member, "unknown_authority")
        .await;
    let without_certificate = TlsSettings {
        trusted_ca_file: Some(files.path("ca.pem")),
        ..TlsSettings::default()
    };
    TlsClient::new(without_certificate)
        .assert_rejected_by(&member, "no_certificate")
        .await;
    let expired_files = TlsFiles::new(
        &trusted_ca,
        Leaf {
            expired: true,
            ..LEAF
        },
    );
    TlsClient::new(expired_files.settings())
        .assert_rejected_by(&member, "expired")
        .await;
    // The member is notified of the rejection, and counts it too.
    let rejected_metric = "rafthttp_handshake_failures_total{side=accept,cause=refused}";
    member
        .recorder
        .wait_until(rejected_metric, |value| value >= 1.0)
        .await;
    member.stop().await;
}

#[tokio::test]
async fn only_allowed_common_names_are_accepted_and_dialed() {
    let authority = Authority::new("ca");
    let etcd = TlsFiles::new(
        &authority,
        Leaf {
            common_name: "etcd",
            ..LEAF
        },
    );
    let other = TlsFiles::new(&authority, LEAF);
    let restricted_settings = TlsSettings {
        allowed_cns: vec!["etcd2".into(), "etcd".into()],
        ..etcd.settings()
    };
    let member = tls_member(1, restricted_settings.clone()).await;
    TlsClient::new(etcd.settings())
        .assert_accepted(&member)
        .await;
    TlsClient::new(other.settings())
        .assert_rejected_by(&member, "name")
        .await;
    let disallowed_member = tls_member(2, other.settings()).await;
    TlsClient::new(restricted_settings)
        .assert_rejects(&url(&disallowed_member), "name")
        .await;
    member.stop().await;
    disallowed_member.stop().await;
}

#[tokio::test]
async fn a_rejected_server_receives_a_bad_certificate_alert() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let restricted_client = TlsClient::new(TlsSettings {
        allowed_cns: vec!["etcd".into()],
        ..files.settings()
    });
    let (disallowed_tls, _) = load(files.settings());
    let accept = async {
        let (io, remote) = listener.accept().await.unwrap();
        disallowed_tls.accept(Box::new(io), remote.ip()).await.err()
    };
    let (error, ()) = tokio::join!(accept, restricted_client.assert_rejects(&url, "name"));
    // This is Go's error message, which operator guides quote.
    assert_eq!(
        error.unwrap().to_string(),
        "remote error: tls: bad certificate"
    );
}

#[tokio::test]
async fn only_allowed_host_names_are_accepted() {
    let authority = Authority::new("ca");
    let names = &["127.0.0.1", "*.members.example"];
    let matching_files = TlsFiles::new(&authority, Leaf { names, ..LEAF });
    let disallowed_files = TlsFiles::new(&authority, LEAF);
    let settings_allowing = |host: &str| TlsSettings {
        allowed_hostnames: vec!["elsewhere".into(), host.into()],
        ..matching_files.settings()
    };
    for host in ["m1.members.example", "*.members.example"] {
        let member = tls_member(1, settings_allowing(host)).await;
        TlsClient::new(matching_files.settings())
            .assert_accepted(&member)
            .await;
        TlsClient::new(disallowed_files.settings())
            .assert_rejected_by(&member, "name")
            .await;
        member.stop().await;
    }
    let member = tls_member(1, settings_allowing("127.0.0.1")).await;
    TlsClient::new(disallowed_files.settings())
        .assert_accepted(&member)
        .await;
    member.stop().await;
}

#[tokio::test]
async fn a_client_must_connect_from_an_address_of_its_certificate() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let other_address = TlsFiles::new(
        &authority,
        Leaf {
            names: &["192.0.2.1"],
            ..LEAF
        },
    );
    let strict = tls_member(1, files.settings()).await;
    let lax = TlsSettings {
        skip_client_san_verification: true,
        ..files.settings()
    };
    let lax = tls_member(2, lax).await;
    let client = TlsClient::new(other_address.settings());
    client.assert_rejected_by(&strict, "name").await;
    client.assert_accepted(&lax).await;
    // A certificate without names may come from any address. For outgoing connections, the URL's host must be in the
    // certificate.
    let files_without_sans = TlsFiles::new(&authority, Leaf { names: &[], ..LEAF });
    TlsClient::new(files_without_sans.settings())
        .assert_accepted(&strict)
        .await;
    let wrong_san_member = tls_member(3, other_address.settings()).await;
    TlsClient::new(files.settings())
        .assert_rejects(&url(&wrong_san_member), "name")
        .await;
    for member in [strict, lax, wrong_san_member] {
        member.stop().await;
    }
}

#[tokio::test]
async fn revoked_certificates_are_rejected_with_a_pem_or_der_crl() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let revoked_files = TlsFiles::new(&authority, Leaf { serial: 8, ..LEAF });
    let (pem, der) = authority.revoke(&[8, 9]);
    for crl in [pem.as_bytes(), &der] {
        let crl_file = Some(files.write("crl", crl));
        let settings = TlsSettings {
            crl_file,
            ..files.settings()
        };
        let member = tls_member(1, settings.clone()).await;
        TlsClient::new(files.settings())
            .assert_accepted(&member)
            .await;
        TlsClient::new(revoked_files.settings())
            .assert_rejected_by(&member, "revoked")
            .await;
        let revoked_member = tls_member(2, revoked_files.settings()).await;
        TlsClient::new(settings)
            .assert_rejects(&url(&revoked_member), "revoked")
            .await;
        // After the serial is removed from the list, the certificate is accepted without a restart.
        files.write("crl", authority.revoke(&[9]).0);
        TlsClient::new(revoked_files.settings())
            .assert_accepted(&member)
            .await;
        member.stop().await;
        revoked_member.stop().await;
    }
}

#[tokio::test]
async fn non_overlapping_tls_versions_are_rejected() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let tls13_only = TlsSettings {
        min_version: Some(TlsVersion::V1_3),
        ..files.settings()
    };
    let tls12_only = TlsSettings {
        max_version: Some(TlsVersion::V1_2),
        ..files.settings()
    };
    let member = tls_member(1, tls13_only).await;
    TlsClient::new(tls12_only)
        .assert_rejected_by(&member, "incompatible")
        .await;
    TlsClient::new(files.settings())
        .assert_accepted(&member)
        .await;
    member.stop().await;
}

#[tokio::test]
async fn the_connection_limit_evicts_silent_connections_over_tls() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let member = tls_member_with(1, files.settings(), |config| {
        config.limits.handshake_timeout = 2 * TIMEOUT;
        config.limits.connections = 4;
    })
    .await;
    let mut silent_connections = Vec::new();
    for _ in 0..20 {
        silent_connections.push(RawConnection::connect(member.address).await);
    }
    TlsClient::new(files.settings())
        .assert_accepted(&member)
        .await;
    member.stop().await;
}

#[tokio::test]
async fn a_silent_peer_is_disconnected_at_the_handshake_timeout() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let member = tls_member_with(1, files.settings(), |config| {
        config.limits.handshake_timeout = Duration::from_millis(300);
    })
    .await;
    let mut silent_connection = RawConnection::connect(member.address).await;
    TlsClient::new(files.settings())
        .assert_accepted(&member)
        .await;
    assert!(
        !silent_connection.fill().await,
        "the connection must be closed"
    );
    let timeouts = "rafthttp_handshake_failures_total{side=accept,cause=timeout}";
    member.wait_for_metric(timeouts, 1.0).await;
    member.stop().await;
}

#[tokio::test]
async fn scheme_mismatches_are_distinguished_from_other_failures() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let member = tls_member(1, files.settings()).await;
    let mut plaintext_client = RawConnection::connect(member.address).await;
    plaintext_client
        .write(request("GET", "/raft/probing", &[]))
        .await;
    while plaintext_client.fill().await {}
    let mismatches = "rafthttp_handshake_failures_total{side=accept,cause=scheme_mismatch}";
    member.wait_for_metric(mismatches, 1.0).await;
    member.stop().await;

    let member = Member::start(2).await;
    TlsClient::new(files.settings())
        .assert_rejected_by(&member, "scheme_mismatch")
        .await;
    member.stop().await;
    // A server that responds like Go's HTTP server.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let server_task = tokio::spawn(async move {
        let mut raw = RawConnection::accept(&listener).await;
        raw.write("HTTP/1.1 400 Bad Request\r\n\r\n").await;
        while raw.fill().await {}
    });
    let client = TlsClient::new(files.settings());
    client
        .assert_rejects(&format!("https://{address}"), "scheme_mismatch")
        .await;
    with_timeout("the server", server_task).await.unwrap();
}

#[tokio::test]
async fn h2_is_never_negotiated() {
    let authority = Authority::new("ca");
    let files = TlsFiles::new(&authority, LEAF);
    let settings = TlsSettings {
        trusted_ca_file: None,
        client_cert_auth: false,
        ..files.settings()
    };
    let member = tls_member(1, settings).await;
    let mut roots = rustls::RootCertStore::empty();
    let ca = rustls::pki_types::pem::PemObject::from_pem_file(files.path("ca.pem")).unwrap();
    roots.add(ca).unwrap();
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stream = RawConnection::connect(member.address).await.socket;
    let name = "127.0.0.1".try_into().unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = with_timeout("a handshake", connector.connect(name, stream))
        .await
        .unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), None);
    member.stop().await;
}
