//! `grpc-proxy start`: passes gRPC calls to a member, and publishes a cluster's metrics and health (etcd:
//! server/etcdmain/grpc_proxy.go).
//!
//! Unlike Go's, it has no cache, so every answer comes from a member. The port for clients is that of a member.

use std::{future::pending, sync::Arc, time::Duration};

use axum::{Router, body::Body, extract::Request, response::Response};
use clap::Args;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header::CONTENT_TYPE, uri::PathAndQuery};
use kvstore::pb::etcdserverpb::{
    Member, MemberListRequest, MemberListResponse, RangeRequest, RangeResponse,
};
use node_api::{
    client_port::{Security, ServerOptions, is_grpc},
    client_urls,
    grpc::{call::Reply, frames, response::grpc},
    http::endpoints::health,
};
use node_client::{ClientOptions, endpoint, tls_flags};
use node_config::Audience;
use node_go::{
    duration,
    http::{build_response, error, not_found},
};
use node_host::{listen::listen_on, open_files::ConnectionShares, tls};
use node_telemetry::metrics::{self, Metrics};
use prost::Message;
use rustix::system::uname;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, client::Grpc};
use tonic_prost::ProstCodec;
use transport_http::{
    ConnectionLimit, HandshakeFailures,
    client::Client,
    net::PeerUrl,
    tls::{Tls, TlsConnector, TlsSettings},
};

use crate::{ProxyError, flags::MemberFlags, ready, upstream::Upstream};

/// Timeout of the read that checks the cluster's health, as in Go.
const HEALTH_DEADLINE: Duration = Duration::from_secs(1);
/// Timeout for the metrics of a member.
const SCRAPE_DEADLINE: Duration = Duration::from_secs(10);
/// Largest text of metrics.
const SCRAPE_BYTES_MAX: usize = 64 << 20;
/// Timeout for the list of members, as in Go.
const SYNC_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for connecting to a member.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval of pings to a member, unless the flag sets one. Without pings, calls would wait for a member that is gone.
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// Time after which a member that acknowledges nothing loses its connection.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Counters of Go's cache, which is never used here. Dashboards read them.
const CACHE_COUNTERS: [&str; 5] = [
    "etcd_grpc_proxy_cache_hits_total",
    "etcd_grpc_proxy_cache_keys_total",
    "etcd_grpc_proxy_cache_misses_total",
    "etcd_grpc_proxy_events_coalescing_total",
    "etcd_grpc_proxy_watchers_coalescing_total",
];

#[derive(Args)]
pub struct GrpcProxy {
    /// Address to listen on for gRPC and HTTP
    #[arg(long, default_value = "127.0.0.1:23790")]
    listen_addr: String,
    /// One more URL for /metrics and /health; https uses the certificate for clients
    #[arg(long, default_value = "")]
    metrics_addr: String,
    /// URLs of the members, separated by commas
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Interval of replacing the endpoints with the URLs of the cluster's members; 0 never does
    #[arg(long, value_parser = duration::flag, default_value = "0")]
    endpoints_auto_sync_interval: Duration,
    /// Address that clients see as the only member; empty shows the members
    #[arg(long, default_value = "127.0.0.1:23790")]
    advertise_client_url: String,
    /// CA file that verifies the members' certificates
    #[arg(long)]
    cacert: Option<String>,
    /// Client certificate for the members
    #[arg(long)]
    cert: Option<String>,
    /// Key of the client certificate
    #[arg(long)]
    key: Option<String>,
    /// Accept any certificate of a member
    #[arg(long)]
    insecure_skip_tls_verify: bool,
    /// Interval of pings to a member; 0 for 10s
    #[arg(long, value_parser = duration::flag, default_value = "0")]
    dial_keepalive_time: Duration,
    /// Timeout for the response to a ping
    #[arg(long, value_parser = duration::flag, default_value = "20s")]
    dial_keepalive_timeout: Duration,
    /// Folder for the certificate of --auto-tls
    #[arg(long, default_value = "default.proxy")]
    data_dir: String,
    /// Generate a self-signed certificate for clients
    #[arg(long)]
    auto_tls: bool,
    #[command(flatten)]
    port: MemberFlags,
}

impl GrpcProxy {
    /// Serves clients until the process ends.
    pub async fn serve(self) -> Result<(), ProxyError> {
        // A member reads the certificate only for an https URL. The address does not matter here.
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
        ]);
        let config = config.map_err(|error| ProxyError::Flag(error.to_string()))?;
        let metrics = Metrics::new().map_err(|error| ProxyError::Start(error.to_string()))?;
        let recorder = metrics.recorder();
        let tls = tls::load(&config, Audience::Clients, &recorder)?;
        let proxy = Arc::new(self.proxy(metrics)?);

        let listener = listen_on(&self.listen_addr)?;
        let shares =
            ConnectionShares::current().map_err(|error| ProxyError::Start(error.to_string()))?;
        let port = |listener, router, security, connections| {
            let limit = ConnectionLimit::new("client", connections);
            let failures = Arc::new(HandshakeFailures::of_clients(recorder.clone()));
            let options = ServerOptions::new(&config, limit, failures);
            client_urls::serve_router(listener, router, security, options)
        };
        for url in &config.listen_metrics_urls {
            let security = match &tls {
                Some(tls) if url.is_secure() => Security::Tls(tls.clone()),
                _ => Security::Plain,
            };
            let proxy = Arc::clone(&proxy);
            let probes = Router::new().fallback(move |request| proxy.clone().answer_probe(request));
            let listener = listen_on(url.address())?;
            tracing::info!(address = url.address(), "gRPC proxy listening for metrics");
            tokio::spawn(port(listener, probes, security, shares.monitoring));
        }
        let calls = Arc::clone(&proxy);
        let router = Router::new().fallback(move |request| calls.clone().answer(request));
        let security = tls.map_or(Security::Plain, Security::Tls);
        let address = &self.listen_addr;
        tracing::info!(address, "listening for gRPC proxy client requests");
        tracing::info!(address, "started gRPC proxy");
        ready();
        tokio::select! {
            () = port(listener, router, security, shares.clients) => {}
            () = proxy.follow_members(self.endpoints_auto_sync_interval) => {}
        }
        Ok(())
    }

    fn proxy(&self, metrics: Metrics) -> Result<Proxy, ProxyError> {
        let is_secure =
            self.cacert.is_some() || self.cert.is_some() || self.insecure_skip_tls_verify;
        let members = self
            .endpoints
            .iter()
            .map(|given| endpoint(given, is_secure));
        let members: Vec<PeerUrl> = members.collect::<Result<_, _>>()?;
        let options = ClientOptions {
            tls: tls_flags(
                [&self.cacert, &self.cert, &self.key],
                self.insecure_skip_tls_verify,
            ),
            dial_timeout: DIAL_TIMEOUT,
            response_timeout: SILENCE_MAX,
            keepalive_time: match self.dial_keepalive_time {
                Duration::ZERO => PING_INTERVAL,
                given => given,
            },
            keepalive_timeout: self.dial_keepalive_timeout,
            token: None,
        };
        let connector = |protocol: &str| {
            let settings = TlsSettings {
                protocols: vec![protocol.into()],
                ..options.tls.clone()
            };
            // A member with `--client-cert-auth` would take all clients of the proxy for the user in its certificate.
            let tls = Tls::load_nameless(settings, &metrics.recorder());
            tls.map(TlsConnector::new)
        };
        for name in CACHE_COUNTERS {
            metrics.recorder().counter(name, &[]).increment(0);
        }
        Ok(Proxy {
            scraped: members[0].clone(),
            http: Client::over(Arc::new(connector("http/1.1")?), DIAL_TIMEOUT),
            upstream: Upstream::new(members, connector("h2")?, options),
            is_secure,
            advertised: self.advertise_client_url.clone(),
            metrics,
        })
    }
}

struct Proxy {
    upstream: Upstream<Body>,
    /// Whether members without a scheme in their URL use TLS.
    is_secure: bool,
    /// For the metrics of [`Proxy::scraped`]: members without TLS serve them over HTTP/1.1 only.
    http: Client,
    /// Always the same member: the counters of several would jump.
    scraped: PeerUrl,
    /// Empty if clients see the members.
    advertised: String,
    metrics: Metrics,
}

impl Proxy {
    async fn answer(self: Arc<Self>, request: Request) -> Response {
        if !is_grpc(&request) {
            return self.answer_probe(request).await;
        }
        if request.uri().path() == "/etcdserverpb.Cluster/MemberList" && !self.advertised.is_empty()
        {
            return self.members();
        }
        match self.upstream.send(request).await {
            Ok(response) => response.map(Body::new),
            Err(error) => Status::unavailable(error.to_string()).into_http(),
        }
    }

    /// The proxy as the only member.
    fn members(&self) -> Response {
        let member = Member {
            name: uname().nodename().to_string_lossy().into_owned(),
            client_urls: vec![self.advertised.clone()],
            ..Member::default()
        };
        let response = MemberListResponse {
            members: vec![member],
            ..MemberListResponse::default()
        };
        grpc(Ok(Reply::One(frames::encode(&response)))).map(Body::new)
    }

    async fn answer_probe(self: Arc<Self>, request: Request) -> Response {
        match request.uri().path() {
            "/metrics" => self.scrape().await,
            "/proxy/metrics" => {
                let content_type = HeaderValue::from_static(metrics::CONTENT_TYPE);
                build_response(StatusCode::OK, content_type, self.metrics.render())
            }
            // Both depend on the same: whether a member answers.
            "/health" | "/proxy/health" => self.health().await,
            _ => not_found(),
        }
    }

    async fn scrape(&self) -> Response {
        let url = format!("{}/metrics", self.scraped.as_str().trim_end_matches('/'));
        let scraped = self
            .http
            .get(&url, HeaderMap::new(), SCRAPE_DEADLINE, SCRAPE_BYTES_MAX);
        match scraped.await {
            Ok((status, headers, body)) => {
                let text = HeaderValue::from_static(metrics::CONTENT_TYPE);
                let content_type = headers.get(CONTENT_TYPE).cloned().unwrap_or(text);
                build_response(status, content_type, body)
            }
            Err(failure) => error(StatusCode::INTERNAL_SERVER_ERROR, &failure.to_string()),
        }
    }

    async fn health(&self) -> Response {
        let read = timeout(HEALTH_DEADLINE, self.read()).await;
        let reason = match read {
            Ok(Ok(())) => String::new(),
            // The member answers.
            Ok(Err(status)) if status.code() == Code::PermissionDenied => String::new(),
            Ok(Err(status)) => format!("GET ERROR:{}", status.message()),
            Err(_) => "GET ERROR:context deadline exceeded".into(),
        };
        health(&reason)
    }

    /// Reads a key, which need not exist.
    async fn read(&self) -> Result<(), Status> {
        let request = RangeRequest {
            key: "a".into(),
            ..RangeRequest::default()
        };
        let read = self.call::<_, RangeResponse>("/etcdserverpb.KV/Range", request);
        read.await.map(drop)
    }

    /// Replaces the endpoints with the members of the cluster at every interval (etcd: client/v3/client.go,
    /// `autoSync`).
    async fn follow_members(&self, interval: Duration) {
        if interval.is_zero() {
            return pending().await;
        }
        loop {
            sleep(interval).await;
            let request = MemberListRequest { linearizable: true };
            let call = self.call("/etcdserverpb.Cluster/MemberList", request);
            let listed = timeout(SYNC_DEADLINE, call).await;
            match listed.unwrap_or_else(|_| Err(Status::deadline_exceeded("no answer"))) {
                Ok(list) => self.members_listed(list).await,
                Err(error) => tracing::info!(%error, "Auto sync endpoints failed."),
            }
        }
    }

    async fn members_listed(&self, list: MemberListResponse) {
        // A member has no name before it has started, and learners refuse most calls.
        let ready = list
            .members
            .iter()
            .filter(|member| !member.name.is_empty() && !member.is_learner);
        let endpoints: Vec<&String> = ready.flat_map(|member| &member.client_urls).collect();
        let members = endpoints
            .iter()
            .filter_map(|url| endpoint(url, self.is_secure).ok());
        let members: Vec<PeerUrl> = members.collect();
        if !members.is_empty() && self.upstream.replace(members).await {
            tracing::info!(?endpoints, "set etcd endpoints by autoSync");
        }
    }

    /// Calls a member.
    async fn call<Q, A>(&self, path: &'static str, request: Q) -> Result<A, Status>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let service = tower::service_fn(|request: http::Request<tonic::body::Body>| {
            self.upstream.send(request.map(Body::new))
        });
        let (path, codec) = (
            PathAndQuery::from_static(path),
            ProstCodec::<Q, A>::default(),
        );
        // The upstream sets the authority.
        let mut client = Grpc::with_origin(service, Uri::from_static("http://member"));
        let response = client.unary(tonic::Request::new(request), path, codec);
        Ok(response.await?.into_inner())
    }
}
