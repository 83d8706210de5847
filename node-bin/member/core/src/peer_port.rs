//! The peer port and its TLS certificates.
//!
//! Invariant: a URL is served with TLS if and only if its scheme ends in `s`, and such a URL is never dialed in
//! plaintext.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body;
use kvstore::membership::Member;
use node_admission::offload::joined;
use node_config::{Audience, Config};
use node_go::http::error;
use node_host::{listen::PeerListener, tls};
use node_telemetry::metrics::SharedRecorder;
use tokio::{
    runtime::Handle,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_core::{ClusterId, MemberId};
use transport_http::{
    PeerBody,
    net::Connector,
    serve_peers,
    tls::{Tls, TlsAcceptor, TlsConnector, TlsError},
};

use super::{
    backend::{bare_token, identify},
    bootstrap::{
        dropper_check,
        peer_check::{ANNOUNCEMENT_HEADER, Announcement, StartKind},
    },
    error::{Result, ServerError},
    peers::{
        endpoints::{self, PeerState},
        hash::{HashHeader, HashKv},
        versions::Versions,
    },
    server::RunningMember,
};

/// How long a request for the members waits for the replay. A peer gives up after a little more than a second.
const REPLAY_WAIT: Duration = Duration::from_millis(900);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(5);

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// A handler for additional peer endpoints, provided by a higher-level crate. It is called with a method and a path,
/// and returns the response if it handles that path.
pub type MoreEndpoints =
    Arc<dyn Fn(&Method, &str) -> Option<BoxFuture<'static, Response<Bytes>>> + Send + Sync>;

/// The TLS configuration and network for peer connections. Used for accepting and dialing, including the requests made
/// before the transport starts.
#[derive(Clone)]
pub struct PeerSecurity {
    /// `None` if peer TLS is not configured.
    tls: Option<Tls>,
    network: Arc<dyn Connector>,
}

impl PeerSecurity {
    /// Reads the certificate files, and applies the `SetMemberLocalAddr` feature gate to `network`.
    pub fn load(
        config: &Config,
        recorder: &SharedRecorder,
        network: Arc<dyn Connector>,
    ) -> Result<Self, TlsError> {
        let tls = tls::load(config, Audience::Peers, recorder)?;
        let local = config.peer_local_address();
        let network = local.and_then(|ip| network.bound_to(ip)).unwrap_or(network);
        Ok(PeerSecurity { tls, network })
    }

    /// The TLS configuration, if peer TLS is enabled.
    pub fn tls(&self) -> Option<&Tls> {
        self.tls.as_ref()
    }

    /// The connector that dials other members.
    pub fn connector(&self) -> Arc<dyn Connector> {
        match &self.tls {
            Some(tls) => Arc::new(TlsConnector::over(self.network.clone(), tls.clone())),
            None => self.network.clone(),
        }
    }

    /// Serves peer requests on each listener, in plaintext or TLS according to its URL. Connections run on `runtime`,
    /// while potentially slow requests run on the current runtime.
    pub(crate) fn serve_on(
        &self,
        runtime: &Handle,
        member: &Arc<RunningMember>,
        extra_endpoints: Option<MoreEndpoints>,
        listeners: Vec<PeerListener>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) {
        let urls = &member.config.listen_peer_urls;
        let committed_at_start = member.node.status().committed;
        for (listener, url) in listeners.into_iter().zip(urls) {
            let serving_member = member.clone();
            let client_runtime = Handle::current();
            let request_tasks = tasks.clone();
            let extra_endpoints = extra_endpoints.clone();
            let fallback = move |request: Request<_>| {
                let is_non_blocking = endpoints::is_non_blocking(request.uri().path());
                let member = serving_member.clone();
                let client_runtime = client_runtime.clone();
                let request_tasks = request_tasks.clone();
                let extra_response = extra_endpoints.as_ref().and_then(|extra_endpoints| {
                    extra_endpoints(request.method(), request.uri().path())
                });
                let respond = async move {
                    match extra_response {
                        Some(respond) => respond.await,
                        None => handle(&member, committed_at_start, request).await,
                    }
                };
                async move {
                    let response = if is_non_blocking {
                        Ok(respond.await)
                    } else {
                        joined(request_tasks.spawn_on(respond, &client_runtime)).await
                    };
                    let unavailable = |cause: ServerError| {
                        error(StatusCode::SERVICE_UNAVAILABLE, &cause.to_string())
                    };
                    response.unwrap_or_else(unavailable).map(PeerBody::from)
                }
            };
            let transport = member.transport.clone();
            let stop = stop.clone();
            match &self.tls {
                Some(tls) if url.is_secure() => {
                    let acceptor = TlsAcceptor::new(listener, tls.clone());
                    tasks.spawn_on(serve_peers(acceptor, transport, fallback, stop), runtime);
                }
                _ => {
                    tasks.spawn_on(serve_peers(listener, transport, fallback, stop), runtime);
                }
            }
        }
    }
}

/// Handles the requests on which the safety of a starting peer depends, and passes on all others.
async fn handle<B: Body<Error: Into<BoxError>>>(
    member: &RunningMember,
    committed_at_start: u64,
    request: Request<B>,
) -> Response<Bytes> {
    let path = request.uri().path();
    if let Some(body) = dropper_check::respond(member, request.uri()).await {
        return endpoints::with_cluster_id(member.ids.cluster_id, Response::new(body.into()));
    }
    // Until the WAL has been replayed, the list may not show that a wiped member has run before.
    let replay = async {
        while path == "/members" && member.node.status().applied < committed_at_start {
            sleep(REPLAY_POLL_INTERVAL).await;
        }
    };
    if timeout(REPLAY_WAIT, replay).await.is_err() {
        let reason = "this member is still replaying its WAL";
        let mut response = error(StatusCode::SERVICE_UNAVAILABLE, reason);
        let announcement = Announcement {
            kind: StartKind::Replaying,
            ids: member.ids,
        };
        let value = HeaderValue::try_from(announcement.to_string());
        let name = HeaderName::from_static(ANNOUNCEMENT_HEADER);
        (response.headers_mut()).extend(value.map(|value| (name, value)));
        return response;
    }
    endpoints::handle(member, request).await
}

impl PeerState for RunningMember {
    fn cluster_id(&self) -> ClusterId {
        self.ids.cluster_id
    }

    fn members(&self) -> Vec<Member> {
        self.reader.members()
    }

    fn versions(&self) -> Versions {
        self.versions()
    }

    fn is_downgrading(&self) -> bool {
        self.reader.membership().downgrade().is_some()
    }

    async fn promote(&self, id: MemberId, authorization: Option<&[u8]>) -> Result<Vec<Member>> {
        let user = identify(self, authorization.map(bare_token), None).await?;
        self.reader.auth().check_admin(&user)?;
        self.promote_locally(id).await
    }

    async fn hash_kv(&self, revision: i64) -> Result<HashKv, String> {
        let hash_result = self.offload.read(&self.reader, move |reader| {
            let (hash, current) = reader.hash_kv(revision)?;
            let hash_revision = if revision == 0 { current } else { revision };
            Ok(HashKv {
                header: HashHeader { revision: current },
                hash: hash.hash,
                compact_revision: hash.compact_revision,
                hash_revision,
            })
        });
        hash_result.await.map_err(|error| error.to_string())
    }
}
