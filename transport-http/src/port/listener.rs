//! Accepts connections on a peer port and serves HTTP/1.1 on them.
//!
//! Each connection runs in its own task, which also performs the handshake. The read timeout limits both reading a
//! request head and the idle time between requests. A stream connection has no read deadline, because the client sends
//! nothing after its request.

use std::{
    future::{Future, pending, poll_fn},
    io,
    net::SocketAddr,
    pin::{Pin, pin},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use go_fmt::duration;
use http::{Method, Request, Response, Version};
use hyper::{body::Incoming as HyperBody, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use tokio::{
    net::{TcpListener, ToSocketAddrs},
    time::timeout,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use transport_http_net::{HandshakeCause, HandshakeError, internal::LogGate};

use super::{handlers::not_found, response_body::PeerBody};
use crate::{
    net::{
        Accepted, Acceptor, BoxIo, connection_limit::ConnectionPermit,
        write_deadline::WriteDeadline,
    },
    raft::Raft,
    stream::{outbox::CloseHandle, writer::StreamWriter},
    transport::Transport,
};

/// Pause after a failed accept, which usually means that there are no free file descriptors.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum size of the request line and headers, in bytes. Larger requests are rejected with 431. A member sends a few
/// hundred bytes plus its peer URLs.
const MAX_REQUEST_HEAD_BYTES: usize = 16 << 10;
/// Maximum size of hyper's read and write buffers per connection, which is also hyper's default. A full buffer applies
/// backpressure.
const MAX_HTTP_BUFFER_BYTES: usize = 408 << 10;
/// Grace period for in-flight requests when the port closes.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(1);

impl<R: Raft> Transport<R> {
    /// Listens on a TCP address and returns the bound address. Serves other members until [`stop`](Transport::stop) is
    /// called. Requests outside `/raft` get 404.
    ///
    /// A listening transport runs until `stop`, even if all its handles are dropped. To add TLS or your own endpoints,
    /// use [`serve_peers`].
    pub async fn listen(&self, address: impl ToSocketAddrs) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind(address).await?;
        let address = listener.local_addr()?;
        let env = &self.0.env;
        // Hold a tracker token, so that a concurrent `stop` also waits for the task that is started here.
        let _token = env.tracker.token();
        if env.cancel.is_cancelled() {
            return Err(io::Error::other("the transport is stopped"));
        }
        let fallback = |_| async { not_found() };
        let shutdown = env.cancel.clone();
        env.spawn(serve_peers(listener, self.clone(), fallback, shutdown));
        Ok(address)
    }
}

/// Serves a peer port until `shutdown`, then closes all connections and returns. [`Transport::listen`] is simpler.
///
/// `fallback` handles requests outside `/raft`. Stop the transport before the port, so that streams are closed
/// gracefully.
pub async fn serve_peers<A, R, F, Fut>(
    mut acceptor: A,
    transport: Transport<R>,
    fallback: F,
    shutdown: CancellationToken,
) where
    A: Acceptor,
    R: Raft,
    F: Fn(Request<HyperBody>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    let port = Arc::new(PeerPort {
        transport,
        fallback,
        shutdown,
    });
    let connections = TaskTracker::new();
    let accept_error_log = LogGate::default();
    loop {
        let accepting = async {
            let user_timeout = port.transport.config().read_timeout;
            let accepted = acceptor.accept(user_timeout).await?;
            let permit = port.transport.0.env.connections.admit().await;
            Ok::<_, io::Error>((accepted, permit))
        };
        match port.shutdown.run_until_cancelled(accepting).await {
            None => break,
            Some(Ok((accepted, permit))) => {
                connections.spawn(Arc::clone(&port).serve_accepted(accepted, permit));
            }
            Some(Err(error)) => {
                if let Some(suppressed) = accept_error_log.open() {
                    tracing::warn!(error = %error, "held-back" = suppressed, "failed to accept a peer connection");
                }
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    drop(acceptor);
    connections.close();
    connections.wait().await;
}

/// Serves one accepted connection until it closes or `shutdown` is canceled. Use this if you run your own accept loop.
pub async fn serve_connection<R, F, Fut>(
    io: BoxIo,
    remote: SocketAddr,
    transport: Transport<R>,
    fallback: F,
    shutdown: CancellationToken,
) where
    R: Raft,
    F: Fn(Request<HyperBody>) -> Fut + Clone + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    let port = Arc::new(PeerPort {
        transport,
        fallback,
        shutdown,
    });
    port.serve(io, remote, None).await;
}

/// State shared by the connections of a peer port.
struct PeerPort<R: Raft, F> {
    transport: Transport<R>,
    /// Handles requests outside `/raft`.
    fallback: F,
    shutdown: CancellationToken,
}

impl<R, F, Fut> PeerPort<R, F>
where
    R: Raft,
    F: Fn(Request<HyperBody>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Response<PeerBody>> + Send + 'static,
{
    /// Completes the handshake, then serves the connection until it closes or is evicted.
    async fn serve_accepted(self: Arc<Self>, accepted: Accepted, permit: ConnectionPermit) {
        let remote = accepted.remote;
        let serving = async {
            if let Some(io) = self.finish_handshake(accepted).await {
                self.serve(io, remote, Some(permit.clone())).await;
            }
        };
        tokio::select! {
            () = serving => {}
            () = permit.evicted() => if permit.is_pending() {
                let error = HandshakeError::new(
                    HandshakeCause::Evicted,
                    "the connection was closed without a request: there are too many connections",
                );
                let metrics = &self.transport.0.env.metrics;
                metrics.handshakes.rejected(remote, &error);
            }
        }
    }

    /// Waits for the handshake of an accepted connection. Returns `None` if it fails or takes too long, or if the port
    /// closes.
    async fn finish_handshake(&self, accepted: Accepted) -> Option<BoxIo> {
        let time_limit = self.transport.config().limits.handshake_timeout;
        let handshake = async {
            let timeout_error = |_| {
                let message = format!("no handshake within {}", duration::format(time_limit));
                HandshakeError::new(HandshakeCause::Timeout, message)
            };
            timeout(time_limit, accepted.handshake)
                .await
                .map_err(timeout_error)?
        };
        let failures = &self.transport.0.env.metrics.handshakes;
        let monitored_handshake = failures.watch(accepted.remote, handshake);
        self.shutdown
            .run_until_cancelled(monitored_handshake)
            .await?
            .ok()
    }

    /// Serves a connection. The connection limit treats it as in use during each request, and permanently once it
    /// carries a stream.
    async fn serve(
        self: &Arc<Self>,
        io: BoxIo,
        remote: SocketAddr,
        permit: Option<ConnectionPermit>,
    ) {
        let connection_close = CloseHandle::default();
        let serving = async {
            let requests = self.serve_requests(io, remote, connection_close.clone(), permit);
            match requests.await.map_err(|error| error.to_string())? {
                Some(stream) => match self.with_grace_period(stream.run()).await {
                    Some(result) => result.map_err(|error| error.to_string()),
                    None => Ok(()),
                },
                None => Ok(()),
            }
        };
        // Check for cancellation first. A stream that is blocked on its socket would otherwise not notice that a newer
        // connection has replaced it.
        if let Some(Err(error)) = connection_close.0.run_until_cancelled(serving).await {
            // The peer has closed the connection or does not speak HTTP.
            tracing::debug!(remote = %remote, error, "peer connection ended");
        }
    }

    /// Serves requests with hyper until the connection closes or a stream request is accepted. In the latter case,
    /// returns a writer for the stream. The writer does not use hyper, whose buffers would dominate an idle peer's
    /// memory use.
    async fn serve_requests(
        self: &Arc<Self>,
        io: BoxIo,
        remote: SocketAddr,
        connection_close: CloseHandle,
        permit: Option<ConnectionPermit>,
    ) -> hyper::Result<Option<StreamWriter>> {
        let config = self.transport.config();
        let accepted_stream = Arc::new(Mutex::new(None));
        let port = Arc::clone(self);
        let stream_slot = Arc::clone(&accepted_stream);
        let service = service_fn(move |mut request: Request<HyperBody>| {
            let port = Arc::clone(&port);
            let stream_slot = Arc::clone(&stream_slot);
            let request_guard = permit.as_ref().map(ConnectionPermit::start_request);
            let permit = permit.clone();
            // Only a GET can request a stream.
            if request.method() == Method::GET {
                request.extensions_mut().insert(connection_close.clone());
            }
            let version = request.version();
            async move {
                let _request_guard = request_guard;
                let response = match port.transport.serve(request, remote).await {
                    Ok(response) => response,
                    Err(request) => (port.fallback)(request).await,
                };
                if let Some(permit) = permit.filter(|_| response.body().is_stream()) {
                    permit.activate();
                }
                // HTTP/1.0 has no chunked encoding, so for such a request hyper itself serves the stream until the
                // connection closes.
                if version < Version::HTTP_11 || !response.body().is_stream() {
                    return Ok::<_, !>(response);
                }
                let (head, body) = response.into_parts();
                *stream_slot.lock() = body.into_stream().map(|body| (head.headers, body));
                pending().await
            }
        });
        let mut connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(config.read_timeout)
            .max_header_size(MAX_REQUEST_HEAD_BYTES)
            .max_buf_size(MAX_HTTP_BUFFER_BYTES)
            .title_case_headers(true)
            .serve_connection(
                TokioIo::new(WriteDeadline::new(io, config.write_timeout)),
                service,
            );
        let requests = poll_fn(|cx| {
            if self.shutdown.is_cancelled() {
                // Let the current request finish, and then close the connection.
                Pin::new(&mut connection).graceful_shutdown();
            }
            let result = Pin::new(&mut connection).poll(cx);
            match accepted_stream.lock().take() {
                Some(stream) => Poll::Ready(Ok(Some(stream))),
                None => result.map_ok(|()| None),
            }
        });
        let Some((headers, body)) = self
            .with_grace_period(requests)
            .await
            .transpose()?
            .flatten()
        else {
            return Ok(None);
        };
        // hyper has not written any of the response. Any bytes it read past the request are discarded.
        let io = connection.into_parts().io.into_inner();
        Ok(Some(StreamWriter::new(io, &headers, body)))
    }

    /// Runs `work` to completion, but gives up [`SHUTDOWN_GRACE`] after the port closes.
    async fn with_grace_period<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = pin!(work);
        tokio::select! {
            biased;
            output = work.as_mut() => Some(output),
            () = self.shutdown.cancelled() => timeout(SHUTDOWN_GRACE, work).await.ok(),
        }
    }
}
