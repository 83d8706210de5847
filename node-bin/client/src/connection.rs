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
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::FutureExt;
use h2::{
    Ping, PingPong, Reason, SendStream,
    client::{Builder, ResponseFuture, SendRequest},
};
use http::{HeaderMap, HeaderValue, Request, header};
use tokio::{
    sync::OnceCell,
    time::{sleep, timeout},
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::Code;
use transport_http_net::{Connector, PeerUrl};

use crate::{Config, Error, Result, wrong_port};

/// Maximum flow-control window per stream, in bytes.
const STREAM_WINDOW_MAX: u32 = 2 << 20;
/// Maximum number of streams per connection. Their windows together fit in the largest HTTP/2 connection window.
const STREAMS_MAX: usize = 1000;
/// h2 closes a connection once its unread small frames use more memory than this. The limit is high because flow
/// control already bounds those frames.
const SMALL_FRAMES_BYTES: usize = 1 << 30;
/// How many times per keepalive interval the connection is checked for activity.
const SILENCE_STEPS: u32 = 10;
/// How long sent data may remain unacknowledged before the kernel closes the connection.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(60);

pub(crate) struct Connection {
    pub(crate) url: PeerUrl,
    /// Cancelled when the client has failed over because the member was unresponsive. The watches on this connection
    /// then move to another member as well.
    pub(crate) abandoned: CancellationToken,
    /// Set when this member is found to have no leader while another member has one. A panic during that check leaves
    /// the cell unset, so [`Call`](crate::Call) stays unwind safe.
    pub(crate) cut_off: AssertUnwindSafe<OnceCell<()>>,
    requests: SendRequest<Bytes>,
    state: Arc<State>,
    _driver: AbortOnDropHandle<()>,
}

/// A reservation for one stream on a connection, released on drop.
pub(crate) struct StreamSlot {
    pub(crate) connection: Arc<Connection>,
    _counted: Arc<()>,
}

#[derive(Default)]
struct State {
    /// Number of times that any RPC on this connection has received data.
    heard: AtomicU64,
    /// Each open RPC holds a clone of this `Arc`, so its reference count tracks the number of open RPCs.
    calls: Arc<()>,
    /// The reason the connection was closed.
    ended: OnceLock<String>,
}

impl State {
    fn calls(&self) -> usize {
        Arc::strong_count(&self.calls) - 1
    }
}

impl Connection {
    pub(crate) async fn dial(
        connector: &dyn Connector,
        url: &PeerUrl,
        config: &Config,
    ) -> Result<Connection> {
        let limit = config.dial_timeout;
        let dialled = timeout(limit, Connection::greet(connector, url, config)).await;
        let dialled = dialled.unwrap_or_else(|_| Err(format!("no answer within {limit:?}")));
        dialled.map_err(|reason| Error::Connect {
            endpoint: url.as_str().into(),
            reason,
        })
    }

    async fn greet(
        connector: &dyn Connector,
        url: &PeerUrl,
        config: &Config,
    ) -> Result<Connection, String> {
        let certificate_hint = certificate_hint(config);
        let io = connector.connect(url, UNACKNOWLEDGED_MAX).await;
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
            .initial_window_size(config.response_window.clamp(1, STREAM_WINDOW_MAX))
            .initial_connection_window_size(i32::MAX as u32)
            .data_frame_budget(SMALL_FRAMES_BYTES)
            // Disable this limit. h2 counts every frame that arrives for a cancelled stream, and by default closes the
            // connection after 1024 of them.
            .max_local_error_reset_streams(None)
            .enable_push(false)
            .handshake(io);
        let (requests, mut frames) = handshake.await.map_err(|error| describe(&error))?;
        let mut pings = frames.ping_pong().ok_or("no pings")?;
        let mut closed = Box::pin(async move {
            let Err(error) = frames.await else {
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
        let of_driver = Arc::clone(&state);
        let times = (config.keepalive_time, config.keepalive_timeout);
        let driver = tokio::spawn(async move {
            let reason = tokio::select! {
                (reason, _) = &mut closed => reason,
                () = silence(pings, &of_driver, times) => {
                    format!("no answer to a ping within {:?}", times.1)
                }
            };
            of_driver.ended.get_or_init(|| reason);
        });
        Ok(Connection {
            url: url.clone(),
            abandoned: CancellationToken::new(),
            cut_off: AssertUnwindSafe(OnceCell::new()),
            requests,
            state,
            _driver: AbortOnDropHandle::new(driver),
        })
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.ended.get().is_some()
    }

    /// Whether the member has sent a GOAWAY.
    pub(crate) fn is_draining(&self) -> bool {
        let ready = self.requests.clone().ready().now_or_never();
        matches!(ready, Some(Err(error)) if error.is_go_away())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.state.calls()
            >= self
                .requests
                .current_max_send_streams()
                .clamp(1, STREAMS_MAX)
    }

    /// Reserves a stream for one more RPC.
    pub(crate) fn slot(self: &Arc<Self>) -> StreamSlot {
        StreamSlot {
            connection: Arc::clone(self),
            _counted: Arc::clone(&self.state.calls),
        }
    }

    pub(crate) fn hear(&self) {
        self.state.heard.fetch_add(1, Relaxed);
    }

    /// Returns a counter that changes whenever data is received from the member.
    pub(crate) fn heard(&self) -> u64 {
        self.state.heard.load(Relaxed)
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
        opened.map_err(|error| self.unsent(&error))
    }

    /// Converts the h2 error of an open RPC to a client error. A GOAWAY or `REFUSED_STREAM` error means that the member
    /// has not processed the request (RFC 9113, section 8.7), so the request counts as never sent. h2 reports a GOAWAY
    /// only to the streams that the member has not processed.
    pub(crate) fn failure(&self, error: &h2::Error) -> Error {
        let is_refused = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
        if error.is_remote() && is_refused {
            return self.unsent(error);
        }
        self.broken(error)
    }

    /// Builds the error for an RPC that the member may have started to process.
    pub(crate) fn broken(&self, error: &h2::Error) -> Error {
        let reason = self.state.ended.get().cloned();
        Error::Broken(reason.unwrap_or_else(|| error.to_string()))
    }

    fn unsent(&self, error: &h2::Error) -> Error {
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
async fn silence(
    mut pings: PingPong,
    state: &State,
    (interval, pong_timeout): (Duration, Duration),
) {
    let mut heard = 0;
    let mut has_heard = || {
        let now = state.heard.load(Relaxed);
        mem::replace(&mut heard, now) != now
    };
    loop {
        // Check in small steps, so that the ping is sent one interval after the last data arrived.
        let mut silent_steps = 0;
        while silent_steps < SILENCE_STEPS || state.calls() == 0 {
            sleep(interval / SILENCE_STEPS).await;
            silent_steps = if has_heard() {
                0
            } else {
                SILENCE_STEPS.min(silent_steps + 1)
            };
        }
        let mut pong = pin!(pings.ping(Ping::opaque()));
        while timeout(pong_timeout, &mut pong).await.is_err() {
            // On a slow link, the ping response may be queued behind data.
            if !has_heard() {
                return;
            }
        }
    }
}
