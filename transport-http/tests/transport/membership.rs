//! Adding, updating and removing peers and remotes, discovering remotes from request headers, and stopping.

use std::{assert_matches, time::Duration};

use crate::common::{
    self, Member, message,
    raw::{RawConnection, open_stream, request},
    start_pair, with_timeout,
};
use tokio::net::TcpListener;
use transport_core::{MemberId, raftpb::MessageType};
use transport_http::{StartError, Transport, TransportConfig, UrlError};

fn url(text: &str) -> Vec<String> {
    vec![text.to_owned()]
}

#[tokio::test]
async fn messages_are_routed_to_their_recipient() {
    let mut members = Vec::new();
    for id in 1..=3 {
        members.push(Member::start(id).await);
    }
    for member in &members {
        for other in members.iter().filter(|other| other.id != member.id) {
            member.add_peer(other);
        }
    }
    let message_to = |id, term| transport_core::raftpb::Message {
        term,
        ..message(MessageType::RequestVote, 1, id)
    };
    members[0].transport.send(vec![
        message_to(0, 1),
        message_to(2, 2),
        message_to(99, 3),
        message_to(3, 4),
        message_to(1, 5),
        message_to(2, 6),
    ]);
    // The messages may take different channels, so the order may vary.
    let mut terms = vec![
        members[1].next_message().await.term,
        members[1].next_message().await.term,
    ];
    terms.sort_unstable();
    assert_eq!(terms, [2, 6]);
    assert_eq!(members[2].next_message().await.term, 4);
    // One message to an unknown member, and one to the sender itself.
    let unknown_peer_metric =
        "rafthttp_dropped_messages_total{Remote=unknown,queue=none,reason=unknown_peer}";
    assert_eq!(members[0].recorder.value(unknown_peer_metric), 2.0);
    for member in members {
        member.stop().await;
    }
}

#[tokio::test]
async fn adding_updating_and_removing_is_idempotent() {
    let a = Member::start(1).await;
    let add = |id, text| a.transport.add_peer(MemberId(id), &url(text));
    assert_eq!(
        add(2, "http://127.0.0.1:1/"),
        Err(UrlError::Path("http://127.0.0.1:1/".to_owned()))
    );
    assert_eq!(a.transport.add_peer(MemberId(2), &[]), Err(UrlError::None));
    assert_eq!(a.transport.peers(), []);
    // The peer accepts connections, because a failed dial would mark it inactive.
    let (_listener, urls) = crate::common::raw::fake_peer().await;
    a.transport.add_peer(MemberId(2), &urls).unwrap();
    let (stream, head) = open_stream(a.address, "message", 2, 1).await;
    assert_eq!(head.status(), 200);
    // Adding the peer again keeps its stream.
    add(2, "http://127.0.0.1:2").unwrap();
    add(1, "http://127.0.0.1:2").unwrap();
    assert_eq!(
        a.transport.peers(),
        [MemberId(2)],
        "the local member is no peer"
    );
    assert!(a.transport.active_since(MemberId(2)).is_some());
    a.transport
        .update_peer(MemberId(2), &url("http://127.0.0.1:3"))
        .unwrap();
    a.transport
        .update_peer(MemberId(7), &url("http://127.0.0.1:3"))
        .unwrap();
    assert!(
        a.transport
            .update_peer(MemberId(7), &url("nonsense"))
            .is_err()
    );
    a.transport.remove_peer(MemberId(2));
    a.transport.remove_peer(MemberId(2));
    assert_eq!(
        (a.transport.peers(), a.transport.active_peers()),
        (vec![], 0)
    );
    assert_eq!(
        a.metric("etcd_network_active_peers{Local=1,Remote=2}"),
        0.0,
        "the gauge forgets it"
    );
    let mut stream = stream;
    assert!(
        stream.read_chunked_body().await.is_ok(),
        "the stream ends properly"
    );
    let (_, head) = open_stream(a.address, "message", 2, 1).await;
    assert_eq!(head.status(), 404);
    // The removed peer is added again, as after a snapshot.
    add(2, "http://127.0.0.1:1").unwrap();
    let (_stream, head) = open_stream(a.address, "message", 2, 1).await;
    assert_eq!(head.status(), 200);
    a.transport.remove_all_peers();
    assert_eq!(a.transport.peers(), []);
    a.stop().await;
}

#[tokio::test]
async fn an_updated_peer_is_reached_at_its_new_address() {
    let a = Member::start(1).await;
    let mut b = Member::start(2).await;
    a.transport
        .add_peer(b.id, &url("http://127.0.0.1:1"))
        .unwrap();
    b.transport
        .add_peer(a.id, &url("http://127.0.0.1:1"))
        .unwrap();
    a.transport.update_peer(b.id, &b.urls()).unwrap();
    a.wait_for_streams(1).await;
    b.transport.update_peer(a.id, &a.urls()).unwrap();
    b.wait_for_streams(1).await;
    a.send(message(MessageType::TimeoutNow, 1, 2));
    assert_eq!(
        b.next_message().await,
        message(MessageType::TimeoutNow, 1, 2)
    );
    a.stop().await;
    b.stop().await;
}

/// Posts a message from `from` with the peer URLs `urls`.
async fn post_with_peer_urls(member: &Member, from: u64, urls: &str) {
    let mut raw = RawConnection::connect(member.address).await;
    let from = format!("{from:x}");
    let headers = [
        ("X-Server-From", from.as_str()),
        ("X-PeerURLs", urls),
        ("Content-Length", "0"),
    ];
    raw.write(request("POST", "/raft", &headers)).await;
    assert_eq!(raw.read_head().await.unwrap().status(), 204);
}

/// Whether a message to `to` is posted to `listener`.
async fn reaches(member: &Member, to: u64, listener: &TcpListener) -> bool {
    member.send(message(MessageType::AppendResponse, 1, to));
    match tokio::time::timeout(Duration::from_millis(300), listener.accept()).await {
        Ok(accepted) => RawConnection::new(accepted.unwrap().0)
            .read_head()
            .await
            .unwrap()
            .start_line
            .starts_with("POST /raft "),
        Err(_) => false,
    }
}

#[tokio::test]
async fn a_sender_that_advertises_its_id_and_urls_is_added_as_a_remote() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = format!("http://{}", listener.local_addr().unwrap());
    let a = Member::start_with(1, |config| config.limits.remotes = 2).await;
    a.raft.removed.lock().unwrap().push(MemberId(66));
    assert!(!reaches(&a, 5, &listener).await, "nobody knows 5");
    post_with_peer_urls(&a, 5, &urls).await;
    assert!(reaches(&a, 5, &listener).await);
    // A stream request with an `X-PeerURLs` header also adds its sender as a remote.
    let mut raw = RawConnection::connect(a.address).await;
    raw.write(request(
        "GET",
        "/raft/stream/message/6",
        &[("X-Raft-To", "1"), ("X-PeerURLs", &urls)],
    ))
    .await;
    assert_eq!(raw.read_head().await.unwrap().status(), 404);
    assert!(reaches(&a, 6, &listener).await);
    // The limit is two here. Removed members, the local member and invalid URLs never count.
    post_with_peer_urls(&a, 7, &urls).await;
    assert!(
        !reaches(&a, 7, &listener).await,
        "too many are already connected"
    );
    post_with_peer_urls(&a, 66, &urls).await;
    assert!(!reaches(&a, 66, &listener).await, "it was removed");
    post_with_peer_urls(&a, 1, &urls).await;
    assert!(!reaches(&a, 1, &listener).await, "that is ourselves");
    // Remotes that the application adds do not count towards the limit.
    a.transport.add_remote(MemberId(8), &[urls]).unwrap();
    assert!(reaches(&a, 8, &listener).await);
    a.transport.cut_peer(MemberId(8));
    assert!(!reaches(&a, 8, &listener).await, "cut");
    a.transport.mend_peer(MemberId(8));
    assert!(reaches(&a, 8, &listener).await, "mended");
    a.stop().await;
}

#[tokio::test]
async fn removing_a_member_drops_its_discovered_remote_but_not_an_explicitly_added_one() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = format!("http://{}", listener.local_addr().unwrap());
    let a = Member::start(1).await;
    post_with_peer_urls(&a, 5, &urls).await;
    a.transport
        .add_remote(MemberId(6), std::slice::from_ref(&urls))
        .unwrap();
    a.transport.remove_peer(MemberId(5));
    assert!(!reaches(&a, 5, &listener).await);
    a.transport.remove_peer(MemberId(6));
    assert!(reaches(&a, 6, &listener).await, "the owner asked for it");
    a.stop().await;
}

#[tokio::test]
async fn dropping_a_transport_stops_its_tasks() {
    let metrics = || tokio::runtime::Handle::current().metrics();
    let baseline_tasks = metrics().num_alive_tasks();
    let config = TransportConfig::new(MemberId(1), common::CLUSTER);
    let transport = Transport::start(config, std::sync::Arc::new(NoopRaft)).unwrap();
    transport
        .add_peer(MemberId(2), &url("http://127.0.0.1:1"))
        .unwrap();
    transport
        .add_remote(MemberId(3), &url("http://127.0.0.1:1"))
        .unwrap();
    assert!(metrics().num_alive_tasks() > baseline_tasks + 5);
    drop(transport);
    with_timeout("every task to end", async {
        while metrics().num_alive_tasks() > baseline_tasks {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn a_peer_is_preferred_to_a_remote_with_the_same_id() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = format!("http://{}", listener.local_addr().unwrap());
    let a = Member::start(1).await;
    let mut b = Member::start(2).await;
    post_with_peer_urls(&a, 2, &urls).await;
    a.add_peer(&b);
    a.send(message(MessageType::TimeoutNow, 1, 2));
    assert_eq!(
        b.next_message().await,
        message(MessageType::TimeoutNow, 1, 2)
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test]
async fn stopping_joins_every_task_and_is_final() {
    let baseline_tasks = tokio::runtime::Handle::current()
        .metrics()
        .num_alive_tasks();
    let (a, b) = start_pair().await;
    let tasks = || {
        tokio::runtime::Handle::current()
            .metrics()
            .num_alive_tasks()
    };
    assert!(tasks() > baseline_tasks + 10, "{}", tasks());
    let transport = a.transport.clone();
    let address = a.address;
    transport.stop().await;
    transport.stop().await;
    let (_, head) = open_stream(address, "message", 2, 1).await;
    assert_eq!(head.status(), 404, "after the stop nobody is known");
    let mut raw = RawConnection::connect(address).await;
    // Type 14, TimeoutNow, as an example of a type that raft processes.
    raw.write(request("POST", "/raft", &[("Content-Length", "2")]))
        .await;
    raw.write([8, 14]).await;
    assert_eq!(raw.read_head().await.unwrap().status(), 500);
    transport.add_peer(b.id, &b.urls()).unwrap();
    transport.add_remote(MemberId(9), &b.urls()).unwrap();
    transport.send(vec![message(MessageType::TimeoutNow, 1, 2)]);
    assert_eq!(transport.peers(), []);
    assert_eq!(
        (transport.active_since(b.id), transport.active_peers()),
        (None, 0)
    );
    drop(raw);
    a.stop().await;
    b.stop().await;
    with_timeout("every task to end", async {
        while tasks() > baseline_tasks {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

#[tokio::test]
async fn start_rejects_invalid_settings() {
    let start = |id, change: fn(&mut TransportConfig)| {
        let mut config = TransportConfig::new(MemberId(id), common::CLUSTER);
        change(&mut config);
        Transport::start(config, std::sync::Arc::new(NoopRaft)).map(|_| ())
    };
    assert!(start(1, |_| {}).is_ok());
    assert_matches!(start(0, |_| {}), Err(StartError::NoMemberId));
    let error = start(1, |config| config.read_timeout = Duration::ZERO).unwrap_err();
    assert_eq!(error.to_string(), "read_timeout must be greater than zero");
    let outside_runtime = std::thread::spawn(move || start(1, |_| {})).join().unwrap();
    assert_matches!(outside_runtime, Err(StartError::NoRuntime(_)));
}

struct NoopRaft;

impl transport_http::Raft for NoopRaft {
    async fn process(
        &self,
        _: transport_core::raftpb::Message,
    ) -> Result<(), transport_http::ProcessError> {
        Ok(())
    }

    fn is_id_removed(&self, _: MemberId) -> bool {
        false
    }

    fn report_unreachable(&self, _: MemberId) {}

    fn report_snapshot(&self, _: MemberId, _: transport_http::SnapshotStatus) {}
}
