//! Tests for the conditions under which a peer is reported as refusing connections. They run in virtual time.

use std::{io, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    io::{copy_bidirectional, duplex},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use transport_http::{
    ClusterId, MemberId, PeerBody, RaftEvent, RaftEvents, Transport, TransportConfig,
    net::{BoxFuture, BoxIo, Connector, PeerUrl, memory::MemoryNetwork},
    serve_peers,
};

const LONG_WAIT: Duration = Duration::from_secs(30);
/// Less than the interval between ordinary dials.
const SHORT_WAIT: Duration = Duration::from_millis(50);

/// Once enabled, closes and refuses a member's outgoing connections. The host `silent` never responds.
struct Firewall {
    network: MemoryNetwork,
    enabled: CancellationToken,
    /// Errors to return before the first refusal.
    errors: Mutex<Vec<io::ErrorKind>>,
}

impl Connector for Firewall {
    fn connect<'a>(
        &'a self,
        url: &'a PeerUrl,
        user_timeout: Duration,
    ) -> BoxFuture<'a, io::Result<BoxIo>> {
        Box::pin(async move {
            if url.host() == "silent" {
                std::future::pending::<()>().await;
            }
            if self.enabled.is_cancelled() {
                let error = self.errors.lock().pop();
                return Err(error.unwrap_or(io::ErrorKind::ConnectionRefused).into());
            }
            let mut remote = self.network.connect(url, user_timeout).await?;
            let (local, mut relay) = duplex(1 << 16);
            let copy_task = async move { copy_bidirectional(&mut relay, &mut remote).await };
            tokio::spawn(self.enabled.clone().run_until_cancelled_owned(copy_task));
            Ok(Box::new(local) as BoxIo)
        })
    }

    fn uses_sockets(&self) -> bool {
        false
    }
}

struct Member {
    transport: Transport,
    events: RaftEvents,
    firewall: Arc<Firewall>,
}

impl Member {
    fn start(network: &MemoryNetwork, id: u64) -> Member {
        let firewall = Arc::new(Firewall {
            network: network.clone(),
            enabled: CancellationToken::new(),
            errors: Mutex::default(),
        });
        let mut config = TransportConfig::new(MemberId(id), ClusterId(7));
        config.connector = firewall.clone();
        let (transport, events) = Transport::start_with_events(config).unwrap();
        let listener = network.listen(([10, 0, 0, id as u8], 2380).into()).unwrap();
        let fallback = |_| async { http::Response::new(PeerBody::empty()) };
        tokio::spawn(serve_peers(
            listener,
            transport.clone(),
            fallback,
            CancellationToken::new(),
        ));
        Member {
            transport,
            events,
            firewall,
        }
    }

    async fn is_refused_within(&mut self, limit: Duration) -> bool {
        let wait_for_refusal =
            async { while self.events.recv().await.unwrap() != RaftEvent::Refused(MemberId(2)) {} };
        timeout(limit, wait_for_refusal).await.is_ok()
    }
}

/// Connects two members. Member 2 has a second URL, on which it does not listen.
async fn start_pair(second_url: &str) -> (Member, Member) {
    let network = MemoryNetwork::default();
    let mut one = Member::start(&network, 1);
    let urls = ["http://10.0.0.2:2380", second_url].map(String::from);
    one.transport.add_peer(MemberId(2), &urls).unwrap();
    assert!(
        !one.is_refused_within(LONG_WAIT).await,
        "the peer has not started yet"
    );
    let two = Member::start(&network, 2);
    two.transport
        .add_peer(MemberId(1), &["http://10.0.0.1:2380".into()])
        .unwrap();
    assert!(!one.is_refused_within(LONG_WAIT).await);
    (one, two)
}

#[tokio::test(start_paused = true)]
async fn a_crash_is_reported_promptly_even_if_the_listener_closes_last() {
    let (mut one, two) = start_pair("http://10.0.0.2:2381").await;
    *one.firewall.errors.lock() = vec![io::ErrorKind::ConnectionReset; 6];
    one.firewall.enabled.cancel();
    two.firewall.enabled.cancel();
    assert!(one.is_refused_within(SHORT_WAIT).await);
    assert!(
        one.is_refused_within(LONG_WAIT).await,
        "the report is repeated"
    );
}

#[tokio::test(start_paused = true)]
async fn connection_refused_is_not_reported_while_the_peers_own_stream_is_open() {
    let (mut one, two) = start_pair("http://10.0.0.2:2381").await;
    one.firewall.enabled.cancel();
    assert!(!one.is_refused_within(LONG_WAIT).await);
    two.firewall.enabled.cancel();
    assert!(one.is_refused_within(LONG_WAIT).await);
}

#[tokio::test(start_paused = true)]
async fn connection_refused_is_reported_only_if_all_peer_urls_refuse() {
    let (mut one, two) = start_pair("http://silent:2380").await;
    one.firewall.enabled.cancel();
    two.firewall.enabled.cancel();
    assert!(!one.is_refused_within(LONG_WAIT).await);
}
