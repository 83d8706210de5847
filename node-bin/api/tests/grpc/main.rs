//! Tests of the gRPC services over real sockets, with a real store.

mod admission;
mod auth;
mod backend;
mod budget;
mod cluster;
mod disk;
mod election;
mod eviction;
mod framing;
mod kv;
mod large_responses;
mod lease;
mod lock;
mod login;
mod maintenance;
mod metrics;
mod range_stream;
mod rules;
mod security;
mod server;
mod streams;
mod transactions;
mod watch;

use std::{net::SocketAddr, sync::Arc, time::Duration};

use axum::routing::get;
use futures_util::Stream;
use kvstore::{
    methods::Method,
    pb::etcdserverpb::{PutResponse, RangeResponse},
    quota::Quota,
};
use node_admission::in_flight::{InFlight, InFlightOptions};
use node_api::{
    client_port::{Endpoint, Security, ServerOptions, serve},
    grpc::{
        methods::METHODS,
        metrics::GrpcMetrics,
        record::SlowThresholds,
        services::{Controls, ServiceOptions, Services},
    },
    http::gateway,
};
use node_config::{Config, FeatureGates, MetricsDetail, version::ANNOUNCED};
use node_host::listen::PeerListener;
use node_telemetry::metrics::{Metrics, ServerMetrics};
use prost::Message;
use testkit::{request, scrape, wait::until_true as until};
use tokio::{net::TcpListener, task::JoinHandle};
use tokio_util::sync::CancellationToken;
use tonic::{
    Code, Request, Status, Streaming,
    transport::{Channel, Endpoint as ChannelEndpoint},
};

use backend::{MAX_REQUEST_BYTES, TestMember};
use transport_http::{ConnectionLimit, HandshakeFailures, SharedRecorder};

/// Largest request message of the test server, in bytes.
const MAX_RECEIVE_BYTES: usize = 200_000;

/// Length of the response of `/large`. It exceeds the buffers of a socket.
const LARGE_BYTES: usize = 64 << 20;
/// Length of the response of `/medium`. It fits into the send queue of a socket.
const MEDIUM_BYTES: usize = 60_000;

/// A test server on a loopback port.
struct Server {
    member: Arc<TestMember>,
    services: Arc<Services<TestMember>>,
    in_flight: InFlight,
    metrics: Metrics,
    address: SocketAddr,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

fn service_options() -> ServiceOptions {
    ServiceOptions {
        receive_max: MAX_RECEIVE_BYTES,
        slow: SlowThresholds::NEVER,
        election_timeout: Duration::from_millis(10),
        request_bytes_max: MAX_REQUEST_BYTES as u64,
        watch_progress_interval: Duration::from_millis(50),
        txn_ops_max: 4,
        quota: Quota::new(0),
        version: ANNOUNCED,
    }
}

fn server_options() -> ServerOptions {
    let failures = HandshakeFailures::of_clients(SharedRecorder::default());
    let config = Config::from_flags(&[]);
    let limit = ConnectionLimit::new("client", 100);
    ServerOptions::new(&config.unwrap(), limit, Arc::new(failures))
}

impl Server {
    async fn start() -> Server {
        Server::with_options(service_options(), server_options()).await
    }

    async fn with_options(services: ServiceOptions, options: ServerOptions) -> Server {
        Server::with_auth_token("simple", services, options).await
    }

    /// `auth_token` is the value of `--auth-token`.
    async fn with_auth_token(
        auth_token: &str,
        services: ServiceOptions,
        options: ServerOptions,
    ) -> Server {
        Server::with_budget(auth_token, services, options, InFlightOptions::default()).await
    }

    async fn with_budget(
        auth_token: &str,
        services: ServiceOptions,
        options: ServerOptions,
        budget: InFlightOptions,
    ) -> Server {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let member = |recorder| TestMember::with_recorder(recorder, auth_token);
        let listener = PeerListener::Socket(listener.into());
        let server = Server::with_listener(listener, member, services, options, budget);
        Server { address, ..server }
    }

    fn with_listener(
        listener: PeerListener,
        member: impl FnOnce(SharedRecorder) -> Arc<TestMember>,
        services: ServiceOptions,
        options: ServerOptions,
        budget: InFlightOptions,
    ) -> Server {
        Server::with_controls(listener, member, services, options, budget, |_| {
            Controls::default()
        })
    }

    fn with_controls(
        listener: PeerListener,
        member: impl FnOnce(SharedRecorder) -> Arc<TestMember>,
        services: ServiceOptions,
        options: ServerOptions,
        budget: InFlightOptions,
        controls: impl FnOnce(&SharedRecorder) -> Controls,
    ) -> Server {
        let metrics = Metrics::new().unwrap();
        let member = member(metrics.recorder());
        let grpc = GrpcMetrics::register(&metrics.recorder(), METHODS, MetricsDetail::Extensive);
        let server =
            ServerMetrics::register(metrics.recorder(), ANNOUNCED, &FeatureGates::default());
        let stop = CancellationToken::new();
        let server = Arc::new(server);
        let in_flight = InFlight::new(budget, &metrics.recorder());
        let services = Services::new(
            Arc::clone(&member),
            grpc,
            server,
            services,
            stop.clone(),
            Controls {
                in_flight: in_flight.clone(),
                ..controls(&metrics.recorder())
            },
        );
        let endpoint = Endpoint {
            grpc: Some(services.clone()),
            security: Security::Plain,
            http: gateway::router(services.clone())
                .route("/version", get(|| async { "three" }))
                .route("/medium", get(|| async { vec![b'm'; MEDIUM_BYTES] }))
                .route("/large", get(|| async { vec![0_u8; LARGE_BYTES] })),
        };
        let serve_future = serve(in_flight.clone(), listener, endpoint, options, stop.clone());
        let task = tokio::spawn(serve_future);
        Server {
            member,
            services,
            in_flight,
            metrics,
            address: ([0; 4], 0).into(),
            stop,
            task,
        }
    }

    /// Starts a server, and connects to it.
    async fn with_client() -> (Server, Client) {
        let server = Server::start().await;
        let client = server.client().await;
        (server, client)
    }

    async fn client(&self) -> Client {
        let endpoint = ChannelEndpoint::from_shared(format!("http://{}", self.address)).unwrap();
        Client {
            channel: endpoint.connect().await.unwrap(),
            metadata: vec![("client-api-version", "3.6".into())],
        }
    }

    /// The value of a series in the rendered metrics.
    fn metric(&self, series: &str) -> f64 {
        scrape::value(&self.metrics.render(), series)
    }

    async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

#[derive(Clone)]
struct Client {
    channel: Channel,
    metadata: Vec<(&'static str, String)>,
}

impl Client {
    fn with_metadata(&self, key: &'static str, value: &str) -> Client {
        let mut client = self.clone();
        client.metadata.push((key, value.into()));
        client
    }

    /// Sends a unary request to the method that its type belongs to.
    async fn call<Req: Method>(&self, request: Req) -> Result<Req::Response, Status> {
        self.call_method(&Req::PATH[1..], request).await
    }

    /// Calls `package.Service/Method`.
    async fn call_method<Req, Resp>(&self, method: &str, request: Req) -> Result<Resp, Status>
    where
        Req: Message + Default + 'static,
        Resp: Message + Default + 'static,
    {
        let mut client =
            tonic::client::Grpc::new(self.channel.clone()).max_decoding_message_size(usize::MAX);
        client.ready().await.unwrap();
        let path = format!("/{method}").parse().unwrap();
        let codec = tonic_prost::ProstCodec::<Req, Resp>::default();
        let result = client.unary(self.request(request), path, codec).await;
        result.map(|response| response.into_inner())
    }

    /// Starts a streaming RPC. Returns `Err` if it is rejected immediately.
    async fn open_stream<Req, Resp>(
        &self,
        method: &str,
        requests: impl Stream<Item = Req> + Send + 'static,
    ) -> Result<Streaming<Resp>, Status>
    where
        Req: Message + Default + 'static,
        Resp: Message + Default + 'static,
    {
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        client.ready().await.unwrap();
        let path = format!("/{method}").parse().unwrap();
        let codec = tonic_prost::ProstCodec::<Req, Resp>::default();
        let result = client.streaming(self.request(requests), path, codec).await;
        result.map(|response| response.into_inner())
    }

    /// A request with the client's metadata.
    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        for (key, value) in &self.metadata {
            request.metadata_mut().insert(*key, value.parse().unwrap());
        }
        request
    }

    async fn put(&self, key: &str, value: &str) -> Result<PutResponse, Status> {
        self.call(request::put(key, value)).await
    }

    async fn get(&self, key: &str) -> Result<RangeResponse, Status> {
        self.call(request::get(key)).await
    }
}

/// Whether a stream ended with the status that a shutdown sends.
fn is_shutdown_status(status: &Status) -> bool {
    (status.code(), status.message()) == (Code::Unavailable, "etcdserver: server stopped")
}

/// Returns the code and message of a failed RPC.
fn rejection<Resp: std::fmt::Debug>(result: Result<Resp, Status>) -> (Code, String) {
    let status = result.unwrap_err();
    (status.code(), status.message().to_string())
}
