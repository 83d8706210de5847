//! A connection's slot under the connection limit, and the ways in which the server closes a connection: at shutdown,
//! when no request arrives, and by eviction.
//!
//! Invariant: an evicted connection stays open for as long as its client keeps accepting a response, unless the server
//! shuts down or the port is for probes.

use std::{
    future::pending,
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use transport_http::{ConnectionPermit, DeliveryState};

use super::{ServerOptions, delivery::TrackedSocket};

/// How long a client that never sent a request has to close its connection after being asked to.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an idle client has to close its connection when it is evicted. This is short because a new connection is
/// waiting to take its place.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(100);
/// How long an evicted client may be silent before it is assumed to have read its last response.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(2);
/// Upper bound on the size of the frames that ask a client to disconnect. Any further output is a response.
const MAX_GOAWAY_BYTES: u64 = 1 << 10;

/// The reason a connection was closed early, for logging.
pub(super) type CloseReason = Box<dyn std::error::Error + Send + Sync>;

pub(super) const NO_REQUEST: &str = "the client sent no request before the deadline";
pub(super) const EVICTED: &str = "closed because there are too many connections";
const STILL_OPEN: &str = "requests were still in progress at the shutdown deadline";

/// A connection's socket, its permit under the connection limit, and its deadlines.
pub(super) struct ConnectionSlot {
    /// Declared before the permit, so that the descriptor is closed before another connection is admitted.
    pub(super) socket: Arc<TrackedSocket>,
    pub(super) permit: ConnectionPermit,
    /// The deadline for the first request.
    pub(super) first_request_deadline: Instant,
    stop: CancellationToken,
    shutdown_timeout: Duration,
}

impl ConnectionSlot {
    pub(super) fn new(
        socket: Arc<TrackedSocket>,
        permit: ConnectionPermit,
        options: &ServerOptions,
        stop: &CancellationToken,
    ) -> ConnectionSlot {
        permit.track_delivery(Arc::<TrackedSocket>::downgrade(&socket));
        ConnectionSlot {
            socket,
            permit,
            first_request_deadline: Instant::now() + options.first_request_deadline,
            // Polling a cancellation token takes its lock. Each connection uses its own child token, so that
            // connections do not contend for one lock.
            stop: stop.child_token(),
            shutdown_timeout: options.shutdown_deadline,
        }
    }

    /// Drives a connection until it closes, or until the grace period after a shutdown or eviction has elapsed.
    /// Dropping the connection terminates its streams.
    pub(super) async fn drive<C, E>(
        &self,
        connection: C,
        shut_down: impl FnOnce(Pin<&mut C>),
    ) -> Result<(), CloseReason>
    where
        C: Future<Output = Result<(), E>>,
        E: Into<CloseReason>,
    {
        let mut connection = pin!(connection);
        let grace = tokio::select! {
            biased;
            result = connection.as_mut() => return result.map_err(Into::into),
            () = self.stop.cancelled() => Some((self.shutdown_timeout, STILL_OPEN)),
            () = self.first_request_timed_out() => Some((GOAWAY_TIMEOUT, NO_REQUEST)),
            () = self.permit.evicted() => None,
        };
        let Some((grace_period, timeout_reason)) = grace else {
            // Boxed so that it does not inflate every connection's future.
            return Box::pin(self.evict(connection, shut_down)).await;
        };
        shut_down(connection.as_mut());
        let mut result = timeout(grace_period, connection.as_mut()).await;
        if result.is_err() && !self.stop.is_cancelled() && self.permit.is_in_use() {
            // A request arrived while we were asking the client to disconnect, so give it time to finish.
            result = timeout(self.shutdown_timeout, connection).await;
        }
        match result {
            Ok(result) => result.map_err(Into::into),
            Err(_) => Err(timeout_reason.into()),
        }
    }

    /// Resolves at the deadline if no request has arrived by then. Otherwise it never resolves.
    async fn first_request_timed_out(&self) {
        sleep_until(self.first_request_deadline).await;
        if !self.permit.is_pending() {
            pending().await
        }
    }

    /// Closes a connection that the limit has chosen for eviction.
    ///
    /// An empty send queue does not prove that the client has its response, which may be in the client's receive buffer
    /// or in a proxy. HTTP/2 provides that proof: the connection ends when the client acknowledges the PING that follows
    /// GOAWAY. Until then, a client that was recently active is given more time.
    async fn evict<C, E>(
        &self,
        mut connection: Pin<&mut C>,
        shut_down: impl FnOnce(Pin<&mut C>),
    ) -> Result<(), CloseReason>
    where
        C: Future<Output = Result<(), E>>,
        E: Into<CloseReason>,
    {
        let delivery = self.permit.delivery();
        if self.permit.is_pending() || delivery == DeliveryState::Overdue {
            return Err(EVICTED.into());
        }
        let before = self.socket.activity();
        shut_down(connection.as_mut());
        // A request may cross the GOAWAY, so a response can start after the connection was chosen.
        let is_delivering = || {
            let written_bytes = self.socket.activity().written_bytes - before.written_bytes;
            (delivery == DeliveryState::InProgress || written_bytes > MAX_GOAWAY_BYTES)
                && self.permit.delivery() == DeliveryState::InProgress
        };
        let is_active = || {
            let active_at = before.sent_at.max(self.socket.activity().read_at);
            self.permit.is_in_use() || active_at.elapsed() < SILENCE_TIMEOUT
        };
        let wait_for_close = async {
            let mut grace_started_at = Instant::now();
            loop {
                if let Ok(result) = timeout(EVICTION_TIMEOUT, connection.as_mut()).await {
                    result.map_err(Into::<CloseReason>::into)?;
                    break;
                }
                if is_delivering() {
                    grace_started_at = Instant::now();
                } else if !is_active() || grace_started_at.elapsed() >= self.shutdown_timeout {
                    return Err::<(), CloseReason>(EVICTED.into());
                }
            }
            while is_delivering() {
                sleep(EVICTION_TIMEOUT).await;
            }
            Ok(())
        };
        let shutdown_timed_out = async {
            self.stop.cancelled().await;
            sleep(self.shutdown_timeout).await;
        };
        tokio::select! {
            biased;
            result = wait_for_close => result,
            () = shutdown_timed_out => Err(STILL_OPEN.into()),
        }
    }
}
