//! One HTTP/2 connection to a member.
//!
//! Invariants: a connection exists only after the member has spoken on it, and ends if the member falls silent during a
//! call. Streams that nobody reads cannot use up its window.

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

use crate::{Config, Error, Result};

/// Most bytes that a member may send on a stream before they are read.
const STREAM_WINDOW_MAX: u32 = 2 << 20;
/// Streams of a connection. The largest window of HTTP/2 has room for all of theirs.
const STREAMS_MAX: usize = 1000;
/// h2 closes a connection at this weight of small frames that nobody has read. The windows bound them already.
const SMALL_FRAMES_BYTES: usize = 1 << 30;
/// Number of times within the interval of pings that a connection is checked for data.
const SILENCE_STEPS: u32 = 10;
/// Time after which the system closes a connection on which nothing is acknowledged.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(60);

pub(crate) struct Connection {
    pub(crate) url: PeerUrl,
    /// Cancelled when calls have left the member because it was silent. Watches then follow them.
    pub(crate) abandoned: CancellationToken,
    /// Set when the member is found without a leader while another member has one. A panic leaves it unset, so
    /// [`Call`](crate::Call) stays unwind safe.
    pub(crate) cut_off: AssertUnwindSafe<OnceCell<()>>,
    requests: SendRequest<Bytes>,
    state: Arc<State>,
    _driver: AbortOnDropHandle<()>,
}

/// The place of a call on a connection, until this is dropped.
pub(crate) struct StreamSlot {
    pub(crate) connection: Arc<Connection>,
    _counted: Arc<()>,
}

#[derive(Default)]
struct State {
    /// Number of times that a call has read data.
    heard: AtomicU64,
    /// Each open call has a clone.
    calls: Arc<()>,
    /// Why the connection has ended.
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
        let io = connector.connect(url, UNACKNOWLEDGED_MAX).await;
        let io = io.map_err(|error| match error.kind() {
            // Go's words, which scripts and etcd's tests look for.
            ErrorKind::ConnectionRefused => "connection refused".into(),
            _ => error.to_string(),
        })?;
        let handshake = Builder::new()
            .initial_window_size(config.response_window.clamp(1, STREAM_WINDOW_MAX))
            .initial_connection_window_size(i32::MAX as u32)
            .data_frame_budget(SMALL_FRAMES_BYTES)
            // h2 counts each late frame of a cancelled call, and by default closes the connection after 1024.
            .max_local_error_reset_streams(None)
            .enable_push(false)
            .handshake(io);
        let (requests, mut frames) = handshake.await.map_err(|error| error.to_string())?;
        let mut pings = frames.ping_pong().ok_or("no pings")?;
        let mut closed = Box::pin(async {
            let ended = frames.await;
            ended.map_or_else(
                |error| error.to_string(),
                |()| "closed by the member".into(),
            )
        });
        // The system accepts connections for a process that hangs.
        tokio::select! {
            biased;
            reason = &mut closed => return Err(reason),
            Ok(_) = pings.ping(Ping::opaque()) => {}
        }
        let state = Arc::new(State::default());
        let of_driver = Arc::clone(&state);
        let times = (config.keepalive_time, config.keepalive_timeout);
        let driver = tokio::spawn(async move {
            let reason = tokio::select! {
                reason = &mut closed => reason,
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

    /// A place for one more call.
    pub(crate) fn slot(self: &Arc<Self>) -> StreamSlot {
        StreamSlot {
            connection: Arc::clone(self),
            _counted: Arc::clone(&self.state.calls),
        }
    }

    pub(crate) fn hear(&self) {
        self.state.heard.fetch_add(1, Relaxed);
    }

    /// Changes whenever the member sends data.
    pub(crate) fn heard(&self) -> u64 {
        self.state.heard.load(Relaxed)
    }

    /// Sends the head of a request.
    pub(crate) async fn open(
        &self,
        path: &str,
        mut headers: HeaderMap,
    ) -> Result<(ResponseFuture, SendStream<Bytes>)> {
        let scheme = if self.url.is_https() { "https" } else { "http" };
        let request = |host| Request::post(format!("{scheme}://{host}{path}")).body(());
        // Only a Unix socket can have a name that no host has.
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

    /// The error of a call that was open. A member tells which calls it has not begun (RFC 9113, section 8.7): h2 reports
    /// its GOAWAY only to those.
    pub(crate) fn failure(&self, error: &h2::Error) -> Error {
        let is_refused = error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM);
        if error.is_remote() && is_refused {
            return self.unsent(error);
        }
        self.broken(error)
    }

    /// The error of a call that the member may have begun.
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

/// Resolves when the member has not answered a ping. Go's server closes an idle connection that is pinged.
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
        // The loop checks often, so the ping follows one interval after the last data.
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
            // On a slow link, the answer waits behind the data.
            if !has_heard() {
                return;
            }
        }
    }
}
