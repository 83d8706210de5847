//! Which address a request uses when a peer's URL has a host name. The test plays the peer and the name server.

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
    Member, TIMEOUT, endless, message,
    raw::{Raw, STREAM_OK, accept_stream, answer, chunk},
    soon,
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
    names: Arc<NameServer>,
    url: String,
    listener: TcpListener,
    stream: Raw,
    /// Connections that stay unanswered, so that the member does not dial them again.
    others: Vec<Raw>,
}

impl Link {
    async fn open() -> Link {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://peer.test:{}", listener.local_addr().unwrap().port());
        let names = Arc::new(NameServer::default());
        names.publish(Some(Ipv4Addr::LOCALHOST.into())).await;
        let asked = Arc::clone(&names);
        let connector = TcpConnector::with_resolver(Resolver::new(move |_| asked.lookup()));
        let mut member = Member::start_with(1, |config| {
            endless(config);
            config.dial_timeout = TIMEOUT;
            config.connector = Arc::new(connector);
        })
        .await;
        let urls = [url.clone()];
        member.transport.add_peer(PEER, &urls).unwrap();
        let mut others = Vec::new();
        let (mut stream, _) = accept_stream(&listener, "message", &mut others).await;
        stream.write(STREAM_OK).await;
        // A delivered message shows that the member regards the stream as open.
        let mut frame = bytes::BytesMut::new();
        let heartbeat = message(MessageType::Heartbeat, 2, 1);
        MessageEncoder::new()
            .encode(&heartbeat, &mut frame)
            .unwrap();
        stream.write(chunk(&frame)).await;
        member.message().await;
        Link {
            member,
            names,
            url,
            listener,
            stream,
            others,
        }
    }
}

/// Answers the first request for `path`.
async fn serve(listener: &TcpListener, path: &str, others: &mut Vec<Raw>) {
    loop {
        let mut raw = Raw::accept(listener).await;
        let is_wanted = raw.head().await.is_some_and(|head| head.path() == path);
        if is_wanted {
            raw.write(answer("200 OK", "", "")).await;
        }
        others.push(raw);
        if is_wanted {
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
    link.names.publish(None).await;
    let lookups = link.names.lookups.load(SeqCst);
    let (response, ()) = tokio::join!(
        get_version(&link.member, &link.url),
        serve(&link.listener, "/version", &mut link.others),
    );
    assert_eq!(response, Ok(()));
    // The peer has requested no stream, so this message takes the pipeline.
    link.member.send(message(MessageType::Heartbeat, 1, 2));
    soon("a POST", serve(&link.listener, "/raft", &mut link.others)).await;
    assert_eq!(link.names.lookups.load(SeqCst), lookups);
}

#[tokio::test]
async fn the_address_of_a_closed_stream_is_not_reused() {
    let mut link = Link::open().await;
    link.names.publish(None).await;
    let mut events = link.member.transport.link_events();
    link.stream.end().await;
    soon("the stream to close", events.recv()).await;
    let error = get_version(&link.member, &link.url).await.unwrap_err();
    assert!(error.contains("the name server is down"), "{error}");
}

/// A proxy that is being replaced stops listening, but keeps its established connections.
#[tokio::test]
#[cfg(target_os = "linux")] // Other systems have only one loopback address.
async fn the_host_is_resolved_if_the_address_of_an_open_stream_refuses() {
    let mut link = Link::open().await;
    let address = IpAddr::from([127, 0, 0, 2]);
    let port = link.listener.local_addr().unwrap().port();
    let moved = TcpListener::bind((address, port)).await.unwrap();
    link.names.publish(Some(address)).await;
    drop(link.listener);
    let (response, ()) = tokio::join!(
        get_version(&link.member, &link.url),
        serve(&moved, "/version", &mut link.others),
    );
    assert_eq!(response, Ok(()));
}
