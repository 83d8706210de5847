//! A passive listener on the peer port that records which members try to connect. It serves no Raft requests.
//!
//! Other members continually try to open their Raft streams. The request headers contain their cluster ID, the member
//! ID they expect at this address, and their own URLs. Such a request suggests which members to query, and shows that
//! the expected member's peer URL leads to this process. It does not prove anyone's identity.

use std::{collections::BTreeMap, future::pending, io, sync::Arc, time::Duration};

use futures_util::{FutureExt, StreamExt, future::join_all, stream};
use http::{HeaderMap, HeaderName, HeaderValue};
use node_config::Url;
use node_host::listen::PeerListener;
use node_member_core::{
    bootstrap::peer_check::{ANNOUNCEMENT_HEADER, Announcement, PeerCheck, StartKind},
    peers::endpoints::{CLUSTER_ID, NODE_BIN_PATH, REPORT_PATH},
};
use node_telemetry::metrics::SharedRecorder;
use parking_lot::Mutex;
use raft_node::wal::Metadata;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Instant, sleep, timeout},
};
use transport_core::{ClusterId, MemberId, handshake::Headers};
use transport_http::{
    net::{Accepted, Acceptor},
    tls::{Tls, TlsAcceptor},
};
use transport_http_net::{HandshakeFailures, internal::Side};

/// How long to listen for connections from an existing cluster before bootstrapping. If such a cluster exists, its
/// members try to connect ten times per second.
pub(super) const LISTEN_DURATION: Duration = Duration::from_secs(2);
/// Timeout for a peer's handshake and request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request is remembered.
const REQUEST_TTL: Duration = Duration::from_secs(5);
/// A restart that takes longer than this is announced.
const QUICK_RESTART: Duration = Duration::from_millis(500);
/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Limits on the size of a request head, on concurrent connections, and on the number of remembered peers.
const MAX_HEAD_BYTES: usize = 8 << 10;
const MAX_CONNECTIONS: usize = 64;
const MAX_PEERS: usize = 32;
/// How many URLs of each caller are reported to the check of the peers, and how often.
const MAX_URLS: usize = 4;
const CALLER_REPORT_INTERVAL: Duration = Duration::from_millis(100);

/// A stream request from another member.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct StreamRequest {
    pub cluster: ClusterId,
    pub to: MemberId,
    /// The sender's peer URLs.
    pub urls: Vec<String>,
}

#[derive(Default)]
pub(super) struct PassiveListener {
    /// When each request was last received.
    requests: Mutex<BTreeMap<StreamRequest, Instant>>,
    bootstrap_offer: Mutex<Option<ClusterId>>,
    is_empty: Mutex<bool>,
    announcement: Mutex<Option<Announcement>>,
    report: Mutex<Option<Vec<u8>>>,
    /// The last cluster whose member has asked for the report, and when.
    last_report_request: Mutex<Option<(ClusterId, Instant)>>,
}

impl PassiveListener {
    /// Sets whether to tell the other initial members that this member is empty and ready to bootstrap `cluster`.
    pub(super) fn offer_bootstrap(&self, cluster: Option<ClusterId>) {
        *self.bootstrap_offer.lock() = cluster;
    }

    /// Sets whether to tell the other members that this one is empty, even while it does not agree to a bootstrap.
    pub(super) fn report_empty(&self, is_empty: bool) {
        *self.is_empty.lock() = is_empty;
    }

    /// Sets the JSON report that this process publishes for `--members-file`.
    pub(super) fn set_report(&self, report: Option<Vec<u8>>) {
        *self.report.lock() = report;
    }

    /// Returns a running cluster that has recently asked for the report, which means that it lists this process.
    pub(super) fn querying_cluster(&self) -> Option<ClusterId> {
        let (cluster, received_at) = (*self.last_report_request.lock())?;
        (received_at.elapsed() < REQUEST_TTL).then_some(cluster)
    }

    pub(super) fn recent_requests(&self) -> Vec<StreamRequest> {
        let mut requests = self.requests.lock();
        requests.retain(|_, received_at| received_at.elapsed() < REQUEST_TTL);
        requests.keys().cloned().collect()
    }

    /// Records incoming requests until the future is dropped. Each listener corresponds to the URL at the same index.
    pub(super) async fn listen(
        &self,
        listeners: Vec<impl Acceptor>,
        urls: &[Url],
        tls: Option<Tls>,
    ) -> ! {
        let accept_loops = listeners
            .into_iter()
            .zip(urls)
            .map(|(listener, url)| match &tls {
                Some(tls) if url.is_secure() => {
                    self.accept(TlsAcceptor::new(listener, tls.clone())).boxed()
                }
                _ => self.accept(listener).boxed(),
            });
        join_all(accept_loops.collect::<Vec<_>>()).await;
        pending().await
    }

    async fn accept(&self, acceptor: impl Acceptor) {
        let connections = stream::unfold(acceptor, |mut acceptor| async move {
            loop {
                match acceptor.accept(REQUEST_TIMEOUT).await {
                    Ok(accepted) => return Some((accepted, acceptor)),
                    Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
                }
            }
        });
        // A wrong certificate keeps the member in this state, so the log must name it.
        let failures = &HandshakeFailures::new(SharedRecorder::default(), Side::Accept);
        let record_request = |accepted| async move {
            let head = timeout(REQUEST_TIMEOUT, self.serve_connection(accepted, failures))
                .await
                .ok()
                .flatten();
            let Some(request) = head.and_then(|head| parse_stream_request(&head)) else {
                return;
            };
            let mut requests = self.requests.lock();
            if requests.len() < MAX_PEERS || requests.contains_key(&request) {
                requests.insert(request, Instant::now());
            }
        };
        connections
            .for_each_concurrent(MAX_CONNECTIONS, record_request)
            .await;
    }

    async fn serve_connection(
        &self,
        accepted: Accepted,
        failures: &HandshakeFailures,
    ) -> Option<Vec<u8>> {
        let mut io = failures
            .watch(accepted.remote, accepted.handshake)
            .await
            .ok()?;
        let mut head = Vec::with_capacity(1024);
        while !head.ends_with(b"\r\n\r\n") {
            if head.len() > MAX_HEAD_BYTES || io.read_buf(&mut head).await.ok()? == 0 {
                return None;
            }
        }
        let is_empty_probe = head.starts_with(format!("GET {NODE_BIN_PATH} ").as_bytes());
        let bootstrap_offer = *self.bootstrap_offer.lock();
        // A self-healing member that offers to bootstrap has no ID yet.
        let announcement = self
            .announcement
            .lock()
            .or(bootstrap_offer.map(|cluster_id| Announcement {
                kind: StartKind::Empty,
                ids: Metadata {
                    node_id: MemberId::default(),
                    cluster_id,
                },
            }));
        if let Some(id) = bootstrap_offer.filter(|_| is_empty_probe) {
            let response = format!(
                "HTTP/1.1 204 No Content\r\n{CLUSTER_ID}: {id}\r\nConnection: close\r\n\r\n"
            );
            io.write_all(response.as_bytes()).await.ok()?;
            io.shutdown().await.ok()?;
        } else if is_empty_probe && *self.is_empty.lock() {
            let response =
                "HTTP/1.1 409 Conflict\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            io.write_all(response.as_bytes()).await.ok()?;
            io.shutdown().await.ok()?;
        } else if let Some(announcement) =
            announcement.filter(|_| head.starts_with(b"GET /members "))
        {
            // etcd believes the first member list that it gets, so there must be none.
            let response = format!(
                "HTTP/1.1 503 Service Unavailable\r\n{ANNOUNCEMENT_HEADER}: {announcement}\r\nContent-Length: 0\r\n\
                 Connection: close\r\n\r\n"
            );
            io.write_all(response.as_bytes()).await.ok()?;
            io.shutdown().await.ok()?;
        } else if head.starts_with(format!("GET {REPORT_PATH}").as_bytes()) {
            if let Some(cluster) = parse_headers(&head)
                .and_then(|header_map| Headers::new(&header_map).cluster_id()?.parse().ok())
            {
                *self.last_report_request.lock() = Some((cluster, Instant::now()));
            }
            let report = self.report.lock().clone()?;
            let response_head = format!(
                "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n\r\n",
                report.len()
            );
            let response = [response_head.into_bytes(), report].concat();
            io.write_all(&response).await.ok()?;
            io.shutdown().await.ok()?;
        }
        Some(head)
    }
}

/// Runs `work`. As soon as `check` announces a start, the peer port serves that announcement until `work` ends.
pub async fn announce<T>(
    check: &PeerCheck,
    listeners: &mut Vec<PeerListener>,
    (urls, tls): (&[Url], Option<Tls>),
    work: impl Future<Output = T>,
) -> T {
    let lent: Vec<_> = (listeners.drain(..))
        .map(|listener| LentListener(Arc::new(listener.into())))
        .collect();
    let serve = async {
        let listener = PassiveListener::default();
        let mut announcements = check.announcement();
        let _ = announcements.wait_for(Option::is_some).await;
        // After a quick restart, it is better that the peers' connections have waited in the backlog.
        let _ = timeout(QUICK_RESTART, check.wait_for_question()).await;
        let exchange = async {
            loop {
                let own = *announcements.borrow_and_update();
                *listener.announcement.lock() = own;
                let empty = own.filter(|own| own.kind == StartKind::Empty);
                listener.offer_bootstrap(empty.map(|empty| empty.ids.cluster_id));
                let own_ids = own.map(|own| (own.ids.cluster_id, own.ids.node_id));
                let requests = listener.recent_requests().into_iter();
                let callers =
                    requests.filter(|request| Some((request.cluster, request.to)) == own_ids);
                let urls = callers.flat_map(|request| request.urls.into_iter().take(MAX_URLS));
                check.set_callers(urls.collect());
                let _ = timeout(CALLER_REPORT_INTERVAL, announcements.changed()).await;
            }
        };
        tokio::join!(biased; exchange, listener.listen(lent.clone(), urls, tls)).1
    };
    let output = tokio::select! {
        biased;
        output = work => output,
        never = serve => match never {},
    };
    let returned = lent.into_iter().filter_map(|lent| Arc::into_inner(lent.0));
    listeners.extend(returned.map(tokio::sync::Mutex::into_inner));
    output
}

/// A listener that outlives the acceptor that wraps it.
#[derive(Clone)]
struct LentListener(Arc<tokio::sync::Mutex<PeerListener>>);

impl Acceptor for LentListener {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        self.0.lock().await.accept(user_timeout).await
    }

    async fn accept_to_wrap(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        self.0.lock().await.accept_to_wrap(user_timeout).await
    }
}

fn parse_headers(head: &[u8]) -> Option<HeaderMap> {
    let mut lines = [httparse::EMPTY_HEADER; 32];
    let mut request = httparse::Request::new(&mut lines);
    request.parse(head).ok()?;
    let header = |line: &httparse::Header<'_>| {
        Some((
            HeaderName::try_from(line.name).ok()?,
            HeaderValue::from_bytes(line.value).ok()?,
        ))
    };
    Some(request.headers.iter().filter_map(header).collect())
}

/// Parses an HTTP request head. Returns `None` if it is not a stream request.
fn parse_stream_request(head: &[u8]) -> Option<StreamRequest> {
    let headers = parse_headers(head)?;
    let headers = Headers::new(&headers);
    let urls = Some(headers.peer_urls()).filter(|urls| !urls.is_empty())?;
    let cluster = headers.cluster_id()?.parse().ok()?;
    let to = headers.raft_to()?.parse().ok()?;
    Some(StreamRequest { cluster, to, urls })
}
