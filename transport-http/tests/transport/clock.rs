//! The transport over time, on a network in memory with a paused clock: idle streams, probes, silent links.

use std::{io, sync::Arc, time::Duration};

use crate::common::{
    self, Member,
    memory::{listen, member, pair},
    message, raw,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::Semaphore,
    time::{Instant, sleep, timeout},
};
use transport_core::{MemberId, raftpb::MessageType};
use transport_http::{
    NoSnapshots,
    net::{Acceptor, BoxFuture, BoxIo, Connector, PeerUrl, memory::MemoryNetwork},
};

const ROUND_TRIPS: &str = "etcd_network_peer_round_trip_time_seconds{To=2}";

#[tokio::test(start_paused = true)]
async fn an_idle_hour_opens_no_new_connection() {
    let net = MemoryNetwork::default();
    let (a, b) = pair(&net).await;
    sleep(Duration::from_secs(10)).await;
    // Two streams and a prober in each direction. Probes reuse their connection.
    assert_eq!(net.opened(), 6);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(net.opened(), 6);
    assert!(a.transport.active_since(b.id).is_some() && b.transport.active_since(a.id).is_some());
    let disconnected = "etcd_network_disconnected_peers_total{Local=1,Remote=2}";
    assert_eq!(a.metric(disconnected), 0.0);
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_read_timeout_does_not_starve_readers_of_go_3_4() {
    // Go 3.4 has a fixed read timeout of 5 s.
    const GO_3_4_READ_TIMEOUT: Duration = Duration::from_secs(5);
    let net = MemoryNetwork::default();
    let listener = listen(&net, 1);
    let a = Member::start_on(
        1,
        listener.local_addr(),
        listener,
        |config| config.read_timeout = Duration::from_secs(30),
        Arc::new(NoSnapshots),
    );
    a.add_at_port(2, 2);
    let url = PeerUrl::parse("http://127.0.0.1:1").unwrap();
    let mut io = net.connect(&url, GO_3_4_READ_TIMEOUT).await.unwrap();
    let request = raw::request("GET", "/raft/stream/message/2", &[("X-Raft-To", "1")]);
    io.write_all(request.as_bytes()).await.unwrap();
    for _ in 0..20 {
        let read = timeout(GO_3_4_READ_TIMEOUT, io.read(&mut [0; 1024])).await;
        assert!(read.expect("a byte in time").unwrap() > 0);
    }
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn both_probers_measure_a_round_trip_every_4_s() {
    let net = MemoryNetwork::default();
    let (a, b) = pair(&net).await;
    sleep(Duration::from_secs(5)).await;
    let before = a.metric(ROUND_TRIPS);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(a.metric(ROUND_TRIPS) - before, 20.0);
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_unreachable_peer_has_no_round_trip() {
    let net = MemoryNetwork::default();
    let a = member(&net, 1);
    a.add_at_port(2, 2);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(a.metric(ROUND_TRIPS), 0.0);
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_black_holed_link_is_left_within_the_read_timeout() {
    let net = MemoryNetwork::default();
    let (mut a, b) = pair(&net).await;
    sleep(Duration::from_millis(100)).await;
    let begun = Instant::now();
    net.swallow();
    // Writes succeed and their bytes are lost, so only the readers notice, each on its side.
    loop {
        b.send(message(MessageType::TimeoutNow, 2, 1));
        if tokio::time::timeout(Duration::from_millis(50), a.messages.recv())
            .await
            .is_ok()
        {
            break;
        }
    }
    let took = begun.elapsed();
    // The last heartbeat arrived up to a third of the timeout earlier.
    assert!(
        took > Duration::from_secs(3) && took < Duration::from_secs(6),
        "{took:?}"
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_dial_under_way_does_not_hold_up_stopping() {
    let net = MemoryNetwork::default();
    let a = member(&net, 1);
    // The connection is accepted, and the request is never answered.
    let mut silent = listen(&net, 2);
    a.add_at_port(2, 2);
    let mut dials = Vec::new();
    while dials.len() < 4 {
        let accepted = silent.accept(Duration::ZERO).await.unwrap();
        dials.push(accepted.handshake.await.unwrap());
    }
    let begun = Instant::now();
    a.transport.stop().await;
    assert!(begun.elapsed() < Duration::from_secs(1));
    for mut dial in dials {
        // The request, and then the end of the connection.
        dial.read_to_end(&mut Vec::new()).await.unwrap();
    }
    a.stop().await;
}

/// A connector whose dials never end.
struct Unanswered(Arc<Semaphore>);

impl Connector for Unanswered {
    fn connect<'a>(&'a self, _: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        let begun = Arc::clone(&self.0);
        Box::pin(async move {
            begun.add_permits(1);
            std::future::pending().await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_connect_under_way_does_not_hold_up_stopping() {
    let net = MemoryNetwork::default();
    let begun = Arc::new(Semaphore::new(0));
    let listener = listen(&net, 1);
    let connector = Arc::new(Unanswered(Arc::clone(&begun)));
    let a = Member::start_on(
        1,
        listener.local_addr(),
        listener,
        |config| config.connector = connector,
        Arc::new(NoSnapshots),
    );
    a.add_at_port(2, 2);
    // Two streams, and a message for the pipeline.
    a.send(message(MessageType::TimeoutNow, 1, 2));
    let _dials = begun.acquire_many(3).await.unwrap();
    let stopping = Instant::now();
    a.transport.stop().await;
    assert!(stopping.elapsed() < Duration::from_secs(1));
    assert_eq!(Arc::strong_count(&begun), 2, "no dial is left");
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_raft_does_not_hold_up_stopping() {
    let net = MemoryNetwork::default();
    let (a, b) = pair(&net).await;
    let raft = Arc::clone(&a.raft);
    let _closed = raft.gate.acquire_many(1000).await.unwrap();
    b.send(message(MessageType::TimeoutNow, 2, 1));
    sleep(Duration::from_millis(100)).await;
    let begun = Instant::now();
    a.transport.stop().await;
    assert!(begun.elapsed() < Duration::from_secs(1));
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_pipeline_connection_is_given_up_before_the_server_does() {
    let net = MemoryNetwork::default();
    let a = member(&net, 1);
    let mut acceptor = listen(&net, 2);
    a.add_at_port(2, 2);
    a.send(message(MessageType::TimeoutNow, 1, 2));
    // Picks the POST among the stream and probe requests.
    let mut others = Vec::new();
    let mut posted = loop {
        let accepted = acceptor.accept(Duration::ZERO).await.unwrap();
        let mut io = accepted.handshake.await.unwrap();
        let mut head = [0; 4];
        io.read_exact(&mut head).await.unwrap();
        if &head == b"POST" {
            break io;
        }
        others.push(io);
    };
    let mut read = Vec::new();
    while !read.windows(4).any(|four| four == b"\r\n\r\n") {
        posted.read_buf(&mut read).await.unwrap();
    }
    posted
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
        .await
        .unwrap();
    let answered = Instant::now();
    // The rest of the message, silence, and the end of the connection.
    posted.read_to_end(&mut read).await.unwrap();
    assert_eq!(answered.elapsed().as_secs(), 4);
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn remotes_end_when_they_expire_or_their_member_is_removed() {
    let net = MemoryNetwork::default();
    let a = member(&net, 1);
    let urls = "http://127.0.0.1:9";
    introduce(&net, 5, urls).await;
    introduce(&net, 6, urls).await;
    for pinned in [7, 8] {
        let urls = [urls.to_owned()];
        a.transport.add_remote(MemberId(pinned), &urls).unwrap();
    }
    let unknown = "rafthttp_dropped_messages_total{Remote=unknown,queue=none,reason=unknown_peer}";
    let known = |id| {
        let before = a.metric(unknown);
        a.send(message(MessageType::AppendResponse, 1, id));
        a.metric(unknown) == before
    };
    sleep(Duration::from_secs(10)).await;
    assert_eq!([5, 7, 8].map(known), [true; 3]);
    a.raft
        .removed
        .lock()
        .unwrap()
        .extend([MemberId(5), MemberId(7)]);
    sleep(Duration::from_secs(60)).await;
    assert_eq!([5, 7, 8].map(known), [false, false, true]);
    sleep(Duration::from_secs(700)).await;
    assert_eq!(
        [6, 8].map(known),
        [false, true],
        "6 got nothing for ten minutes"
    );
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pipeline_workers_come_with_messages_and_go_without() {
    let net = MemoryNetwork::default();
    let a = member(&net, 1);
    let b = member(&net, 2);
    let urls = b.urls();
    a.transport.add_remote(b.id, &urls).unwrap();
    let tasks = || {
        let metrics = tokio::runtime::Handle::current().metrics();
        metrics.num_alive_tasks()
    };
    let idle = tasks();
    let posts = |count| vec![message(MessageType::AppendResponse, 1, 2); count];
    a.transport.send(posts(1));
    assert_eq!(tasks() - idle, 1);
    a.transport.send(posts(9));
    assert_eq!(tasks() - idle, 4, "four at a time");
    sleep(Duration::from_secs(1)).await;
    assert!(
        tasks() - idle >= 4,
        "they wait for more, and so does the other side"
    );
    assert_eq!(net.opened(), 4);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(tasks(), idle);
    a.stop().await;
    b.stop().await;
}

/// Posts an empty message from `from`, with its URL, to member 1.
async fn introduce(net: &MemoryNetwork, from: u64, urls: &str) {
    let to = PeerUrl::parse("http://127.0.0.1:1").unwrap();
    let mut io = net.connect(&to, Duration::ZERO).await.unwrap();
    let head = format!(
        "POST /raft HTTP/1.1\r\nHost: a\r\nX-Server-Version: 3.6.0\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         X-Etcd-Cluster-ID: {}\r\nX-Server-From: {from}\r\nX-PeerURLs: {urls}\r\nContent-Length: 0\r\n\
         Connection: close\r\n\r\n",
        common::CLUSTER
    );
    io.write_all(head.as_bytes()).await.unwrap();
    let mut answer = String::new();
    io.read_to_string(&mut answer).await.unwrap();
    assert!(answer.starts_with("HTTP/1.1 204 "), "{answer}");
}
