//! What a user of `start_with_events` learns and tells: refused messages, link events, statistics and removals.

use std::{io, time::Duration};

use transport_core::raftpb::MessageType;
use transport_http::{
    ClusterId, CriticalError, DropReason, LinkEvent, LinkEvents, MemberId, OutgoingSnapshot,
    RaftEvent, RaftEvents, SnapshotSource, Transport, TransportConfig,
};

use crate::common::{append, message, snapshot};

const ONE: MemberId = MemberId(1);
const TWO: MemberId = MemberId(2);

struct End {
    transport: Transport,
    events: RaftEvents,
    links: LinkEvents,
    urls: Vec<String>,
}

impl End {
    async fn start(id: MemberId) -> End {
        let config = TransportConfig::new(id, ClusterId(7));
        let (transport, events) = Transport::start_with_events(config).unwrap();
        let address = transport.listen("127.0.0.1:0").await.unwrap();
        End {
            links: transport.link_events(),
            urls: vec![format!("http://{address}")],
            transport,
            events,
        }
    }

    /// Waits for a link event from which `pick` takes something.
    async fn link<T>(&mut self, pick: impl Fn(LinkEvent) -> Option<T>) -> T {
        loop {
            if let Some(found) = pick(awaited(self.links.recv()).await.unwrap()) {
                return found;
            }
        }
    }
}

async fn awaited<T>(event: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(60), event)
        .await
        .unwrap()
}

async fn pair() -> (End, End) {
    let mut one = End::start(ONE).await;
    let two = End::start(TWO).await;
    one.transport.add_peer(TWO, &two.urls).unwrap();
    two.transport.add_peer(ONE, &one.urls).unwrap();
    one.link(|event| (event == LinkEvent::Up(TWO)).then_some(()))
        .await;
    (one, two)
}

#[tokio::test]
async fn try_send_returns_what_it_has_not_queued() {
    let (one, _two) = pair().await;
    one.transport.add_peer(MemberId(3), &one.urls).unwrap();
    one.transport.pause();
    let sent = vec![
        append(1, 2, 1, 100),
        append(1, 3, 1, 100),
        append(1, 9, 1, 100),
    ];
    let refused = one.transport.try_send(sent.clone());
    let (messages, reasons): (Vec<_>, Vec<_>) = refused
        .into_iter()
        .map(|back| (back.message, back.reason))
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
    let refused = one.transport.try_send(vec![append(1, 2, 1, 1 << 20); 100]);
    assert_eq!(refused.last().unwrap().reason, DropReason::BulkFull);
    assert!(one.transport.peer_stats(TWO).unwrap().send_failures >= refused.len() as u64);
}

#[tokio::test]
async fn events_and_statistics_follow_a_peer() {
    let (mut one, mut two) = pair().await;
    // The first message may meet a stream that is replaced.
    awaited(async {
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
    let down = |event| match event {
        LinkEvent::Down { peer: TWO, cause } => Some(cause),
        _ => None,
    };
    assert!(!one.link(down).await.is_empty());
    assert!(one.transport.peer_stats(TWO).unwrap().last_error.is_some());
    assert_eq!(one.transport.peer_stats(MemberId(9)), None);
    while awaited(two.links.recv()).await.is_some() {}
}

#[tokio::test]
async fn a_removed_member_is_told_and_stays_out() {
    let (one, two) = pair().await;
    one.transport.remove_member(TWO);
    let told = awaited(two.transport.critical_error()).await;
    assert_eq!(told, CriticalError::Removed { by: ONE });
    one.transport.add_peer(TWO, &two.urls).unwrap();
    assert_eq!(
        (one.transport.peers(), one.transport.remotes()),
        (vec![], vec![])
    );
}

#[tokio::test]
async fn the_default_sink_takes_a_snapshot_without_a_database() {
    let (one, mut two) = pair().await;
    one.transport
        .send_snapshot(OutgoingSnapshot::without_database(snapshot(1, 2, 5)));
    while awaited(two.events.recv()).await.unwrap() != RaftEvent::Message(snapshot(1, 2, 5)) {}
}

#[tokio::test]
async fn the_sender_of_a_database_learns_that_the_receiver_has_no_sink() {
    struct Database(&'static [u8]);
    impl SnapshotSource for Database {
        fn len(&self) -> u64 {
            self.0.len() as u64
        }

        fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
            io::Read::read(&mut self.0, buf)
        }
    }
    let (mut one, _two) = pair().await;
    one.transport.send_snapshot(OutgoingSnapshot {
        message: snapshot(1, 2, 5),
        source: Box::new(Database(b"rows")),
        done: None,
    });
    let failed = |event| match event {
        LinkEvent::SnapshotFailed { peer: TWO, cause } => Some(cause),
        _ => None,
    };
    let cause = one.link(failed).await;
    assert!(cause.contains("snapshot_sink"), "{cause}");
}

#[tokio::test]
async fn the_client_and_the_transport_share_the_current_url() {
    let mut one = End::start(ONE).await;
    let two = End::start(TWO).await;
    // Nothing can listen on port 0, and this URL sorts first.
    let urls = ["http://127.0.0.1:0".into(), two.urls[0].clone()];
    two.transport.add_peer(ONE, &one.urls).unwrap();
    one.transport.add_peer(TWO, &urls).unwrap();
    one.link(|event| (event == LinkEvent::Up(TWO)).then_some(()))
        .await;
    let client = one.transport.client();
    awaited(async {
        while client.by_preference(&urls) != [&urls[1], &urls[0]] {
            tokio::task::yield_now().await;
        }
    })
    .await;

    // The transport does not dial an idle remote, so only the failed request can change its URL.
    let three = End::start(MemberId(3)).await.transport;
    three.add_remote(TWO, &urls).unwrap();
    let client = three.client();
    let within = Duration::from_secs(60);
    assert_eq!(client.by_preference(&urls), [&urls[0], &urls[1]]);
    let response = client.get(&urls[0], Default::default(), within, 0).await;
    assert!(response.is_err());
    assert_eq!(three.client().by_preference(&urls), [&urls[1], &urls[0]]);
}
