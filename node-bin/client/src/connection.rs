//! An HTTP/2 connection to one member.
//!
//! Invariants: a connection counts as established only once the member has responded on it. It is closed if the member
//! stops responding while a request is open. Streams that the application does not read cannot exhaust the connection's
//! flow-control window.

use std::{
    io::ErrorKind,
    mem,
    panic::AssertUnwindSafe,
    pin::pin,
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use go_fmt::duration;
use h2::{
    Ping, PingPong, Reason, SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use http::{HeaderMap, HeaderValue, Request, header};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::Code;
use transport_http_net::{Connector, PeerUrl};

use crate::{Config, Error, Result, monitor::Monitor, wrong_port};

/// Maximum flow-control window per stream, in bytes.
const MAX_STREAM_WINDOW: u32 = 2 << 20;
/// Maximum number of streams per connection. Their windows together fit in the largest HTTP/2 connection window.
const MAX_STREAMS: usize = 1000;
/// h2 closes a connection once its unread small frames use more memory than this. The limit is high because flow
/// control already bounds those frames.
const SMALL_FRAMES_BYTES: usize = 1 << 30;
/// How many times per keepalive interval the connection is checked for activity.
const IDLE_CHECK_STEPS: u32 = 10;
/// How long sent data may remain unacknowledged before the kernel closes the connection.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct Connection {
    pub(crate) url: PeerUrl,
    /// Canceled when the client has failed over because the member was unresponsive. The watches on this connection
    /// then move to another member as well.
    pub(crate) abandoned: CancellationToken,
    /// The monitor that the connection's watches and lease renewals share. A panic cannot leave it inconsistent, so
    /// [`Rpc`](crate::Rpc) stays unwind safe.
    pub(crate) monitor: AssertUnwindSafe<Mutex<Weak<Monitor>>>,
    requests: SendRequest<Bytes>,
    state: Arc<State>,
    _driver: AbortOnDropHandle<()>,
}

/// A reservation for one stream on a connection, released on drop.
pub(crate) struct StreamSlot {
    pub(crate) connection: Arc<Connection>,
    _rpc_ref: Arc<()>,
}

#[derive(Default)]
struct State {
    /// Number of times that any RPC on this connection has received data.
    receive_count: AtomicU64,
    /// Each open RPC holds a clone of this `Arc`, so its reference count tracks the number of open RPCs.
    open_rpcs: Arc<()>,
    /// The reason the connection was closed.
    close_reason: OnceLock<String>,
}

impl State {
    fn open_rpcs(&self) -> usize {
        Arc::strong_count(&self.open_rpcs) - 1
    }
}

impl Connection {
    pub(crate) async fn dial(
        connector: &dyn Connector,
        url: &PeerUrl,
        config: &Config,
    ) -> Result<Connection> {
        let limit = config.dial_timeout;
        let result = timeout(limit, Connection::handshake(connector, url, config)).await;
        let result =
            result.unwrap_or_else(|_| Err(format!("no answer within {}", duration::format(limit))));
        result.map_err(|reason| Error::Connect {
            endpoint: url.as_str().into(),
            reason,
        })
    }

    async fn handshake(
        connector: &dyn Connector,
        url: &PeerUrl,
        config: &Config,
    ) -> Result<Connection, String> {
        let certificate_hint = certificate_hint(config);
        let io = connector.connect(url, TCP_USER_TIMEOUT).await;
        let io = io.map_err(|error| match error.kind() {
            // Use Go's wording, which scripts and etcd's tests match on.
            ErrorKind::ConnectionRefused => "connection refused".into(),
            _ if wrong_port::is_tls_hangup(&error) => {
                format!("{error}; the server probably does not use TLS, so try http://")
            }
            _ if wrong_port::is_tls_rejection(&error) => format!("{error}{certificate_hint}"),
            _ => error.to_string(),
        })?;
        let describe = move |error: &h2::Error| {
            let hint = if is_alert(error) {
                certificate_hint
            } else {
                ""
            };
            format!("{error}{hint}")
        };
        let handshake = Builder::new()
            .initial_window_size(config.response_window.clamp(1, MAX_STREAM_WINDOW))
            .initial_connection_window_size(i32::MAX as u32)
            .data_frame_budget(SMALL_FRAMES_BYTES)
            // Disable this limit. h2 counts every frame that arrives for a canceled stream, and by default closes the
            // connection after 1024 of them.
            .max_local_error_reset_streams(None)
            .enable_push(false)
            .handshake(io);
        let (requests, mut h2_connection) = handshake.await.map_err(|error| describe(&error))?;
        let mut pings = h2_connection.ping_pong().ok_or("no pings")?;
        let mut closed = Box::pin(async move {
            let Err(error) = h2_connection.await else {
                return ("closed by the member".to_owned(), false);
            };
            // A GOAWAY or a TLS alert shows that the port and the scheme are right.
            (describe(&error), error.is_remote() || is_alert(&error))
        });
        // Wait for a ping response, because the kernel accepts connections even for a hung process.
        tokio::select! {
            biased;
            (reason, is_explained) = &mut closed => {
                return Err(if is_explained { reason } else { wrong_port::explain(reason, connector, url).await });
            }
            Ok(_) = pings.ping(Ping::opaque()) => {}
        }
        let state = Arc::new(State::default());
        let driver_state = Arc::clone(&state);
        let interval = config.keepalive_time;
        let pong_timeout = config.keepalive_timeout;
        let driver = tokio::spawn(async move {
            let reason = tokio::select! {
                (reason, _) = &mut closed => reason,
                () = run_keepalive(pings, &driver_state, interval, pong_timeout) => {
                    format!("no answer to a ping within {}", duration::format(pong_timeout))
                }
            };
            driver_state.close_reason.get_or_init(|| reason);
        });
        Ok(Connection {
            url: url.clone(),
            abandoned: CancellationToken::new(),
            monitor: AssertUnwindSafe::default(),
            requests,
            state,
            _driver: AbortOnDropHandle::new(driver),
        })
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.state.close_reason.get().is_some()
    }

    /// Whether the member has sent a GOAWAY.
    pub(crate) fn is_draining(&self) -> bool {
        let ready = self.requests.clone().ready().now_or_never();
        matches!(ready, Some(Err(error)) if error.is_go_away())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.state.open_rpcs()
            >= self
                .requests
                .current_max_send_streams()
                .clamp(1, MAX_STREAMS)
    }

    /// Reserves a stream for one more RPC.
    pub(crate) fn reserve_stream(self: &Arc<Self>) -> StreamSlot {
        StreamSlot {
            connection: Arc::clone(self),
            _rpc_ref: Arc::clone(&self.state.open_rpcs),
        }
    }

    pub(crate) fn record_receive(&self) {
        self.state.receive_count.fetch_add(1, Relaxed);
    }

    /// Returns a counter that changes whenever data is received from the member.
    pub(crate) fn receive_count(&self) -> u64 {
        self.state.receive_count.load(Relaxed)
    }

    /// Opens a stream and sends the request headers.
    pub(crate) async fn open(
        &self,
        path: &str,
        mut headers: HeaderMap,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let scheme = if self.url.is_https() { "https" } else { "http" };
        let request = |host| Request::post(format!("{scheme}://{host}{path}")).body(());
        // The authority can be invalid only if it is a Unix socket path, so fall back to `localhost`.
        let request = request(self.url.authority()).or_else(|_| request("localhost"));
        let mut request =
            request.map_err(|error| Error::status(Code::Internal, error.to_string()))?;
        headers.insert(
            header::CONTENT_TYPE,
            HeaderValue::from_static("application/grpc"),
        );
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        *request.headers_mut() = headers;
        let ready = self.requests.clone().ready().await;
        let opened = ready.and_then(|mut requests| requests.send_request(request, false));
        opened.map_err(|error| self.unsent_error(&error))
    }

    /// Converts the h2 error of an open RPC to a client error. A GOAWAY or `REFUSED_STREAM` error means that the member
    /// has not processed the request (RFC 9113, section 8.7), so the request counts as never sent. h2 reports a GOAWAY
    /// only to the streams that the member has not processed.
    pub(crate) fn rpc_error(&self, error: &h2::Error) -> Error {
        let is_unprocessed = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
        if error.is_remote() && is_unprocessed {
            return self.unsent_error(error);
        }
        self.broken_error(error)
    }

    /// Builds the error for an RPC that the member may have started to process.
    pub(crate) fn broken_error(&self, error: &h2::Error) -> Error {
        let reason = self.state.close_reason.get().cloned();
        Error::Broken(reason.unwrap_or_else(|| error.to_string()))
    }

    fn unsent_error(&self, error: &h2::Error) -> Error {
        Error::Connect {
            endpoint: self.url.as_str().into(),
            reason: error.to_string(),
        }
    }
}

/// Whether TLS has ended the connection. In TLS 1.3, a server can reject a client only after the client's handshake.
fn is_alert(error: &h2::Error) -> bool {
    error
        .get_io()
        .is_some_and(|io| io.kind() == ErrorKind::InvalidData)
}

/// Returns the advice to append to a TLS alert. A custom connector may present a certificate of its own.
fn certificate_hint(config: &Config) -> &'static str {
    if config.tls.is_empty() && config.connector.is_none() {
        "; the server probably requires a client certificate (--cert and --key in etcdctl)"
    } else {
        ""
    }
}

/// Sends keepalive pings, and resolves when one times out. Pings are sent only while an RPC is open, because etcd
/// closes idle connections that ping.
async fn run_keepalive(
    mut pings: PingPong,
    state: &State,
    interval: Duration,
    pong_timeout: Duration,
) {
    let mut receive_count = 0;
    let mut has_received = || {
        let current_count = state.receive_count.load(Relaxed);
        mem::replace(&mut receive_count, current_count) != current_count
    };
    loop {
        // Check in small steps, so that the ping is sent one interval after the last data arrived.
        let mut idle_steps = 0;
        while idle_steps < IDLE_CHECK_STEPS || state.open_rpcs() == 0 {
            sleep(interval / IDLE_CHECK_STEPS).await;
            idle_steps = if has_received() {
                0
            } else {
                IDLE_CHECK_STEPS.min(idle_steps + 1)
            };
        }
        let mut pong = pin!(pings.ping(Ping::opaque()));
        while timeout(pong_timeout, &mut pong).await.is_err() {
            // On a slow link, the ping response may be queued behind data.
            if !has_received() {
                return;
            }
        }
    }
}
