//! The client port: serves gRPC over HTTP/2, as well as HTTP/1.1, on a single TCP port or Unix socket, with or without
//! TLS.
//!
//! The protocol is detected from the first bytes of each connection, as etcd does with cmux. The `http1` module serves
//! HTTP/1.1 with hyper. The `http2` module uses `h2`, the library underneath hyper, directly, which reduces the CPU
//! time of a put by 20% compared with hyper's server.
//!
//! Invariant: [`serve`] joins all connection and stream tasks, and they finish within the shutdown timeout. If the
//! connection limit has been reached and a new client is waiting, a connection is closed if it has no open
//! request and is not delivering a response. A connection is also closed if its first request does not arrive in time.

mod authority;
mod coalescing;
mod delivery;
mod framing;
mod half_close;
mod hpack;
mod http1;
mod http2;
mod keepalive;
mod outgoing;
mod request_state;
mod respond;
mod response_sender;
mod security;
mod slot;
pub(crate) mod sniffing;
mod socket;
mod websocket;
mod windows;

use std::{future::pending, io, net::SocketAddr, sync::Arc, time::Duration};

use axum::Router;
use futures_util::future::BoxFuture;
use go_fmt::duration;
use h2::{RecvStream, server};
use http::{Request, Response, Version, header::CONTENT_TYPE};
use kvstore::pb::method_table::Traffic;
use node_admission::in_flight::{Account, InFlight};
use node_config::Config;
use node_grpc::{
    body_buffer::IncomingBody,
    client_context::ClientInfo,
    error::ServerError,
    methods::GrpcRequest,
    response::{self, ResponseBody},
    services::Services,
};
use node_host::listen::{ListeningSocket, PeerListener};
use node_http::gateway;
use node_member_core::backend::ServerBackend;
use socket2::{SockRef, TcpKeepalive};
use tokio::{net::TcpStream, sync::Semaphore, time::timeout_at};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tower::Service;
use transport_http::{ConnectionLimit, ConnectionPermit, HandshakeFailures, net::Accepted};

use self::{
    delivery::{Socket, TrackedSocket},
    framing::GrpcStreams,
    http2::Http2,
    keepalive::Keepalive,
    request_state::RequestState,
    respond::{Respond, serve_request},
    security::HttpConnection,
    slot::{CloseReason, ConnectionSlot, EVICTED, NO_REQUEST},
    socket::StallGuard,
    windows::Windows,
};

pub use self::security::Security;

/// Timeout for a connection's first request. grpc-go waits this long for the HTTP/2 preface.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// How long open RPCs have to finish during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of an HTTP/2 request's headers, in bytes. It has to leave room for auth tokens in the metadata.
const MAX_HEADERS_BYTES: u32 = 64 * 1024;
/// Flood protection: a connection is closed if either of two counts exceeds this limit. The first counts streams that
/// the client resets before the server has started them. The second counts streams that the server resets because the
/// client violated the protocol.
///
/// h2's defaults of 20 and 1024 are too low: a normal client can cancel more than 20 RPCs at once, and the second count
/// accumulates over the connection's lifetime.
const MAX_RESET_STREAMS: usize = 10_000;
/// Interval between TCP keepalive probes on idle connections.
const TCP_KEEPALIVE: Duration = Duration::from_secs(30);
/// Limit on the unsent bytes in a socket (`TCP_NOTSENT_LOWAT`). If the whole send buffer could fill up, a slow client
/// would appear to be stalled.
#[cfg(target_os = "linux")]
const MAX_UNSENT_BYTES: u32 = 128 << 10;
/// Initial and maximum backoff after an accept error.
const ACCEPT_BACKOFF: (Duration, Duration) = (Duration::from_millis(5), Duration::from_secs(1));

/// Settings for a listener.
#[derive(Clone)]
pub struct ServerOptions {
    /// Maximum number of concurrent streams per connection.
    pub max_concurrent_streams: u32,
    /// The HTTP/2 keepalive interval and timeout. A client that is silent for the interval is pinged, and its
    /// connection is closed if it does not respond within the timeout. `None` disables pings.
    pub keepalive: Option<(Duration, Duration)>,
    /// The limit on open connections, which several listeners may share.
    pub connections: ConnectionLimit,
    /// Counts and logs connections that fail before their first request.
    pub failures: Arc<HandshakeFailures>,
    /// Timeout for a connection's first request.
    pub first_request_deadline: Duration,
    /// How long open RPCs have to finish during shutdown.
    pub shutdown_deadline: Duration,
}

impl ServerOptions {
    /// Derives the settings from the server's flags. As in etcd, setting the keepalive interval or timeout to 0
    /// disables pings.
    pub fn new(
        config: &Config,
        connections: ConnectionLimit,
        failures: Arc<HandshakeFailures>,
    ) -> ServerOptions {
        let interval = config.grpc_keepalive_interval;
        let timeout = config.grpc_keepalive_timeout;
        ServerOptions {
            max_concurrent_streams: config.max_concurrent_streams,
            keepalive: interval.zip(timeout),
            connections,
            failures,
            first_request_deadline: FIRST_REQUEST_TIMEOUT,
            shutdown_deadline: SHUTDOWN_TIMEOUT,
        }
    }
}

/// What a listener serves.
pub struct Endpoint<B> {
    /// The gRPC services, or `None` for an HTTP-only listener.
    pub grpc: Option<Arc<Services<B>>>,
    /// The HTTP endpoints. An empty router responds with 404.
    pub http: Router,
    /// Whether the listener accepts plaintext, TLS or both.
    pub security: Security,
}

/// Serves a listener until `stop` is canceled. It then stops accepting connections, asks clients to disconnect, and
/// returns once all RPCs have finished or the shutdown timeout has elapsed.
///
/// Requests are charged to `in_flight`.
pub async fn serve<B: ServerBackend>(
    in_flight: InFlight,
    mut listener: PeerListener,
    endpoint: Endpoint<B>,
    options: ServerOptions,
    stop: CancellationToken,
) {
    let tasks = TaskTracker::new();
    let port = Arc::new(ClientPort {
        endpoint,
        options,
        wide_window_permits: windows::wide_window_permits(in_flight.bytes()),
        in_flight,
        stop,
        tasks: tasks.clone(),
    });
    port.accept(&mut listener).await;
    drop(listener);
    tasks.close();
    tasks.wait().await;
}

/// State shared by the connections of a listener.
struct ClientPort<B> {
    endpoint: Endpoint<B>,
    options: ServerOptions,
    in_flight: InFlight,
    wide_window_permits: Arc<Semaphore>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl<B: ServerBackend> ClientPort<B> {
    async fn accept(self: &Arc<Self>, listener: &mut PeerListener) {
        let mut backoff = ACCEPT_BACKOFF.0;
        while let Some(accepted) = self
            .stop
            .run_until_cancelled(self.next_connection(listener))
            .await
        {
            match accepted {
                Ok((stream, remote, permit)) => {
                    backoff = ACCEPT_BACKOFF.0;
                    let port = Arc::clone(self);
                    self.tasks.spawn(async move {
                        let result = port.serve_connection(stream, remote, permit).await;
                        if let Err(error) = result {
                            tracing::debug!(%remote, %error, "client connection ended");
                        }
                    });
                }
                // The client disconnected before it was accepted.
                Err(error) if is_client_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, pause = %duration::format(backoff), "accepting client connections failed");
                    self.stop
                        .run_until_cancelled(tokio::time::sleep(backoff))
                        .await;
                    backoff = (backoff * 2).min(ACCEPT_BACKOFF.1);
                }
            }
        }
    }

    /// Accepts a connection, then waits for a free slot under the connection limit.
    async fn next_connection(
        &self,
        listener: &mut PeerListener,
    ) -> io::Result<(Box<dyn Socket>, SocketAddr, ConnectionPermit)> {
        let (stream, remote): (Box<dyn Socket>, _) = match listener {
            PeerListener::Socket(ListeningSocket::Tcp(listener)) => {
                let (stream, mut remote) = listener.accept().await?;
                // An IPv6 socket reports IPv4 clients as `::ffff:10.0.0.1`.
                remote.set_ip(remote.ip().to_canonical());
                // Fails only if the client has already closed the connection, which the first read will detect.
                let _ = tune(&stream);
                #[cfg(target_os = "linux")]
                let _ = SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
                (Box::new(stream), remote)
            }
            PeerListener::Given(accepted_rx) => {
                let Some(Accepted { remote, handshake }) = accepted_rx.recv().await else {
                    return pending().await;
                };
                let stream = handshake.await.map_err(io::Error::other)?;
                (Box::new(stream), remote)
            }
            PeerListener::Socket(ListeningSocket::Unix(socket)) => {
                let (stream, remote) = socket.accept().await?;
                (Box::new(stream), remote)
            }
        };
        Ok((stream, remote, self.options.connections.admit().await))
    }

    async fn serve_connection(
        self: Arc<Self>,
        stream: Box<dyn Socket>,
        remote: SocketAddr,
        permit: ConnectionPermit,
    ) -> Result<(), CloseReason> {
        let account = self.in_flight.account(remote);
        let socket = TrackedSocket::new(stream, account.clone());
        let slot = ConnectionSlot::new(socket, permit, &self.options, &self.stop);
        let handshake = self.endpoint.security.handshake(slot.socket.io(), remote);
        let handshake = self.options.failures.watch(remote, handshake);
        let handshake = timeout_at(slot.first_request_deadline, handshake);
        let handshake_result = tokio::select! {
            biased;
            () = self.stop.cancelled() => return Ok(()),
            () = slot.permit.evicted() => return Err(EVICTED.into()),
            handshake_result = handshake => handshake_result,
        };
        let HttpConnection {
            io,
            is_http2,
            client,
        } = handshake_result.map_err(|_| NO_REQUEST)??;
        if is_http2 {
            let port = Arc::clone(&self);
            let permit = slot.permit.clone();
            let rpc_account = account.clone();
            let start = move |request: Request<RecvStream>, reply, streams: &GrpcStreams| {
                let open_request = permit.start_request();
                let request = request.map(|body| IncomingBody::new(body, &rpc_account));
                let (request_state, mut routed_request) =
                    port.route(request, client.clone(), &rpc_account);
                let port = Arc::clone(&port);
                let streams = streams.clone();
                async move {
                    let serve_future = serve_request(
                        request_state,
                        open_request,
                        &mut routed_request,
                        reply,
                        &streams,
                        &port.tasks,
                    );
                    if let Err(error) = serve_future.await {
                        tracing::debug!(%error, "a response was not sent");
                    }
                }
            };
            let keepalive = self.options.keepalive.map(Keepalive::new);
            let io = StallGuard::new(io.with_valid_authorities(), account.clone());
            let tasks = self.tasks.clone();
            let connection =
                Http2::new(io, self.http2_builder(), keepalive, tasks, &account, start);
            slot.drive(connection, |connection| {
                connection.get_mut().graceful_shutdown()
            })
            .await
        } else {
            self.serve_http1(io, client, account, slot).await
        }
    }

    fn http2_builder(&self) -> (server::Builder, Windows) {
        let mut builder = server::Builder::new();
        // Like etcd, omit the setting if there is no limit. grpc-java reads it as a signed number.
        if self.options.max_concurrent_streams != u32::MAX {
            let streams = self.options.max_concurrent_streams.min(i32::MAX as u32);
            builder.max_concurrent_streams(streams);
        }
        builder
            .max_frame_size(framing::MAX_FRAME_BYTES as u32)
            .max_header_list_size(MAX_HEADERS_BYTES)
            .max_pending_accept_reset_streams(MAX_RESET_STREAMS)
            .max_local_error_reset_streams(Some(MAX_RESET_STREAMS));
        let wide_window_permits = Arc::clone(&self.wide_window_permits);
        let windows = Windows::new(&mut builder, self.in_flight.bytes(), wide_window_permits);
        (builder, windows)
    }

    fn route(
        self: &Arc<Self>,
        request: Request<IncomingBody>,
        client: ClientInfo,
        account: &Account,
    ) -> (RequestState, RoutedRequest<B>) {
        let is_grpc = is_grpc(&request);
        let path = request.uri().path();
        match &self.endpoint.grpc {
            Some(services) if is_grpc => {
                let request_state = RequestState::new(&request, Traffic::for_path(path), account);
                let request = Box::new(services.open(request, client, account));
                (
                    request_state,
                    RoutedRequest::Grpc(Arc::clone(services), request),
                )
            }
            _ => {
                let request_state =
                    RequestState::new(&request, gateway::traffic_class(path), account);
                let port = Arc::clone(self);
                let account = account.clone();
                let request = request.map(axum::body::Body::new);
                let response = async move { port.serve_http(request, client, account).await };
                let services = self.endpoint.grpc.as_ref();
                let error_format = services
                    .map(|services| gateway::ErrorFormat::for_version(services.options.version));
                (
                    request_state,
                    RoutedRequest::Http(Box::pin(response), error_format.unwrap_or_default()),
                )
            }
        }
    }

    /// Passes the request to the router, after adding the [`ClientInfo`] and the connection's memory budget account to
    /// the request's extensions.
    async fn serve_http(
        &self,
        mut request: Request<axum::body::Body>,
        client: ClientInfo,
        account: Account,
    ) -> Response<ResponseBody> {
        request.extensions_mut().insert(client);
        request.extensions_mut().insert(account);
        match self.endpoint.http.clone().call(request).await {
            Ok(response) => response.map(ResponseBody::Http),
            Err(never) => match never {},
        }
    }
}

/// An HTTP/2 request that has been routed but not started.
enum RoutedRequest<B> {
    Grpc(Arc<Services<B>>, Box<GrpcRequest>),
    Http(
        BoxFuture<'static, Response<ResponseBody>>,
        gateway::ErrorFormat,
    ),
}

impl<B: ServerBackend> Respond for RoutedRequest<B> {
    async fn respond(&mut self) -> Response<ResponseBody> {
        match self {
            RoutedRequest::Grpc(services, request) => services.grpc(request).await,
            RoutedRequest::Http(response, _) => response.await,
        }
    }

    fn reject(&self) -> Response<ResponseBody> {
        match self {
            RoutedRequest::Grpc(services, request) => {
                if let Some(remote) = request.remote() {
                    services.count_unread(request.path(), remote);
                }
                response::grpc(Err(services.reject(request.path())))
            }
            RoutedRequest::Http(_, error_format) => error_format
                .unary_response(&ServerError::TooManyRequests)
                .map(ResponseBody::Http),
        }
    }
}

/// Configures a TCP connection: disables Nagle's algorithm, and enables TCP keepalive to detect dead clients.
pub fn tune(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE)
        .with_interval(TCP_KEEPALIVE);
    SockRef::from(stream).set_tcp_keepalive(&keepalive)
}

fn is_client_error(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset, Interrupted};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset | Interrupted
    )
}

/// Whether this is a gRPC request.
pub fn is_grpc<T>(request: &Request<T>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

#[cfg(test)]
mod tests {
    use node_telemetry::metrics::SharedRecorder;

    use super::*;

    #[test]
    fn keepalive_is_disabled_if_its_interval_or_timeout_is_zero() {
        let options = |flags: &[&str]| {
            let config = Config::from_flags(flags).unwrap();
            let failures = HandshakeFailures::of_clients(SharedRecorder::default());
            ServerOptions::new(
                &config,
                ConnectionLimit::new("client", 1),
                Arc::new(failures),
            )
        };
        let defaults = (Duration::from_secs(7200), Duration::from_secs(20));
        assert_eq!(options(&[]).keepalive, Some(defaults));
        assert_eq!(options(&["--grpc-keepalive-interval=0"]).keepalive, None);
        assert_eq!(options(&["--grpc-keepalive-timeout=0"]).keepalive, None);
    }
}
