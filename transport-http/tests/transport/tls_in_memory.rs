//! TLS over an in-memory network, and over connections that have their own handshake.

use std::{future::Future, io, net::SocketAddr, sync::Arc, time::Duration};

use crate::common::{self, Member, append, memory::listen, message};
use http::HeaderMap;
use testkit::{
    authority::{Authority, LEAF, Leaf, TlsFiles},
    recorder::TestRecorder,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use transport_core::raftpb::MessageType;
use transport_http::{
    HandshakeCause, HandshakeError, NoSnapshots, SharedRecorder,
    client::Client,
    net::{Accepted, Acceptor, BoxFuture, BoxIo, Connector, PeerUrl, memory::MemoryNetwork},
    tls::{Tls, TlsAcceptor, TlsConnector, TlsSettings},
};

const TIMEOUT: Duration = Duration::from_secs(5);

/// TLS settings, with the recorder for failed dials.
fn load(settings: TlsSettings) -> (Tls, TestRecorder) {
    let recorder = TestRecorder::default();
    let tls = Tls::load(settings, &SharedRecorder::new(recorder.clone())).unwrap();
    (tls, recorder)
}

fn tls_connector(net: &MemoryNetwork, settings: TlsSettings) -> (TlsConnector, TestRecorder) {
    let (tls, recorder) = load(settings);
    (TlsConnector::over(Arc::new(net.clone()), tls), recorder)
}

/// A member that uses TLS for its port and its dials.
fn tls_member(net: &MemoryNetwork, id: u64, settings: TlsSettings) -> (Member, TestRecorder) {
    let listener = listen(net, id);
    let address = listener.local_addr();
    let (connector, dial_metrics) = tls_connector(net, settings.clone());
    let acceptor = TlsAcceptor::new(listener, load(settings).0);
    let member = Member::start_on(
        id,
        address,
        acceptor,
        |config| {
            config.advertise_urls = vec![format!("https://{address}")];
            config.connector = Arc::new(connector);
        },
        Arc::new(NoSnapshots),
    );
    (member, dial_metrics)
}

fn url(address: SocketAddr) -> PeerUrl {
    PeerUrl::parse(&format!("https://{address}")).unwrap()
}

async fn dial(connector: &impl Connector, member: &Member) -> io::Result<BoxIo> {
    connector.connect(&url(member.address), TIMEOUT).await
}

async fn handshake(acceptor: &mut impl Acceptor) -> Result<BoxIo, HandshakeError> {
    acceptor.accept(TIMEOUT).await.unwrap().handshake.await
}

fn add_peer(a: &Member, b: &Member) {
    let url = url(b.address).to_string();
    a.transport.add_peer(b.id, &[url]).unwrap();
}

fn failures_metric(side: &str, cause: &str) -> String {
    format!("rafthttp_handshake_failures_total{{side={side},cause={cause}}}")
}

#[tokio::test(start_paused = true)]
async fn members_exchange_messages_and_stay_connected_for_hours() {
    let net = MemoryNetwork::default();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let (mut a, _) = tls_member(&net, 1, files.settings());
    let (mut b, _) = tls_member(&net, 2, files.settings());
    add_peer(&a, &b);
    add_peer(&b, &a);
    a.wait_for_streams(1).await;
    b.wait_for_streams(1).await;
    tokio::time::sleep(Duration::from_secs(3 * 3600)).await;
    a.send(append(1, 2, 5, 300_000));
    assert_eq!(b.next_message().await.entries[0].data.len(), 300_000);
    b.send(message(MessageType::HeartbeatResponse, 2, 1));
    assert_eq!(a.next_message().await.from, 2);
    // Two streams and a prober on each side.
    assert_eq!(net.opened(), 6);
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_untrusted_certificate_is_rejected_and_counted_on_both_sides() {
    let net = MemoryNetwork::default();
    let local_ca = Authority::new("ours");
    let remote_ca = Authority::new("theirs");
    let local_files = TlsFiles::new(&local_ca, LEAF);
    let remote_files = TlsFiles::new(&remote_ca, LEAF);
    let (mut a, dial_metrics) = tls_member(&net, 1, local_files.settings());
    let (b, _) = tls_member(&net, 2, remote_files.settings());
    add_peer(&a, &b);
    dial_metrics
        .wait_until(&failures_metric("dial", "unknown_authority"), |count| {
            count >= 3.0
        })
        .await;
    b.recorder
        .wait_until(&failures_metric("accept", "refused"), |count| count >= 3.0)
        .await;
    a.send(message(MessageType::RequestVote, 1, 2));
    assert_eq!(a.next_report().await, common::Report::Unreachable(b.id));
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn a_client_must_connect_from_an_address_of_its_certificate() {
    let net = MemoryNetwork::default();
    let authority = Authority::new("ca");
    let names = &["10.0.0.7", "127.0.0.1"];
    let files = TlsFiles::new(&authority, Leaf { names, ..LEAF });
    let (member, _) = tls_member(&net, 1, files.settings());
    let connect = async |from: &str| {
        let client_net = net.with_source_address(from.parse().unwrap());
        let (connector, _) = tls_connector(&client_net, files.settings());
        let mut io = dial(&connector, &member).await.unwrap();
        // The server rejects the certificate after the client has finished its handshake.
        io.write_all(b"GET /raft/probing HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut response = String::new();
        io.read_to_string(&mut response)
            .await
            .map(|_| response.starts_with("HTTP/1.1 200"))
    };
    assert!(connect("10.0.0.7").await.unwrap());
    assert!(!matches!(connect("10.0.0.8").await, Ok(true)));
    assert_eq!(
        member.recorder.value(&failures_metric("accept", "name")),
        1.0
    );
    member.stop().await;
}

#[tokio::test(start_paused = true)]
async fn mismatched_schemes_fail_to_connect() {
    let net = MemoryNetwork::default();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let (member, _) = tls_member(&net, 1, files.settings());
    // Without TLS, an https URL is not dialed.
    let error = dial(&net, &member).await.err().unwrap();
    assert_eq!(
        (error.kind(), net.opened()),
        (io::ErrorKind::Unsupported, 0)
    );
    let mut plaintext_io = net
        .connect(&url(member.address).to_plain(), TIMEOUT)
        .await
        .unwrap();
    plaintext_io
        .write_all(b"GET / HTTP/1.1\r\n\r\n")
        .await
        .unwrap();
    let mismatch = failures_metric("accept", "scheme_mismatch");
    member.wait_for_metric(&mismatch, 1.0).await;
    member.stop().await;

    let member = common::memory::start_member(&net, 2);
    let (connector, dial_metrics) = tls_connector(&net, files.settings());
    assert!(dial(&connector, &member).await.is_err());
    assert_eq!(
        dial_metrics.value(&failures_metric("dial", "scheme_mismatch")),
        1.0
    );
    // An http URL needs no TLS.
    let http_url = url(member.address).to_plain();
    assert!(connector.connect(&http_url, TIMEOUT).await.is_ok());
    member.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_is_disconnected_at_the_handshake_timeout() {
    let net = MemoryNetwork::default();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let (member, _) = tls_member(&net, 1, files.settings());
    let mut silent_io = net
        .connect(&url(member.address).to_plain(), TIMEOUT)
        .await
        .unwrap();
    assert_eq!(silent_io.read(&mut [0]).await.unwrap(), 0);
    assert_eq!(
        member.recorder.value(&failures_metric("accept", "timeout")),
        1.0
    );
    member.stop().await;
}

/// Connects to members that are too busy to respond immediately.
struct DelayedConnector(MemoryNetwork);

impl Connector for DelayedConnector {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            let mut server_io = self.0.connect(url, user_timeout).await?;
            let (client_io, mut relay_io) = tokio::io::duplex(1 << 16);
            tokio::spawn(async move {
                tokio::time::sleep(Duration::from_secs(3)).await;
                tokio::io::copy_bidirectional(&mut server_io, &mut relay_io).await
            });
            Ok(Box::new(client_io) as BoxIo)
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_handshake_may_take_longer_than_the_dial_timeout() {
    let net = MemoryNetwork::default();
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let (member, _) = tls_member(&net, 1, files.settings());
    let connector = TlsConnector::over(Arc::new(DelayedConnector(net)), load(files.settings()).0);
    let client = Client::with_connector(Arc::new(connector), Duration::from_secs(1));
    let url = format!("{}/raft/probing", url(member.address));
    let response = client.get(&url, HeaderMap::new(), TIMEOUT, 4096).await;
    assert_eq!(response.unwrap().0, 200);
    member.stop().await;
}

/// Accepts connections with a handshake before TLS.
struct PreHandshakeAcceptor<F>(Option<F>);

impl<F: Future<Output = Result<BoxIo, HandshakeError>> + Send + 'static> Acceptor
    for PreHandshakeAcceptor<F>
{
    async fn accept(&mut self, _: Duration) -> io::Result<Accepted> {
        Ok(Accepted {
            remote: ([127, 0, 0, 1], 1).into(),
            handshake: Box::pin(self.0.take().unwrap()),
        })
    }
}

#[tokio::test]
async fn the_inner_handshake_runs_before_tls_and_its_failure_is_returned() {
    let files = TlsFiles::new(&Authority::new("ca"), LEAF);
    let tls = load(files.settings()).0;
    let failing_handshake =
        async { Err(HandshakeError::new(HandshakeCause::Refused, "not today")) };
    let mut acceptor = TlsAcceptor::new(PreHandshakeAcceptor(Some(failing_handshake)), tls.clone());
    let error = handshake(&mut acceptor).await.err().unwrap();
    assert_eq!(
        (error.cause, &error.message[..]),
        (HandshakeCause::Refused, "not today")
    );

    // For example, a proxy that first sends a line about the connection.
    let net = MemoryNetwork::default();
    let mut listener = net.listen(([127, 0, 0, 1], 1).into()).unwrap();
    let (connector, _) = tls_connector(&net, files.settings());
    let url = url(listener.local_addr());
    let dial_task = tokio::spawn(async move { connector.connect(&url, TIMEOUT).await });
    let (mut proxy_io, proxied_io) = tokio::io::duplex(1 << 16);
    proxy_io.write_all(b"PROXY\n").await.unwrap();
    let inner_handshake = async move {
        let mut io = proxied_io;
        let mut line = [0; 6];
        io.read_exact(&mut line).await.unwrap();
        assert_eq!(&line, b"PROXY\n");
        Ok(Box::new(io) as BoxIo)
    };
    let mut accepted_io = handshake(&mut listener).await.unwrap();
    let forwarding = tokio::spawn(async move {
        tokio::io::copy_bidirectional(&mut accepted_io, &mut proxy_io).await
    });
    let mut acceptor = TlsAcceptor::new(PreHandshakeAcceptor(Some(inner_handshake)), tls);
    let mut server_io = handshake(&mut acceptor).await.unwrap();
    let mut client_io = dial_task.await.unwrap().unwrap();
    client_io.write_all(b"ping").await.unwrap();
    client_io.flush().await.unwrap();
    let mut received = [0; 4];
    server_io.read_exact(&mut received).await.unwrap();
    assert_eq!(&received, b"ping");
    forwarding.abort();
}

#[tokio::test]
async fn files_are_not_reloaded_without_a_reload_interval() {
    let net = MemoryNetwork::default();
    let files = TlsFiles::new(&Authority::new("before"), LEAF);
    let recorder = TestRecorder::default();
    let tls = Tls::load_with(files.settings(), &SharedRecorder::new(recorder), None).unwrap();
    let listener = net.listen(([127, 0, 0, 1], 1).into()).unwrap();
    let url = url(listener.local_addr());
    let mut acceptor = TlsAcceptor::new(listener, tls.clone());
    files.replace(&Authority::new("after"), LEAF);
    let connector = TlsConnector::over(Arc::new(net), tls);
    let (client_io, server_io) =
        tokio::join!(connector.connect(&url, TIMEOUT), handshake(&mut acceptor));
    assert!(client_io.is_ok() && server_io.is_ok());
}
