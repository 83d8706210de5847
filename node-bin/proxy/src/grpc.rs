//! `grpc-proxy start`: forwards gRPC requests to a member, and exposes the cluster's metrics and health (etcd:
//! server/etcdmain/grpc_proxy.go).
//!
//! Unlike etcd's proxy, it has no cache, so every response comes from a member. `relay` forwards requests, and `watch`
//! and `hub` coalesce watches. The client port uses the same implementation as the server's.

mod encoding;
mod hub;
mod members;
mod outbox;
mod relay;
mod watch;

use std::{pin::pin, sync::Arc, time::Duration};

use axum::{Router, extract::Request, response::Response};
use clap::Args;
use futures_util::{StreamExt, stream};
use http::{HeaderMap, HeaderValue, StatusCode, header::CONTENT_TYPE};
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{MemberListRequest, WatchRequest},
};
use node_admission::in_flight::{InFlight, InFlightOptions};
use node_api::{
    client_port::{Security, ServerOptions, is_grpc},
    client_urls,
    grpc::frames,
    http::endpoints::health,
};
use node_client::{Client, Code, Config, Error, endpoint, namespace::Namespace};
use node_config::Audience;
use node_go::{
    duration,
    http::{build_response, error, not_found, redirect_to_clean_path},
    list,
};
use node_host::{listen::listen_on, open_files::ConnectionShares, tls};
use node_telemetry::metrics::{self, Metrics, declared};
use tonic::Status;
use transport_http::{
    ConnectionLimit, HandshakeFailures, UrlError,
    client::Client as HttpClient,
    net::PeerUrl,
    tls::{Tls, TlsConnector},
};

use self::{
    hub::Hub,
    members::Advertisement,
    relay::{
        IncomingRpc, Messages, WINDOW_BYTES, reject, relay, respond, run_until_deadline, to_status,
    },
};
use crate::{
    ProxyError,
    flags::{MemberFlags, log_ignored},
    notify_ready,
};

/// Timeout for the health check's read, as in etcd.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for scraping a member's metrics.
const SCRAPE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a metrics response.
const MAX_SCRAPE_BYTES: usize = 64 << 20;
/// Timeout for connecting to a member.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the proxy retries a request that has no deadline on other members. This does not limit the wait for the
/// response, which is up to the client.
const RETRY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum request size, unless `--max-recv-bytes` is larger. By default, members have a much lower limit.
const MIN_REQUEST_BYTES: usize = 32 << 20;

#[derive(Args)]
pub struct GrpcProxy {
    /// Address to listen on for gRPC and HTTP
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// Additional URL that serves /metrics and /health; an https URL uses the proxy's server certificate
    #[arg(long, default_value = "")]
    metrics_addr: String,
    /// Comma-separated list of member endpoints
    #[arg(long, default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Interval at which the endpoints are refreshed from the cluster's member list; 0 disables this
    #[arg(long, value_parser = duration::flag, default_value = "0")]
    endpoints_auto_sync_interval: Duration,
    /// Address to advertise to clients as the only member; if empty, clients see the real members
    #[arg(long, default_value = "127.0.0.1:23790")]
    advertise_client_url: String,
    /// Prefix added transparently to every key; clients cannot access keys outside it
    #[arg(long, default_value = "")]
    namespace: String,
    /// Key prefix under which proxies register; clients see all registered proxies as the members
    #[arg(long, default_value = "")]
    resolver_prefix: String,
    /// How long a stopped proxy remains registered, in seconds
    #[arg(long, default_value = "0")]
    resolver_ttl: i64,
    /// Maximum size of a client request in bytes; values below 32 MiB have no effect
    #[arg(long, default_value = "0")]
    max_recv_bytes: usize,
    /// CA file used to verify the members' certificates
    #[arg(long)]
    cacert: Option<String>,
    /// Client certificate to present to the members
    #[arg(long)]
    cert: Option<String>,
    /// Private key for the client certificate
    #[arg(long)]
    key: Option<String>,
    /// Skip verification of the members' certificates
    #[arg(long)]
    insecure_skip_tls_verify: bool,
    /// Interval between keepalive pings to a member; at least 10s
    #[arg(long, value_parser = duration::flag, default_value = "0")]
    dial_keepalive_time: Duration,
    /// Timeout for a keepalive ping to be acknowledged
    #[arg(long, value_parser = duration::flag, default_value = "20s")]
    dial_keepalive_timeout: Duration,
    /// Directory for the certificate that --auto-tls generates
    #[arg(long, default_value = "default.proxy")]
    data_dir: String,
    /// Serve clients over TLS with a generated self-signed certificate
    #[arg(long)]
    auto_tls: bool,
    #[command(flatten)]
    port: MemberFlags,
}

impl GrpcProxy {
    /// Serves clients until the process exits.
    pub async fn serve(self) -> Result<(), ProxyError> {
        // The server configuration loads the certificate only if a listen URL uses HTTPS, so pass it a placeholder URL
        // with the right scheme.
        let is_secure = self.auto_tls || self.port.has_certificate();
        let url = if is_secure {
            "https://localhost:1"
        } else {
            "http://localhost:1"
        };
        let config = self.port.config(&[
            format!("--listen-client-urls={url}"),
            format!("--advertise-client-urls={url}"),
            format!("--data-dir={}", self.data_dir),
            format!("--auto-tls={}", self.auto_tls),
            format!("--listen-metrics-urls={}", self.metrics_addr),
        ])?;
        if (1..MIN_REQUEST_BYTES).contains(&self.max_recv_bytes) {
            log_ignored(
                "max-recv-bytes",
                "the proxy always accepts requests of up to 32 MiB",
            );
        }
        if self.resolver_ttl != 0 && self.resolver_prefix.is_empty() {
            log_ignored("resolver-ttl", "it needs --resolver-prefix");
        }
        let metrics = Metrics::new().map_err(|error| ProxyError::Start(error.to_string()))?;
        let recorder = metrics.recorder();
        let tls = tls::load(&config, Audience::Clients, &recorder)?;
        let proxy = Arc::new(self.build_proxy(metrics)?);

        let listener = listen_on(&self.listen_addr)?;
        let connection_limits =
            ConnectionShares::current().map_err(|error| ProxyError::Start(error.to_string()))?;
        let in_flight = InFlight::new(InFlightOptions::default(), &recorder);
        let serve_port = |listener, router, security, connections| {
            let limit = ConnectionLimit::new("client", connections);
            let failures = Arc::new(HandshakeFailures::of_clients(recorder.clone()));
            let options = ServerOptions::new(&config, limit, failures);
            client_urls::serve_router(in_flight.clone(), listener, router, security, options)
        };
        for url in &config.listen_metrics_urls {
            let security = match &tls {
                Some(tls) if url.is_secure() => Security::Tls(tls.clone()),
                _ => Security::Plain,
            };
            let proxy = Arc::clone(&proxy);
            let probes = Router::new().fallback(move |request| proxy.clone().handle_probe(request));
            let listener = listen_on(url.address())?;
            tracing::info!(address = url.address(), "gRPC proxy listening for metrics");
            tokio::spawn(serve_port(
                listener,
                probes,
                security,
                connection_limits.monitoring,
            ));
        }
        let rpc_proxy = Arc::clone(&proxy);
        let router =
            Router::new().fallback(move |request| rpc_proxy.clone().handle_request(request));
        let security = tls.map_or(Security::Plain, Security::Tls);
        let address = &self.listen_addr;
        tracing::info!(address, "listening for gRPC proxy client requests");
        tracing::info!(address, "started gRPC proxy");
        notify_ready();
        tokio::select! {
            () = serve_port(listener, router, security, connection_limits.clients) => {}
            () = members::auto_sync(&proxy.cluster, self.endpoints_auto_sync_interval) => {}
            () = proxy.advertisement.register(&proxy.cluster) => {}
        }
        Ok(())
    }

    fn build_proxy(&self, metrics: Metrics) -> Result<Proxy, ProxyError> {
        let recorder = metrics.recorder();
        let mut config = Config::new(&list::items(&self.endpoints).join(","));
        config.set_tls_flags(
            [&self.cacert, &self.cert, &self.key],
            self.insecure_skip_tls_verify,
        );
        config.set_time_flags([
            DIAL_TIMEOUT,
            self.dial_keepalive_time,
            self.dial_keepalive_timeout,
        ]);
        config.timeout = Duration::MAX;
        config.request_bytes_max = usize::MAX;
        config.response_window = *WINDOW_BYTES as u32;
        // Reject a client certificate that has a common name. A member that runs with `--client-cert-auth` would
        // authenticate all of the proxy's clients as the user with that name.
        let connector = |protocol| {
            Tls::load_nameless(config.tls_for(protocol), &recorder).map(TlsConnector::new)
        };
        let http = HttpClient::with_connector(Arc::new(connector("http/1.1")?), DIAL_TIMEOUT);
        config.connector = Some(Arc::new(connector("h2")?));
        let first_endpoint = config.endpoints.first().ok_or(UrlError::None)?;
        let scrape_url = endpoint::parse(first_endpoint, config.prefers_tls())?;
        let cluster = Client::new(config).map_err(|error| ProxyError::Flag(error.to_string()))?;
        // This proxy has no cache, but dashboards expect the cache metrics of etcd's proxy to exist.
        for metric in [
            declared::CACHE_HITS,
            declared::CACHE_KEYS,
            declared::CACHE_MISSES,
        ] {
            metric.counter(&recorder, &[]).increment(0);
        }
        let namespace = Namespace(self.namespace.clone().into());
        Ok(Proxy {
            cluster: cluster.with_retry_timeout(RETRY_TIMEOUT),
            hub: Hub::new(namespace.clone(), &recorder),
            advertisement: self.build_advertisement(&namespace)?,
            request_bytes_max: self.max_recv_bytes.max(MIN_REQUEST_BYTES),
            namespace,
            http,
            scrape_url,
            metrics,
        })
    }

    fn build_advertisement(&self, namespace: &Namespace) -> Result<Advertisement, ProxyError> {
        let url = self.advertise_client_url.clone();
        let ttl = self.resolver_ttl;
        if self.resolver_prefix.is_empty() {
            return Ok(Advertisement {
                url,
                resolver: None,
            });
        }
        if ttl < 1 || url.is_empty() {
            let message =
                "--resolver-prefix needs --advertise-client-url, and a --resolver-ttl such as 60";
            return Err(ProxyError::Flag(message.into()));
        }
        let mut prefix = format!("{}/", self.resolver_prefix).into();
        namespace.add(&mut prefix);
        let resolver = Some((prefix, ttl));
        Ok(Advertisement { url, resolver })
    }
}

struct Proxy {
    cluster: Client,
    hub: Arc<Hub>,
    namespace: Namespace,
    /// How the proxy appears in member lists. The URL is empty if clients see the real members.
    advertisement: Advertisement,
    request_bytes_max: usize,
    /// Fetches metrics from [`Proxy::scrape_url`]. Members without TLS serve metrics only over HTTP/1.1.
    http: HttpClient,
    /// The member to scrape. It never changes, because switching members would make the counters jump.
    scrape_url: PeerUrl,
    metrics: Metrics,
}

impl Proxy {
    async fn handle_request(self: Arc<Self>, request: Request) -> Response {
        if !is_grpc(&request) {
            return self.handle_probe(request).await;
        }
        let response = async {
            let rpc = IncomingRpc::new(request, self.request_bytes_max)?;
            let deadline = rpc.context.deadline();
            let messages = run_until_deadline(deadline, pin!(self.start_rpc(rpc))).await??;
            Ok(respond(messages, deadline))
        };
        response.await.unwrap_or_else(reject)
    }

    async fn start_rpc(&self, mut rpc: IncomingRpc) -> Result<Messages, Status> {
        match &*rpc.path {
            WatchRequest::PATH => Ok(watch::serve(&self.cluster, &self.hub, &self.namespace, rpc)),
            MemberListRequest::PATH if !self.advertisement.url.is_empty() => {
                rpc.requests.next().await?;
                let members = self
                    .advertisement
                    .list(&self.cluster)
                    .await
                    .map_err(to_status)?;
                Ok(stream::iter([Ok(frames::encode(&members))]).boxed())
            }
            _ => relay(&self.cluster, &self.namespace, rpc).await,
        }
    }

    async fn handle_probe(self: Arc<Self>, request: Request) -> Response {
        if let Some(redirect) = redirect_to_clean_path(request.uri()) {
            return redirect;
        }
        match request.uri().path() {
            "/metrics" => self.scrape().await,
            "/proxy/metrics" => {
                let content_type = HeaderValue::from_static(metrics::CONTENT_TYPE);
                build_response(StatusCode::OK, content_type, self.metrics.render())
            }
            // Both endpoints check whether a member responds.
            "/health" | "/proxy/health" => self.health().await,
            _ => not_found(),
        }
    }

    async fn scrape(&self) -> Response {
        let url = format!("{}/metrics", self.scrape_url.as_str().trim_end_matches('/'));
        let response = self
            .http
            .get(&url, HeaderMap::new(), SCRAPE_TIMEOUT, MAX_SCRAPE_BYTES);
        match response.await {
            Ok((status, headers, body)) => {
                let default_type = HeaderValue::from_static(metrics::CONTENT_TYPE);
                let content_type = headers.get(CONTENT_TYPE).cloned().unwrap_or(default_type);
                build_response(status, content_type, body)
            }
            Err(failure) => error(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
        }
    }

    /// Checks health by reading a key, which does not have to exist.
    async fn health(&self) -> Response {
        let cluster = self.cluster.with_timeout(HEALTH_TIMEOUT);
        match cluster.get("a").await.as_ref().map_err(Error::cause) {
            // The member responded, so it counts as healthy.
            Ok(_)
            | Err(Error::Status {
                code: Code::PermissionDenied,
                ..
            }) => health(""),
            Err(error) => health(&format!("GET ERROR:{error}")),
        }
    }
}
