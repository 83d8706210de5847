//! TLS between members: which connections are accepted, and why others are refused.

mod certificates;
mod files;
mod forms;

use std::{sync::Arc, time::Duration};

use crate::common::{
    self, Member, TIMEOUT, append, message,
    raw::{Raw, request},
    soon,
};
use http::{HeaderMap, StatusCode};
use testkit::{
    authority::{Authority, Files, LEAF, Leaf},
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
    let shared = SharedRecorder::new(recorder.clone());
    // Without a least time, the next handshake sees a changed file.
    let tls = Tls::load_with(settings, &shared, Some(Duration::ZERO)).unwrap();
    (tls, recorder)
}

/// A member that uses TLS for its port and its dials.
async fn secure(id: u64, settings: TlsSettings) -> Member {
    secure_with(id, settings, |_| {}).await
}

async fn secure_with(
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
struct Asker {
    client: Client,
    recorder: TestRecorder,
}

impl Asker {
    fn new(settings: TlsSettings) -> Asker {
        let (tls, recorder) = load(settings);
        let client = Client::over(Arc::new(TlsConnector::new(tls)), TIMEOUT);
        Asker { client, recorder }
    }

    async fn ask(&self, url: &str) -> Result<StatusCode, ClientError> {
        let url = format!("{url}/raft/probing");
        let answer = self.client.get(&url, HeaderMap::new(), TIMEOUT, 4096).await;
        answer.map(|(status, ..)| status)
    }

    async fn comes_in(&self, member: &Member) {
        assert_eq!(self.ask(&url(member)).await.unwrap(), 200);
    }

    /// The member must refuse the client for this cause.
    async fn assert_refused(&self, member: &Member, cause: &str) {
        let name = format!("rafthttp_handshake_failures_total{{side=accept,cause={cause}}}");
        let before = member.recorder.value(&name);
        self.ask(&url(member)).await.unwrap_err();
        member.until_metric(&name, before + 1.0).await;
    }

    /// The client must refuse the member for this cause.
    async fn refuses(&self, url: &str, cause: &str) {
        let name = format!("rafthttp_handshake_failures_total{{side=dial,cause={cause}}}");
        let before = self.recorder.value(&name);
        self.ask(url).await.unwrap_err();
        assert_eq!(self.recorder.value(&name), before + 1.0, "{cause}");
    }
}

#[tokio::test]
async fn members_exchange_messages_over_either_version() {
    let authority = Authority::new("ca");
    for version in [TlsVersion::V1_2, TlsVersion::V1_3] {
        let files = Files::new(&authority, LEAF);
        let settings = TlsSettings {
            max_version: Some(version),
            min_version: Some(version),
            ..files.settings()
        };
        let mut a = secure(1, settings.clone()).await;
        let mut b = secure(2, settings).await;
        a.transport.add_peer(b.id, &[url(&b)]).unwrap();
        b.transport.add_peer(a.id, &[url(&a)]).unwrap();
        a.streams_up(1).await;
        b.streams_up(1).await;
        a.send(append(1, 2, 5, 100_000));
        assert_eq!(b.message().await.entries[0].data.len(), 100_000);
        b.send(message(MessageType::HeartbeatResponse, 2, 1));
        assert_eq!(a.message().await.from, 2);
        a.stop().await;
        b.stop().await;
    }
}

#[tokio::test]
async fn a_write_that_fails_before_the_refusal_is_read_reports_the_refusal() {
    let files = Files::new(&Authority::new("ca"), LEAF);
    let member = secure(1, files.settings()).await;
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
    let error = soon(
        "a failed write",
        spawn_blocking(move || runtime().block_on(client)),
    )
    .await;
    let error = error.unwrap();
    assert!(error.contains("certificate required"), "{error}");
}

#[tokio::test]
async fn certificates_of_strangers_and_none_at_all_are_refused_on_both_sides() {
    let ours = Authority::new("ours");
    let theirs = Authority::new("theirs");
    let files = Files::new(&ours, LEAF);
    let member = secure(1, files.settings()).await;
    Asker::new(files.settings()).comes_in(&member).await;

    let strange = Files::new(&theirs, LEAF);
    Asker::new(strange.settings())
        .refuses(&url(&member), "unknown_authority")
        .await;
    // It trusts this member, and has a certificate that this member does not trust.
    let pretender = TlsSettings {
        trusted_ca_file: Some(files.path("ca.pem")),
        ..strange.settings()
    };
    Asker::new(pretender)
        .assert_refused(&member, "unknown_authority")
        .await;
    let naked = TlsSettings {
        trusted_ca_file: Some(files.path("ca.pem")),
        ..TlsSettings::default()
    };
    Asker::new(naked)
        .assert_refused(&member, "no_certificate")
        .await;
    let old = Files::new(
        &ours,
        Leaf {
            expired: true,
            ..LEAF
        },
    );
    Asker::new(old.settings())
        .assert_refused(&member, "expired")
        .await;
    // The member learns of the refusal, and counts it too.
    let refused = "rafthttp_handshake_failures_total{side=accept,cause=refused}";
    member.recorder.until(refused, |value| value >= 1.0).await;
    member.stop().await;
}

#[tokio::test]
async fn only_allowed_common_names_come_in_and_are_dialled() {
    let authority = Authority::new("ca");
    let etcd = Files::new(
        &authority,
        Leaf {
            common_name: "etcd",
            ..LEAF
        },
    );
    let other = Files::new(&authority, LEAF);
    let picky = TlsSettings {
        allowed_cns: vec!["etcd2".into(), "etcd".into()],
        ..etcd.settings()
    };
    let member = secure(1, picky.clone()).await;
    Asker::new(etcd.settings()).comes_in(&member).await;
    Asker::new(other.settings())
        .assert_refused(&member, "name")
        .await;
    let unfit = secure(2, other.settings()).await;
    Asker::new(picky).refuses(&url(&unfit), "name").await;
    member.stop().await;
    unfit.stop().await;
}

#[tokio::test]
async fn the_other_side_learns_that_its_certificate_is_bad() {
    let files = Files::new(&Authority::new("ca"), LEAF);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    let picky = Asker::new(TlsSettings {
        allowed_cns: vec!["etcd".into()],
        ..files.settings()
    });
    let (unfit, _) = load(files.settings());
    let accepting = async {
        let (io, remote) = listener.accept().await.unwrap();
        unfit.accept(Box::new(io), remote.ip()).await.err()
    };
    let (error, ()) = tokio::join!(accepting, picky.refuses(&url, "name"));
    // Go's words: guides for operators quote them.
    assert_eq!(
        error.unwrap().to_string(),
        "remote error: tls: bad certificate"
    );
}

#[tokio::test]
async fn only_allowed_host_names_come_in() {
    let authority = Authority::new("ca");
    let names = &["127.0.0.1", "*.members.example"];
    let fit = Files::new(&authority, Leaf { names, ..LEAF });
    let unfit = Files::new(&authority, LEAF);
    let allowed = |host: &str| TlsSettings {
        allowed_hostnames: vec!["elsewhere".into(), host.into()],
        ..fit.settings()
    };
    for host in ["m1.members.example", "*.members.example"] {
        let member = secure(1, allowed(host)).await;
        Asker::new(fit.settings()).comes_in(&member).await;
        Asker::new(unfit.settings())
            .assert_refused(&member, "name")
            .await;
        member.stop().await;
    }
    let member = secure(1, allowed("127.0.0.1")).await;
    Asker::new(unfit.settings()).comes_in(&member).await;
    member.stop().await;
}

#[tokio::test]
async fn a_client_must_connect_from_an_address_of_its_certificate() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let elsewhere = Files::new(
        &authority,
        Leaf {
            names: &["192.0.2.1"],
            ..LEAF
        },
    );
    let strict = secure(1, files.settings()).await;
    let lax = TlsSettings {
        skip_client_san_verification: true,
        ..files.settings()
    };
    let lax = secure(2, lax).await;
    let asker = Asker::new(elsewhere.settings());
    asker.assert_refused(&strict, "name").await;
    asker.comes_in(&lax).await;
    // A certificate without names may come from any address. For outgoing connections, the URL's host must be in the
    // certificate.
    let nameless = Files::new(&authority, Leaf { names: &[], ..LEAF });
    Asker::new(nameless.settings()).comes_in(&strict).await;
    let misnamed = secure(3, elsewhere.settings()).await;
    Asker::new(files.settings())
        .refuses(&url(&misnamed), "name")
        .await;
    for member in [strict, lax, misnamed] {
        member.stop().await;
    }
}

#[tokio::test]
async fn revoked_certificates_are_refused_in_either_form_of_the_list() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let revoked = Files::new(&authority, Leaf { serial: 8, ..LEAF });
    let (pem, der) = authority.revoke(&[8, 9]);
    for list in [pem.as_bytes(), &der] {
        let crl_file = Some(files.write("crl", list));
        let settings = TlsSettings {
            crl_file,
            ..files.settings()
        };
        let member = secure(1, settings.clone()).await;
        Asker::new(files.settings()).comes_in(&member).await;
        Asker::new(revoked.settings())
            .assert_refused(&member, "revoked")
            .await;
        let revoked_member = secure(2, revoked.settings()).await;
        Asker::new(settings)
            .refuses(&url(&revoked_member), "revoked")
            .await;
        // After the serial is removed from the list, the certificate is accepted without a restart.
        files.write("crl", authority.revoke(&[9]).0);
        Asker::new(revoked.settings()).comes_in(&member).await;
        member.stop().await;
        revoked_member.stop().await;
    }
}

#[tokio::test]
async fn versions_without_overlap_are_refused() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let new = TlsSettings {
        min_version: Some(TlsVersion::V1_3),
        ..files.settings()
    };
    let old = TlsSettings {
        max_version: Some(TlsVersion::V1_2),
        ..files.settings()
    };
    let member = secure(1, new).await;
    Asker::new(old)
        .assert_refused(&member, "incompatible")
        .await;
    Asker::new(files.settings()).comes_in(&member).await;
    member.stop().await;
}

#[tokio::test]
async fn silent_connections_make_room_for_members_over_tls() {
    let files = Files::new(&Authority::new("ca"), LEAF);
    let member = secure_with(1, files.settings(), |config| {
        config.limits.handshake_timeout = 2 * TIMEOUT;
        config.limits.connections = 4;
    })
    .await;
    let mut silent = Vec::new();
    for _ in 0..20 {
        silent.push(Raw::connect(member.address).await);
    }
    Asker::new(files.settings()).comes_in(&member).await;
    member.stop().await;
}

#[tokio::test]
async fn a_silent_peer_is_let_go_at_the_deadline() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let member = secure_with(1, files.settings(), |config| {
        config.limits.handshake_timeout = Duration::from_millis(300);
    })
    .await;
    let mut silent = Raw::connect(member.address).await;
    Asker::new(files.settings()).comes_in(&member).await;
    assert!(!silent.fill().await, "the connection must be closed");
    let timeouts = "rafthttp_handshake_failures_total{side=accept,cause=timeout}";
    member.until_metric(timeouts, 1.0).await;
    member.stop().await;
}

#[tokio::test]
async fn schemes_that_do_not_match_are_told_apart_from_other_failures() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let member = secure(1, files.settings()).await;
    let mut plain = Raw::connect(member.address).await;
    plain.write(request("GET", "/raft/probing", &[])).await;
    while plain.fill().await {}
    let mismatches = "rafthttp_handshake_failures_total{side=accept,cause=scheme_mismatch}";
    member.until_metric(mismatches, 1.0).await;
    member.stop().await;

    let member = Member::start(2).await;
    Asker::new(files.settings())
        .assert_refused(&member, "scheme_mismatch")
        .await;
    member.stop().await;
    // A server that answers like Go's HTTP server.
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let answering = tokio::spawn(async move {
        let mut raw = Raw::accept(&listener).await;
        raw.write("HTTP/1.1 400 Bad Request\r\n\r\n").await;
        while raw.fill().await {}
    });
    let asker = Asker::new(files.settings());
    asker
        .refuses(&format!("https://{address}"), "scheme_mismatch")
        .await;
    soon("the server", answering).await.unwrap();
}

#[tokio::test]
async fn h2_is_never_agreed_upon() {
    let authority = Authority::new("ca");
    let files = Files::new(&authority, LEAF);
    let settings = TlsSettings {
        trusted_ca_file: None,
        client_cert_auth: false,
        ..files.settings()
    };
    let member = secure(1, settings).await;
    let mut roots = rustls::RootCertStore::empty();
    let ca = rustls::pki_types::pem::PemObject::from_pem_file(files.path("ca.pem")).unwrap();
    roots.add(ca).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stream = Raw::connect(member.address).await.socket;
    let name = "127.0.0.1".try_into().unwrap();
    let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
    let stream = soon("a handshake", connector.connect(name, stream))
        .await
        .unwrap();
    assert_eq!(stream.get_ref().1.alpn_protocol(), None);
    member.stop().await;
}
