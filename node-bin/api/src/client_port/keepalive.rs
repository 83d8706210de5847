//! HTTP/2 keepalive pings, which detect clients that have gone away without closing their connection.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

/// Pings a client that has been silent for too long.
pub(super) struct Keepalive {
    /// How long the client may be silent before it is pinged.
    interval: Duration,
    /// How long to wait for the client's response.
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    pings: Option<PingPong>,
    pinged_at: Option<Instant>,
}

impl Keepalive {
    pub(super) fn new((interval, timeout): (Duration, Duration)) -> Keepalive {
        Keepalive {
            interval,
            timeout,
            timer: Box::pin(sleep(interval)),
            pings: None,
            pinged_at: None,
        }
    }

    /// Enables pings once the HTTP/2 handshake has completed.
    pub(super) fn start(&mut self, pings: Option<PingPong>) {
        self.pings = pings;
    }

    /// Ready when a ping has timed out. `last_read` is when data was last received from the client.
    pub(super) fn poll_timeout(&mut self, last_read: Instant, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let pinged_at = self.pinged_at.take();
            if pinged_at.is_some_and(|pinged_at| last_read < pinged_at) {
                return Poll::Ready(());
            }
            let now = Instant::now();
            let mut deadline = last_read + self.interval;
            if deadline <= now {
                if let Some(pings) = &mut self.pings {
                    // h2 will not send a ping until the previous acknowledgement has been consumed.
                    let _ = pings.poll_pong(cx);
                    let _ = pings.send_ping(Ping::opaque());
                }
                self.pinged_at = Some(now);
                deadline = now + self.timeout;
            }
            self.timer.as_mut().reset(deadline);
        }
    }
}
