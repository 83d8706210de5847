//! The peer port: its sockets, its TLS configuration, and the status report that it serves at `/replica`.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use http::{HeaderMap, Request, Response, StatusCode};
use prost::Message;
use raft_node::SharedRecorder;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
#[cfg(feature = "tls-light")]
use transport_http::tls::{Tls, TlsAcceptor, TlsConnector, TlsError};
use transport_http::{
    ClientError, PeerBody,
    client::Client,
    net::{Accepted, Acceptor, BoxFuture, Connector, PeerUrl, TcpConnector},
    serve_peers,
};

use crate::{
    error::StartError,
    membership::Membership,
    shared::{Hash, Shared},
    snapshot_slot::SlotStage,
    state::Application,
    wire::Peers,
};

const REPORT_PATH: &str = "/replica";
/// Maximum size of a report, in bytes. A member that sends a larger one is treated as unresponsive.
const MAX_REPORT_BYTES: usize = 4 << 20;

/// A member's status report, which other members fetch.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StatusReport {
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    #[prost(uint64, tag = "2")]
    pub id: u64,
    #[prost(uint64, tag = "3")]
    pub applied: u64,
    /// Whether the member is running and healthy.
    #[prost(bool, tag = "4")]
    pub is_healthy: bool,
    #[prost(message, required, tag = "5")]
    pub membership: Membership,
    /// Like [`Membership::history_id`], but also available while the member replays its log after a restart.
    #[prost(fixed64, tag = "6")]
    pub history_id: u64,
    /// The members known to have run, according to the log at startup. Members that started later are recorded in
    /// `membership`.
    #[prost(uint64, repeated, tag = "7")]
    pub started_members: Vec<u64>,
    /// Index of the member's last log entry.
    #[prost(uint64, tag = "8")]
    pub last_index: u64,
    #[prost(uint64, tag = "9")]
    pub last_term: u64,
    #[prost(enumeration = "SlotStage", tag = "10")]
    pub stage: i32,
    /// How long the member's last snapshot blocked commands.
    #[prost(uint64, tag = "11")]
    pub snapshot_ms: u64,
    #[prost(message, repeated, tag = "12")]
    pub hashes: Vec<Hash>,
    #[prost(bool, tag = "13")]
    pub is_diverged: bool,
}

/// The reason why a member's report could not be fetched.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReportError {
    #[error(transparent)]
    Request(#[from] ClientError),
    #[error("{0} is not a replica: it responded with {1}")]
    NotReplica(String, StatusCode),
}

/// Fetches reports from the members at these URLs concurrently.
pub(crate) async fn fetch_reports(
    client: &Client,
    urls: &[String],
    timeout: Duration,
) -> Vec<Result<StatusReport, ReportError>> {
    let fetch_one = async |url: String| {
        let path = format!("{url}{REPORT_PATH}");
        let response = client
            .get(&path, HeaderMap::new(), timeout, MAX_REPORT_BYTES)
            .await;
        let (status, _, body) = response?;
        let report = StatusReport::decode(body)
            .ok()
            .filter(|report| status == StatusCode::OK && report.id != 0);
        report.ok_or(ReportError::NotReplica(url, status))
    };
    let requests: Vec<_> = urls.iter().cloned().map(fetch_one).collect();
    join_all(requests).await
}

/// Returns this member's report, or `None` if its node is not running.
pub(crate) fn report<S: Application>(shared: &Shared<S>) -> Option<StatusReport> {
    let node = shared.node()?;
    let fault = node.health().borrow().fault();
    let status = node.status();
    let membership = shared.membership();
    Some(StatusReport {
        cluster: shared.cluster.0,
        id: shared.id.0,
        applied: status.applied,
        is_healthy: shared.shutdown_reason().is_none() && fault.is_none(),
        is_diverged: shared.is_diverged(),
        history_id: match membership.history_id {
            0 => shared.startup.history_id,
            history_id => history_id,
        },
        started_members: shared.startup.started_members.clone(),
        membership,
        last_index: status.last_index,
        last_term: node.last_term(),
        stage: (*shared.snapshot_slot.stage.borrow()).into(),
        snapshot_ms: shared.snapshot_slot.last_duration_ms(),
        hashes: shared.hashes.lock().clone(),
    })
}

fn respond<S: Application>(shared: &Shared<S>, path: &str) -> Response<PeerBody> {
    if path == REPORT_PATH
        && let Some(report) = report(shared)
    {
        return Response::new(report.encode_to_vec().into());
    }
    let mut response = Response::new(PeerBody::empty());
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

/// A blocking function that loads a member's certificates.
#[cfg(feature = "tls-light")]
pub(crate) type LoadTls = Box<dyn FnOnce(&SharedRecorder) -> Result<Tls, TlsError> + Send>;

/// How a member connects to its peers and accepts their connections.
#[derive(Default)]
pub(crate) struct Network {
    /// A custom network to use instead of TCP.
    pub custom: Option<(Arc<dyn Connector>, Listener)>,
    #[cfg(feature = "tls-light")]
    pub tls: Option<LoadTls>,
}

impl Network {
    pub(crate) fn uses_sockets(&self) -> bool {
        self.custom
            .as_ref()
            .is_none_or(|(connector, _)| connector.uses_sockets())
    }

    /// Binds the port and loads the certificates. This function blocks, and must be called within the raft runtime.
    #[cfg_attr(not(feature = "tls-light"), allow(unused_variables))]
    pub(crate) fn open(
        self,
        url: &PeerUrl,
        bind: Option<SocketAddr>,
        recorder: &SharedRecorder,
    ) -> Result<(Arc<dyn Connector>, Listener), StartError> {
        let (connector, listener) = match self.custom {
            Some(custom) => custom,
            None => {
                let address = bind.map_or(url.authority().into(), |address| address.to_string());
                let listener =
                    listen(&address).map_err(StartError::io(format!("listen on {address}")))?;
                (
                    Arc::new(TcpConnector::default()) as _,
                    Listener::new(listener),
                )
            }
        };
        #[cfg(feature = "tls-light")]
        if let Some(load) = self.tls {
            let tls = load(recorder).map_err(|error| StartError::Tls(error.to_string()))?;
            let connector = TlsConnector::over(connector, tls.clone());
            return Ok((
                Arc::new(connector),
                Listener::new(TlsAcceptor::new(listener, tls)),
            ));
        }
        Ok((connector, listener))
    }
}

fn listen(address: &str) -> io::Result<TcpListener> {
    let listener = std::net::TcpListener::bind(address)?;
    listener.set_nonblocking(true)?;
    TcpListener::from_std(listener)
}

/// A type-erased acceptor.
pub(crate) struct Listener(Box<dyn DynAcceptor>);

impl Listener {
    pub(crate) fn new(acceptor: impl Acceptor) -> Listener {
        Listener(Box::new(acceptor))
    }

    /// Serves requests from other members until `stop` is canceled.
    pub(crate) async fn serve<S: Application>(
        self,
        shared: Arc<Shared<S>>,
        peers: Peers<S>,
        stop: CancellationToken,
    ) {
        let report_handler =
            move |request: Request<_>| std::future::ready(respond(&shared, request.uri().path()));
        serve_peers(self, peers, report_handler, stop).await;
    }
}

/// A dyn-compatible version of [`Acceptor`].
trait DynAcceptor: Send {
    fn accept_boxed(
        &mut self,
        user_timeout: Duration,
        is_wrapped: bool,
    ) -> BoxFuture<'_, io::Result<Accepted>>;
}

impl<A: Acceptor> DynAcceptor for A {
    fn accept_boxed(
        &mut self,
        user_timeout: Duration,
        is_wrapped: bool,
    ) -> BoxFuture<'_, io::Result<Accepted>> {
        if is_wrapped {
            Box::pin(self.accept_to_wrap(user_timeout))
        } else {
            Box::pin(self.accept(user_timeout))
        }
    }
}

impl Acceptor for Listener {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        self.0.accept_boxed(user_timeout, false).await
    }

    async fn accept_to_wrap(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        self.0.accept_boxed(user_timeout, true).await
    }
}
