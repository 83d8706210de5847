//! Tests which address a request uses when a peer's URL has a host name. The test acts as both the peer and the name
//! server.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, Mutex,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use http::HeaderMap;
use tokio::{net::TcpListener, time};
use transport_core::{MemberId, frame::MessageEncoder, raftpb::MessageType};
use transport_http::net::TcpConnector;
use transport_http_net::internal::Resolver;

use crate::common::{
    Member, TIMEOUT, long_timeouts, message,
    raw::{RawConnection, STREAM_OK, accept_stream, encode_chunk, encode_response},
    with_timeout,
};

const PEER: MemberId = MemberId(2);

#[derive(Default)]
struct NameServer {
    /// The address of every host, or `None` while the name server is down.
    address: Mutex<Option<IpAddr>>,
    lookups: AtomicUsize,
}

impl NameServer {
    fn lookup(&self) -> io::Result<Vec<IpAddr>> {
        self.lookups.fetch_add(1, SeqCst);
        let address = *self.address.lock().unwrap();
        let address = address.ok_or_else(|| io::Error::other("the name server is down"))?;
        Ok(vec![address])
    }

    /// Changes the record, and lets the resolver's cache expire.
    async fn publish(&self, address: Option<IpAddr>) {
        *self.address.lock().unwrap() = address;
        time::pause();
        time::advance(Duration::from_secs(2)).await;
        time::resume();
    }
}

/// A member with an open message stream to a peer that has a host name.
struct Link {
    member: Member,
    name_server: Arc<NameServer>,
    url: String,
    listener: TcpListener,
    stream: RawConnection,
    /// Connections that are left without a response, so that the member does not redial.
    other_connections: Vec<RawConnection>,
}

impl Link {
    async fn open() -> Link {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://peer.test:{}", listener.local_addr().unwrap().port());
        let name_server = Arc::new(NameServer::default());
        name_server.publish(Some(Ipv4Addr::LOCALHOST.into())).await;
        let resolver_backend = Arc::clone(&name_server);
        let connector =
            TcpConnector::with_resolver(Resolver::new(move |_| resolver_backend.lookup()));
        let mut member = Member::start_with(1, |config| {
            long_timeouts(config);
            config.dial_timeout = TIMEOUT;
            config.connector = Arc::new(connector);
        })
        .await;
        let urls = [url.clone()];
        member.transport.add_peer(PEER, &urls).unwrap();
        let mut other_connections = Vec::new();
        let (mut stream, _) = accept_stream(&listener, "message", &mut other_connections).await;
        stream.write(STREAM_OK).await;
        // A delivered message shows that the member regards the stream as open.
        let mut frame = bytes::BytesMut::new();
        let heartbeat = message(MessageType::Heartbeat, 2, 1);
        MessageEncoder::new()
            .encode(&heartbeat, &mut frame)
            .unwrap();
        stream.write(encode_chunk(&frame)).await;
        member.next_message().await;
        Link {
            member,
            name_server,
            url,
            listener,
            stream,
            other_connections,
        }
    }
}

/// Responds to the first request for `path`.
async fn serve(listener: &TcpListener, path: &str, other_connections: &mut Vec<RawConnection>) {
    loop {
        let mut raw = RawConnection::accept(listener).await;
        let path_matches = raw
            .read_head()
            .await
            .is_some_and(|head| head.path() == path);
        if path_matches {
            raw.write(encode_response("200 OK", "", "")).await;
        }
        other_connections.push(raw);
        if path_matches {
            return;
        }
    }
}

async fn get_version(member: &Member, url: &str) -> Result<(), String> {
    let client = member.transport.config().client();
    let url = format!("{url}/version");
    let response = client.get(&url, HeaderMap::new(), TIMEOUT, 0).await;
    response.map(drop).map_err(|error| error.to_string())
}

#[tokio::test]
async fn requests_need_no_lookup_while_a_stream_is_open() {
    let mut link = Link::open().await;
    link.name_server.publish(None).await;
    let lookups = link.name_server.lookups.load(SeqCst);
    let (response, ()) = tokio::join!(
        get_version(&link.member, &link.url),
        serve(&link.listener, "/version", &mut link.other_connections),
    );
    assert_eq!(response, Ok(()));
    // The peer has requested no stream, so this message takes the pipeline.
    link.member.send(message(MessageType::Heartbeat, 1, 2));
    with_timeout(
        "a POST",
        serve(&link.listener, "/raft", &mut link.other_connections),
    )
    .await;
    assert_eq!(link.name_server.lookups.load(SeqCst), lookups);
}

#[tokio::test]
async fn the_address_of_a_closed_stream_is_not_reused() {
    let mut link = Link::open().await;
    link.name_server.publish(None).await;
    let mut events = link.member.transport.link_events();
    link.stream.shutdown().await;
    with_timeout("the stream to close", events.recv()).await;
    let error = get_version(&link.member, &link.url).await.unwrap_err();
    assert!(error.contains("the name server is down"), "{error}");
}

/// A proxy that is being replaced stops listening, but keeps its established connections.
#[tokio::test]
#[cfg(target_os = "linux")] // Other systems have only one loopback address.
async fn the_host_is_resolved_again_if_an_open_streams_address_refuses_connections() {
    let mut link = Link::open().await;
    let address = IpAddr::from([127, 0, 0, 2]);
    let port = link.listener.local_addr().unwrap().port();
    let new_listener = TcpListener::bind((address, port)).await.unwrap();
    link.name_server.publish(Some(address)).await;
    drop(link.listener);
    let (response, ()) = tokio::join!(
        get_version(&link.member, &link.url),
        serve(&new_listener, "/version", &mut link.other_connections),
    );
    assert_eq!(response, Ok(()));
}
