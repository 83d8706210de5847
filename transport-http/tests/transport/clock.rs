//! Time-dependent behaviour, on an in-memory network with a paused clock: idle streams, probes and silent links.

use std::{io, sync::Arc, time::Duration};

use crate::common::{
    self, Member,
    memory::{listen, start_member, start_pair},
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
    let (a, b) = start_pair(&net).await;
    sleep(Duration::from_secs(10)).await;
    // Two streams and a prober in each direction. Probes reuse their connection.
    assert_eq!(net.opened(), 6);
    sleep(Duration::from_secs(3600)).await;
    assert_eq!(net.opened(), 6);
    assert!(a.transport.active_since(b.id).is_some() && b.transport.active_since(a.id).is_some());
    let disconnected_metric = "etcd_network_disconnected_peers_total{Local=1,Remote=2}";
    assert_eq!(a.metric(disconnected_metric), 0.0);
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_long_read_timeout_does_not_starve_etcd_3_4_readers() {
    // etcd 3.4 has a fixed read timeout of 5 s.
    const ETCD_3_4_READ_TIMEOUT: Duration = Duration::from_secs(5);
    let net = MemoryNetwork::default();
    let listener = listen(&net, 1);
    let a = Member::start_on(
        1,
        listener.local_addr(),
        listener,
        |config| config.read_timeout = Duration::from_secs(30),
        Arc::new(NoSnapshots),
    );
    a.add_peer_at_port(2, 2);
    let url = PeerUrl::parse("http://127.0.0.1:1").unwrap();
    let mut io = net.connect(&url, ETCD_3_4_READ_TIMEOUT).await.unwrap();
    let request = raw::request("GET", "/raft/stream/message/2", &[("X-Raft-To", "1")]);
    io.write_all(request.as_bytes()).await.unwrap();
    for _ in 0..20 {
        let read_result = timeout(ETCD_3_4_READ_TIMEOUT, io.read(&mut [0; 1024])).await;
        assert!(read_result.expect("a byte in time").unwrap() > 0);
    }
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn both_probers_measure_a_round_trip_every_4_s() {
    let net = MemoryNetwork::default();
    let (a, b) = start_pair(&net).await;
    sleep(Duration::from_secs(5)).await;
    let before = a.metric(ROUND_TRIPS);
    sleep(Duration::from_secs(40)).await;
    assert_eq!(a.metric(ROUND_TRIPS) - before, 20.0);
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn no_round_trip_time_is_recorded_for_an_unreachable_peer() {
    let net = MemoryNetwork::default();
    let a = start_member(&net, 1);
    a.add_peer_at_port(2, 2);
    sleep(Duration::from_secs(60)).await;
    assert_eq!(a.metric(ROUND_TRIPS), 0.0);
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_black_holed_link_is_replaced_within_the_read_timeout() {
    let net = MemoryNetwork::default();
    let (mut a, b) = start_pair(&net).await;
    sleep(Duration::from_millis(100)).await;
    let started = Instant::now();
    net.swallow();
    // Writes succeed but their bytes are lost, so only the stream reader on each side can detect the failure.
    loop {
        b.send(message(MessageType::TimeoutNow, 2, 1));
        if tokio::time::timeout(Duration::from_millis(50), a.messages.recv())
            .await
            .is_ok()
        {
            break;
        }
    }
    let elapsed = started.elapsed();
    // The last heartbeat arrived up to a third of the timeout earlier.
    assert!(
        elapsed > Duration::from_secs(3) && elapsed < Duration::from_secs(6),
        "{elapsed:?}"
    );
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_in_flight_dial_does_not_delay_shutdown() {
    let net = MemoryNetwork::default();
    let a = start_member(&net, 1);
    // The connection is accepted, but the request never gets a response.
    let mut silent_listener = listen(&net, 2);
    a.add_peer_at_port(2, 2);
    let mut dials = Vec::new();
    while dials.len() < 4 {
        let accepted = silent_listener.accept(Duration::ZERO).await.unwrap();
        dials.push(accepted.handshake.await.unwrap());
    }
    let started = Instant::now();
    a.transport.stop().await;
    assert!(started.elapsed() < Duration::from_secs(1));
    for mut dial in dials {
        // Reads the request, followed by EOF.
        dial.read_to_end(&mut Vec::new()).await.unwrap();
    }
    a.stop().await;
}

/// A connector whose dials never complete.
struct HangingConnector(Arc<Semaphore>);

impl Connector for HangingConnector {
    fn connect<'a>(&'a self, _: &'a PeerUrl, _: Duration) -> BoxFuture<'a, io::Result<BoxIo>> {
        let dials_started = Arc::clone(&self.0);
        Box::pin(async move {
            dials_started.add_permits(1);
            std::future::pending().await
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_pending_connect_does_not_delay_shutdown() {
    let net = MemoryNetwork::default();
    let dials_started = Arc::new(Semaphore::new(0));
    let listener = listen(&net, 1);
    let connector = Arc::new(HangingConnector(Arc::clone(&dials_started)));
    let a = Member::start_on(
        1,
        listener.local_addr(),
        listener,
        |config| config.connector = connector,
        Arc::new(NoSnapshots),
    );
    a.add_peer_at_port(2, 2);
    // Two streams, and a message for the pipeline.
    a.send(message(MessageType::TimeoutNow, 1, 2));
    let _dials = dials_started.acquire_many(3).await.unwrap();
    let stop_started = Instant::now();
    a.transport.stop().await;
    assert!(stop_started.elapsed() < Duration::from_secs(1));
    assert_eq!(Arc::strong_count(&dials_started), 2, "no dial is left");
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn a_slow_raft_does_not_delay_shutdown() {
    let net = MemoryNetwork::default();
    let (a, b) = start_pair(&net).await;
    let raft = Arc::clone(&a.raft);
    let _all_permits = raft.gate.acquire_many(1000).await.unwrap();
    b.send(message(MessageType::TimeoutNow, 2, 1));
    sleep(Duration::from_millis(100)).await;
    let started = Instant::now();
    a.transport.stop().await;
    assert!(started.elapsed() < Duration::from_secs(1));
    a.stop().await;
    b.stop().await;
}

#[tokio::test(start_paused = true)]
async fn an_idle_pipeline_connection_is_closed_before_the_server_times_out() {
    let net = MemoryNetwork::default();
    let a = start_member(&net, 1);
    let mut acceptor = listen(&net, 2);
    a.add_peer_at_port(2, 2);
    a.send(message(MessageType::TimeoutNow, 1, 2));
    // Picks the POST among the stream and probe requests.
    let mut other_connections = Vec::new();
    let mut post_connection = loop {
        let accepted = acceptor.accept(Duration::ZERO).await.unwrap();
        let mut io = accepted.handshake.await.unwrap();
        let mut head = [0; 4];
        io.read_exact(&mut head).await.unwrap();
        if &head == b"POST" {
            break io;
        }
        other_connections.push(io);
    };
    let mut received = Vec::new();
    while !received.windows(4).any(|window| window == b"\r\n\r\n") {
        post_connection.read_buf(&mut received).await.unwrap();
    }
    post_connection
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
        .await
        .unwrap();
    let responded_at = Instant::now();
    // Reads the rest of the message, then waits for the idle connection to close.
    post_connection.read_to_end(&mut received).await.unwrap();
    assert_eq!(responded_at.elapsed().as_secs(), 4);
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn remotes_are_dropped_when_they_expire_or_their_member_is_removed() {
    let net = MemoryNetwork::default();
    let a = start_member(&net, 1);
    let urls = "http://127.0.0.1:9";
    post_with_peer_urls(&net, 5, urls).await;
    post_with_peer_urls(&net, 6, urls).await;
    for pinned_id in [7, 8] {
        let urls = [urls.to_owned()];
        a.transport.add_remote(MemberId(pinned_id), &urls).unwrap();
    }
    let unknown_peer_metric =
        "rafthttp_dropped_messages_total{Remote=unknown,queue=none,reason=unknown_peer}";
    let is_known = |id| {
        let before = a.metric(unknown_peer_metric);
        a.send(message(MessageType::AppendResponse, 1, id));
        a.metric(unknown_peer_metric) == before
    };
    sleep(Duration::from_secs(10)).await;
    assert_eq!([5, 7, 8].map(is_known), [true; 3]);
    a.raft
        .removed
        .lock()
        .unwrap()
        .extend([MemberId(5), MemberId(7)]);
    sleep(Duration::from_secs(60)).await;
    assert_eq!([5, 7, 8].map(is_known), [false, false, true]);
    sleep(Duration::from_secs(700)).await;
    assert_eq!(
        [6, 8].map(is_known),
        [false, true],
        "6 got nothing for ten minutes"
    );
    a.stop().await;
}

#[tokio::test(start_paused = true)]
async fn pipeline_workers_start_on_demand_and_exit_when_idle() {
    let net = MemoryNetwork::default();
    let a = start_member(&net, 1);
    let b = start_member(&net, 2);
    let urls = b.urls();
    a.transport.add_remote(b.id, &urls).unwrap();
    let tasks = || {
        let metrics = tokio::runtime::Handle::current().metrics();
        metrics.num_alive_tasks()
    };
    let baseline_tasks = tasks();
    let posts = |count| vec![message(MessageType::AppendResponse, 1, 2); count];
    a.transport.send(posts(1));
    assert_eq!(tasks() - baseline_tasks, 1);
    a.transport.send(posts(9));
    assert_eq!(tasks() - baseline_tasks, 4, "four at a time");
    sleep(Duration::from_secs(1)).await;
    assert!(
        tasks() - baseline_tasks >= 4,
        "they wait for more, and so does the other side"
    );
    assert_eq!(net.opened(), 4);
    sleep(Duration::from_secs(10)).await;
    assert_eq!(tasks(), baseline_tasks);
    a.stop().await;
    b.stop().await;
}

/// Posts an empty message from `from`, with its URL, to member 1.
async fn post_with_peer_urls(net: &MemoryNetwork, from: u64, urls: &str) {
    let url = PeerUrl::parse("http://127.0.0.1:1").unwrap();
    let mut io = net.connect(&url, Duration::ZERO).await.unwrap();
    let head = format!(
        "POST /raft HTTP/1.1\r\nHost: a\r\nX-Server-Version: 3.6.0\r\nX-Min-Cluster-Version: 3.0.0\r\n\
         X-Etcd-Cluster-ID: {}\r\nX-Server-From: {from}\r\nX-PeerURLs: {urls}\r\nContent-Length: 0\r\n\
         Connection: close\r\n\r\n",
        common::CLUSTER
    );
    io.write_all(head.as_bytes()).await.unwrap();
    let mut response = String::new();
    io.read_to_string(&mut response).await.unwrap();
    assert!(response.starts_with("HTTP/1.1 204 "), "{response}");
}
