//! The port for other members: its sockets, its TLS, and the report that it gives under `/replica`.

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
    state::Application,
    turn::Stage,
    wire::Peers,
};

const REPORT_PATH: &str = "/replica";
/// Longest report, in bytes. Beyond it, its member counts as silent.
const REPORT_BYTES_MAX: usize = 4 << 20;

/// What a member says about itself.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Report {
    #[prost(fixed64, tag = "1")]
    pub cluster: u64,
    #[prost(uint64, tag = "2")]
    pub id: u64,
    #[prost(uint64, tag = "3")]
    pub applied: u64,
    /// Whether it runs and has no trouble.
    #[prost(bool, tag = "4")]
    pub is_well: bool,
    #[prost(message, required, tag = "5")]
    pub membership: Membership,
    /// As [`Membership::history`], but also while the member applies its log after a start.
    #[prost(fixed64, tag = "6")]
    pub history: u64,
    /// The members that have run, by the log at its start. `membership` has the later ones.
    #[prost(uint64, repeated, tag = "7")]
    pub started: Vec<u64>,
    /// The end of its log.
    #[prost(uint64, tag = "8")]
    pub last_index: u64,
    #[prost(uint64, tag = "9")]
    pub last_term: u64,
    #[prost(enumeration = "Stage", tag = "10")]
    pub stage: i32,
    /// How long its last snapshot has made commands wait.
    #[prost(uint64, tag = "11")]
    pub snapshot_ms: u64,
    #[prost(message, repeated, tag = "12")]
    pub hashes: Vec<Hash>,
    #[prost(bool, tag = "13")]
    pub is_diverged: bool,
}

/// Why a member has given no report.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReportError {
    #[error(transparent)]
    Request(#[from] ClientError),
    #[error("{0} is not a replica: it answers {1}")]
    NoReplica(String, StatusCode),
}

/// Asks the members at these URLs for their reports, all at once.
pub(crate) async fn ask(
    client: &Client,
    urls: &[String],
    within: Duration,
) -> Vec<Result<Report, ReportError>> {
    let ask_one = async |url: String| {
        let path = format!("{url}{REPORT_PATH}");
        let answer = client
            .get(&path, HeaderMap::new(), within, REPORT_BYTES_MAX)
            .await;
        let (status, _, body) = answer?;
        let report = Report::decode(body)
            .ok()
            .filter(|report| status == StatusCode::OK && report.id != 0);
        report.ok_or(ReportError::NoReplica(url, status))
    };
    let asked: Vec<_> = urls.iter().cloned().map(ask_one).collect();
    join_all(asked).await
}

/// The report of this member, while its node exists.
pub(crate) fn report<S: Application>(shared: &Shared<S>) -> Option<Report> {
    let node = shared.node()?;
    let (trouble, status) = (node.health().borrow().trouble(), node.status());
    let membership = shared.membership();
    Some(Report {
        cluster: shared.cluster.0,
        id: shared.id.0,
        applied: status.applied,
        is_well: shared.end_reason().is_none() && trouble.is_none(),
        is_diverged: shared.is_diverged(),
        history: match membership.history {
            0 => shared.past.history,
            history => history,
        },
        started: shared.past.started.clone(),
        membership,
        last_index: status.last_index,
        last_term: node.last_term(),
        stage: (*shared.turn.stage.borrow()).into(),
        snapshot_ms: shared.turn.last_ms(),
        hashes: shared.hashes.lock().clone(),
    })
}

fn answer<S: Application>(shared: &Shared<S>, path: &str) -> Response<PeerBody> {
    if path == REPORT_PATH
        && let Some(report) = report(shared)
    {
        return Response::new(report.encode_to_vec().into());
    }
    let mut response = Response::new(PeerBody::empty());
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

/// Loads the certificates of a member. Blocks.
#[cfg(feature = "tls-light")]
pub(crate) type LoadTls = Box<dyn FnOnce(&SharedRecorder) -> Result<Tls, TlsError> + Send>;

/// How a member is to reach the others, and be reached.
#[derive(Default)]
pub(crate) struct Network {
    /// In place of TCP.
    pub own: Option<(Arc<dyn Connector>, Listener)>,
    #[cfg(feature = "tls-light")]
    pub tls: Option<LoadTls>,
}

impl Network {
    pub(crate) fn uses_sockets(&self) -> bool {
        self.own
            .as_ref()
            .is_none_or(|(connector, _)| connector.uses_sockets())
    }

    /// Binds the port and loads the certificates. Blocks; call it within raft's runtime.
    #[cfg_attr(not(feature = "tls-light"), allow(unused_variables))]
    pub(crate) fn open(
        self,
        url: &PeerUrl,
        bind: Option<SocketAddr>,
        recorder: &SharedRecorder,
    ) -> Result<(Arc<dyn Connector>, Listener), StartError> {
        let (connector, listener) = match self.own {
            Some(own) => own,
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

/// Any acceptor.
pub(crate) struct Listener(Box<dyn Accept>);

impl Listener {
    pub(crate) fn new(acceptor: impl Acceptor) -> Listener {
        Listener(Box::new(acceptor))
    }

    /// Answers the other members until `stop`.
    pub(crate) async fn serve<S: Application>(
        self,
        shared: Arc<Shared<S>>,
        peers: Peers<S>,
        stop: CancellationToken,
    ) {
        let report =
            move |request: Request<_>| std::future::ready(answer(&shared, request.uri().path()));
        serve_peers(self, peers, report, stop).await;
    }
}

/// An [`Acceptor`] that can be a trait object.
trait Accept: Send {
    fn next(
        &mut self,
        user_timeout: Duration,
        is_wrapped: bool,
    ) -> BoxFuture<'_, io::Result<Accepted>>;
}

impl<A: Acceptor> Accept for A {
    fn next(
        &mut self,
        user_timeout: Duration,
        is_wrapped: bool,
    ) -> BoxFuture<'_, io::Result<Accepted>> {
        match is_wrapped {
            true => Box::pin(self.accept_to_wrap(user_timeout)),
            false => Box::pin(self.accept(user_timeout)),
        }
    }
}

impl Acceptor for Listener {
    async fn accept(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        self.0.next(user_timeout, false).await
    }

    async fn accept_to_wrap(&mut self, user_timeout: Duration) -> io::Result<Accepted> {
        self.0.next(user_timeout, true).await
    }
}
