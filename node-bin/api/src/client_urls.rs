//! Sets up the services on the client, HTTP and metrics URLs (etcd: server/embed/etcd.go, `serveClients` and
//! `serveMetrics`).
//!
//! Invariant: all URLs of the same type share one connection limit, and health probes on the metrics URLs have a
//! separate limit.

use std::{pin::pin, sync::Arc, time::Duration};

use axum::{Router, extract::Request, middleware::map_request};
use futures_util::{FutureExt, future::BoxFuture};
use node_admission::in_flight::InFlight;
use node_grpc::{
    client_context::{ClientContext, ClientInfo},
    services::Services,
};
use node_host::{
    listen::{ClientListener, PeerListener},
    open_files::ConnectionShares,
};
use node_http::{
    endpoints::{Access, Endpoints, GatedMember},
    gateway,
};
use node_member_core::{backend::SecureClient, bootstrap::boot::BootError, server::RunningMember};
use node_telemetry::metrics::Metrics;
use node_upkeep::{bootstrap_guard, restore_check, tasks};
use raft_node::Fault;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    time::{Instant, sleep, sleep_until},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_http::{ConnectionLimit, HandshakeFailures, net::Accepted, tls::Tls};

use crate::client_port::{self, Endpoint, Security, ServerOptions};

/// How often a self-healing member checks whether it has been promoted from learner to voter.
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// State shared by the client and metrics listeners.
pub struct ClientUrls {
    /// The member that serves the requests.
    pub member: Arc<RunningMember>,
    /// The member's gRPC services.
    pub services: Arc<Services<RunningMember>>,
    /// The metrics served at `/metrics`.
    pub metrics: Metrics,
    /// The routes under `/console`, or `None` if the console is disabled.
    pub console: Option<Router>,
    /// The connection limits.
    pub shares: ConnectionShares,
    /// The TLS configuration, which is required for https URLs.
    pub tls: Option<Tls>,
    /// Tracks the listener and request tasks.
    pub tasks: TaskTracker,
    /// When canceled, stops the listener and request tasks.
    pub stop: CancellationToken,
    /// Whether this member bootstrapped its cluster and has been its only member ever since. If its store has never
    /// been written, it listens for members of an older cluster before it serves clients.
    pub bootstrapped_alone: bool,
    /// Set to true once the member has published its attributes and, if it is self-healing, has been promoted to voter.
    pub ready: watch::Sender<bool>,
}

impl ClientUrls {
    /// Starts serving `--listen-metrics-urls` immediately, so that health probes work during startup.
    pub fn serve_metrics(&self, listeners: Vec<ClientListener>) {
        let router = self.with_console(self.endpoints().metrics_router());
        let options = self.options(ConnectionLimit::for_probes(
            "metrics",
            self.shares.monitoring,
        ));
        for listener in listeners {
            self.serve(listener, None, router.clone(), &options);
        }
    }

    /// Serves `--listen-client-urls` and `--listen-client-http-urls`. Serving starts once this member has published its
    /// attributes to the cluster, because the member's data may be stale until then. A member that cannot become ready
    /// starts serving earlier, so that an operator can query its status and take a backup.
    pub async fn serve_clients(
        self: Arc<Self>,
        clients: Vec<ClientListener>,
        http_only: Vec<ClientListener>,
    ) -> Result<(), BootError> {
        let traffic = if http_only.is_empty() {
            "grpc+http"
        } else {
            "grpc"
        };
        let client_announcements = clients
            .iter()
            .map(|listener| Announcement::new(listener, traffic));
        let http_announcements = http_only
            .iter()
            .map(|listener| Announcement::new(listener, "http"));
        let announcements: Vec<_> = client_announcements.chain(http_announcements).collect();
        let gate = self.services.gate.clone();
        self.stop
            .run_until_cancelled(gate.wait_until_unblocked())
            .await;
        if self.bootstrapped_alone {
            let listen_future = bootstrap_guard::listen(&self.member);
            self.stop.run_until_cancelled(listen_future).await;
        }
        let mut publish_future = pin!(async {
            self.stop
                .run_until_cancelled(gate.wait_until_admitted())
                .await;
            let check = restore_check::check(&self.member, &gate);
            match self.stop.run_until_cancelled(check).await {
                Some(Ok(())) => tasks::publish(&self.member, &self.stop).await,
                outcome => outcome.unwrap_or(Ok(())),
            }
        });
        let local_fallback = async {
            tasks::wait_until_local_fallback(&self.member).await;
            gate.open_early().await;
        };
        tokio::select! {
            publish_result = &mut publish_future => {
                publish_result?;
                if gate.blocked_reason().is_some() || gate.unconfirmed_revision().is_some() {
                    // The member was stopped before its admission.
                    return Ok(());
                }
                self.start_listeners(clients, http_only);
            }
            // A member that starts empty has nothing worth serving.
            () = local_fallback, if !gate.has_bootstrapped() => {
                tracing::warn!("this member is not ready; serving only status requests, snapshots and serializable reads");
                self.start_listeners(clients, http_only);
                publish_future.await?;
            }
        }
        while gate.awaits_promotion(&self.member) && !self.stop.is_cancelled() {
            sleep(PROMOTION_POLL_INTERVAL).await;
        }
        if !self.stop.is_cancelled() {
            tracing::info!("ready to serve client requests");
            // Update the health status before logging the lines that scripts and test harnesses wait for.
            self.services
                .set_health(true, *self.member.node.health().borrow());
            announcements.iter().for_each(Announcement::log);
            self.ready.send_replace(true);
        }
        Ok(())
    }

    fn start_listeners(&self, clients: Vec<ClientListener>, http_only: Vec<ClientListener>) {
        let router = self.router();
        let options = self.options(ConnectionLimit::new("client", self.shares.clients));
        let shared_router = if http_only.is_empty() {
            router.clone()
        } else {
            Router::new()
        };
        for listener in clients {
            let services = Some(Arc::clone(&self.services));
            self.serve(listener, services, shared_router.clone(), &options);
        }
        for listener in http_only {
            self.serve(listener, None, router.clone(), &options);
        }
    }

    /// Serves plaintext gRPC on connections that the embedding program has accepted.
    pub fn serve_connections(&self, accepted_rx: mpsc::Receiver<Accepted>) {
        let endpoint = Endpoint {
            grpc: Some(self.services.clone()),
            http: Router::new(),
            security: Security::Plain,
        };
        let options = self.options(ConnectionLimit::new("client", self.shares.clients));
        self.spawn(PeerListener::Given(accepted_rx), endpoint, options);
    }

    /// Propagates changes in the member's health to the services. Runs until the future is dropped.
    pub async fn show_health(self: Arc<Self>) {
        let mut ready = self.ready.subscribe();
        let mut health = self.member.node.health();
        // Subtract an election timeout from the grace period, because the member has already been lagging for that long
        // by the time it is reported as behind.
        let config = &self.member.config;
        let grace_period = config
            .request_timeout()
            .saturating_sub(config.election_timeout());
        let mut stalled_since = None;
        loop {
            let current = *health.borrow_and_update();
            self.services
                .set_health(*ready.borrow_and_update(), current);
            let is_stalled = current.behind() == Some(Fault::DiskStalled);
            stalled_since = is_stalled.then(|| stalled_since.unwrap_or_else(Instant::now));
            // Keep streams open during a disk stall that is shorter than the request timeout. `Fault::Stuck` gets no
            // such grace period, because it is only reported after a full request timeout.
            let grace_deadline = stalled_since.map(|since| since + grace_period);
            let grace_deadline =
                grace_deadline.filter(|grace_deadline| Instant::now() < *grace_deadline);
            let fault = current.behind().filter(|_| grace_deadline.is_none());
            self.services.close_streams_while_behind(fault);
            // Neither `changed` can fail, because `self` keeps both senders alive.
            tokio::select! {
                _ = ready.changed() => {}
                _ = health.changed() => {}
                () = sleep_until(grace_deadline.unwrap_or_else(Instant::now)), if grace_deadline.is_some() => {}
            }
        }
    }

    fn serve(
        &self,
        listener: ClientListener,
        grpc: Option<Arc<Services<RunningMember>>>,
        http: Router,
        options: &ServerOptions,
    ) {
        let security = match &self.tls {
            Some(tls) if listener.is_secure && listener.is_plain => Security::Either(tls.clone()),
            Some(tls) if listener.is_secure => Security::Tls(tls.clone()),
            _ => Security::Plain,
        };
        let endpoint = Endpoint {
            grpc,
            http,
            security,
        };
        self.spawn(
            PeerListener::Socket(listener.socket),
            endpoint,
            options.clone(),
        );
    }

    fn spawn(
        &self,
        listener: PeerListener,
        endpoint: Endpoint<RunningMember>,
        options: ServerOptions,
    ) {
        self.tasks.spawn(client_port::serve(
            self.services.in_flight.clone(),
            listener,
            endpoint,
            options,
            self.stop.clone(),
        ));
    }

    fn endpoints(&self) -> Endpoints<GatedMember> {
        let member = self.member.clone();
        let gate = self.services.gate.clone();
        Endpoints {
            state: Arc::new(GatedMember { member, gate }),
            metrics: self.metrics.clone(),
            server: self.member.metrics.clone(),
        }
    }

    fn options(&self, limit: ConnectionLimit) -> ServerOptions {
        let failures = HandshakeFailures::of_clients(self.metrics.recorder());
        ServerOptions::new(&self.member.config, limit, Arc::new(failures))
    }

    fn router(&self) -> Router {
        let config = &self.member.config;
        let extra_routes = if config.enable_grpc_gateway {
            let gateway = gateway::router(Arc::clone(&self.services));
            let tls = &config.client_tls.settings;
            let has_client_certificates = tls.client_cert_auth || tls.trusted_ca_file.is_some();
            self.access()
                .restrict_origins(gateway, has_client_certificates)
        } else {
            Router::new()
        };
        #[cfg(feature = "profiler")]
        let extra_routes = extra_routes.merge(profiler_routes(config));
        self.with_console(self.endpoints().client_router(self.access(), extra_routes))
    }

    fn with_console(&self, router: Router) -> Router {
        match self.console.clone() {
            Some(console) => {
                let console = console.route_layer(map_request(mark_secure));
                router.merge(self.access().restrict_hosts(console))
            }
            None => router,
        }
    }

    fn access(&self) -> Access {
        Access {
            origins: self.member.config.cors.clone(),
            hosts: self.member.config.host_whitelist.clone(),
        }
    }
}

/// Returns the routes under `/debug/pprof/`, which are empty unless profiling is enabled.
#[cfg(feature = "profiler")]
fn profiler_routes(config: &node_config::Config) -> Router {
    use axum::{body::Body, routing::any};
    use http::Uri;
    use node_go::http::redirect;
    use node_telemetry::profiles;

    if !config.enable_pprof {
        return Router::new();
    }
    tracing::info!(path = profiles::PATH, "pprof is enabled");
    let fallback_dir = config.member_dir().join("profiler");
    let add_slash = async |uri: Uri| redirect::<Body>(profiles::PATH, &uri);
    profiles::router(&fallback_dir).route(profiles::PATH.trim_end_matches('/'), any(add_slash))
}

/// Tells the console that the request arrived over TLS, and passes on the client certificate's common name.
async fn mark_secure(mut request: Request) -> Request {
    let client = request.extensions().get::<ClientInfo>();
    let client = client.filter(|client| client.is_secure).cloned();
    if let Some(Ok(client_context)) =
        client.map(|client| ClientContext::new(client, request.headers().clone()))
    {
        let common_name = client_context.common_name().map(Into::into);
        request
            .extensions_mut()
            .insert(SecureClient { common_name });
    }
    request
}

/// Serves an HTTP router without gRPC until the future is dropped. The future is boxed so that calling crates do not
/// instantiate the client port's generic code again.
pub fn serve_router(
    in_flight: InFlight,
    listener: TcpListener,
    http: Router,
    security: Security,
    options: ServerOptions,
) -> BoxFuture<'static, ()> {
    let endpoint = Endpoint::<RunningMember> {
        grpc: None,
        http,
        security,
    };
    let socket = PeerListener::Socket(listener.into());
    let stop = CancellationToken::new();
    client_port::serve(in_flight, socket, endpoint, options, stop).boxed()
}

/// A client address to announce in the log.
struct Announcement {
    traffic: &'static str,
    address: String,
    is_plain: bool,
    is_secure: bool,
}

impl Announcement {
    fn new(listener: &ClientListener, traffic: &'static str) -> Self {
        Announcement {
            traffic,
            address: listener.socket.address(),
            is_plain: listener.is_plain,
            is_secure: listener.is_secure,
        }
    }

    /// Logs the address with the exact wording that etcd's test harnesses wait for.
    fn log(&self) {
        let traffic = self.traffic;
        let address = &self.address;
        if self.is_plain {
            tracing::info!(
                traffic,
                address,
                "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
        if self.is_secure {
            tracing::info!(traffic, address, "serving client traffic securely");
        }
    }
}
