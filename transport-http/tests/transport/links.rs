//! The API around `start_with_events`: rejected messages, link events, statistics and member removal.

use std::{io, time::Duration};

use transport_core::raftpb::MessageType;
use transport_http::{
    ClusterId, CriticalError, DropReason, LinkEvent, LinkEvents, MemberId, OutgoingSnapshot,
    RaftEvent, RaftEvents, SnapshotSource, Transport, TransportConfig,
};

use crate::common::{append, message, snapshot};

const ONE: MemberId = MemberId(1);
const TWO: MemberId = MemberId(2);

struct Endpoint {
    transport: Transport,
    events: RaftEvents,
    links: LinkEvents,
    urls: Vec<String>,
}

impl Endpoint {
    async fn start(id: MemberId) -> Endpoint {
        let config = TransportConfig::new(id, ClusterId(7));
        let (transport, events) = Transport::start_with_events(config).unwrap();
        let address = transport.listen("127.0.0.1:0").await.unwrap();
        Endpoint {
            links: transport.link_events(),
            urls: vec![format!("http://{address}")],
            transport,
            events,
        }
    }

    /// Waits for a link event for which `pick` returns `Some`.
    async fn wait_for_link_event<T>(&mut self, pick: impl Fn(LinkEvent) -> Option<T>) -> T {
        loop {
            if let Some(found) = pick(with_timeout(self.links.recv()).await.unwrap()) {
                return found;
            }
        }
    }
}

async fn with_timeout<T>(event: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), event)
        .await
        .unwrap()
}

async fn start_pair() -> (Endpoint, Endpoint) {
    let mut one = Endpoint::start(ONE).await;
    let two = Endpoint::start(TWO).await;
    one.transport.add_peer(TWO, &two.urls).unwrap();
    two.transport.add_peer(ONE, &one.urls).unwrap();
    one.wait_for_link_event(|event| (event == LinkEvent::Up(TWO)).then_some(()))
        .await;
    (one, two)
}

#[tokio::test]
async fn try_send_returns_rejected_messages_with_their_reasons() {
    let (one, _two) = start_pair().await;
    one.transport.add_peer(MemberId(3), &one.urls).unwrap();
    one.transport.pause();
    let sent = vec![
        append(1, 2, 1, 100),
        append(1, 3, 1, 100),
        append(1, 9, 1, 100),
    ];
    let rejected = one.transport.try_send(sent.clone());
    let (messages, reasons): (Vec<_>, Vec<_>) = rejected
        .into_iter()
        .map(|rejection| (rejection.message, rejection.reason))
        .unzip();
    assert_eq!(messages, sent);
    assert_eq!(
        reasons,
        [
            DropReason::Paused,
            DropReason::Paused,
            DropReason::UnknownPeer
        ]
    );

    one.transport.resume();
    assert!(
        one.transport
            .try_send(vec![message(MessageType::Heartbeat, 1, 2)])
            .is_empty()
    );
    // No task runs in between, so the queue fills.
    let rejected = one.transport.try_send(vec![append(1, 2, 1, 1 << 20); 100]);
    assert_eq!(rejected.last().unwrap().reason, DropReason::BulkFull);
    assert!(one.transport.peer_stats(TWO).unwrap().send_failures >= rejected.len() as u64);
}

#[tokio::test]
async fn link_events_and_peer_stats_reflect_peer_state() {
    let (mut one, mut two) = start_pair().await;
    // The first message may be sent on a stream that is being replaced.
    with_timeout(async {
        while two.transport.peer_stats(ONE).unwrap().received_bytes < 1000
            || one.transport.peer_stats(TWO).unwrap().sent_bytes < 1000
            || one.transport.peer_stats(TWO).unwrap().round_trip.is_none()
        {
            one.transport.send(vec![append(1, 2, 1, 1000)]);
            two.events.try_recv();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    })
    .await;

    two.transport.stop().await;
    let down_cause = |event| match event {
        LinkEvent::Down { peer: TWO, cause } => Some(cause),
        _ => None,
    };
    assert!(!one.wait_for_link_event(down_cause).await.is_empty());
    assert!(one.transport.peer_stats(TWO).unwrap().last_error.is_some());
    assert_eq!(one.transport.peer_stats(MemberId(9)), None);
    while with_timeout(two.links.recv()).await.is_some() {}
}

#[tokio::test]
async fn a_removed_member_is_notified_and_cannot_be_added_again() {
    let (one, two) = start_pair().await;
    one.transport.remove_member(TWO);
    let error = with_timeout(two.transport.critical_error()).await;
    assert_eq!(error, CriticalError::Removed { by: ONE });
    one.transport.add_peer(TWO, &two.urls).unwrap();
    assert_eq!(
        (one.transport.peers(), one.transport.remotes()),
        (vec![], vec![])
    );
}

#[tokio::test]
async fn the_default_sink_accepts_a_snapshot_without_a_database() {
    let (one, mut two) = start_pair().await;
    one.transport
        .send_snapshot(OutgoingSnapshot::without_database(snapshot(1, 2, 5)));
    while with_timeout(two.events.recv()).await.unwrap() != RaftEvent::Message(snapshot(1, 2, 5)) {}
}

#[tokio::test]
async fn snapshot_failure_reports_that_the_receiver_has_no_sink() {
    struct Database(&'static [u8]);
    impl SnapshotSource for Database {
        fn len(&self) -> u64 {
            self.0.len() as u64
        }

        fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
            io::Read::read(&mut self.0, buf)
        }
    }
    let (mut one, _two) = start_pair().await;
    one.transport.send_snapshot(OutgoingSnapshot {
        message: snapshot(1, 2, 5),
        source: Box::new(Database(b"rows")),
        done: None,
    });
    let failure_cause = |event| match event {
        LinkEvent::SnapshotFailed { peer: TWO, cause } => Some(cause),
        _ => None,
    };
    let cause = one.wait_for_link_event(failure_cause).await;
    assert!(cause.contains("snapshot_sink"), "{cause}");
}

#[tokio::test]
async fn the_client_and_the_transport_share_the_current_url() {
    let mut one = Endpoint::start(ONE).await;
    let two = Endpoint::start(TWO).await;
    // Nothing can listen on port 0, and this URL sorts first.
    let urls = ["http://127.0.0.1:0".into(), two.urls[0].clone()];
    two.transport.add_peer(ONE, &one.urls).unwrap();
    one.transport.add_peer(TWO, &urls).unwrap();
    one.wait_for_link_event(|event| (event == LinkEvent::Up(TWO)).then_some(()))
        .await;
    let client = one.transport.client();
    with_timeout(async {
        while client.by_preference(&urls) != [&urls[1], &urls[0]] {
            tokio::task::yield_now().await;
        }
    })
    .await;

    // The transport does not dial an idle remote, so only the failed request can change its URL.
    let three = Endpoint::start(MemberId(3)).await.transport;
    three.add_remote(TWO, &urls).unwrap();
    let client = three.client();
    let request_timeout = Duration::from_secs(60);
    assert_eq!(client.by_preference(&urls), [&urls[0], &urls[1]]);
    let response = client
        .get(&urls[0], Default::default(), request_timeout, 0)
        .await;
    assert!(response.is_err());
    assert_eq!(three.client().by_preference(&urls), [&urls[1], &urls[0]]);
}
