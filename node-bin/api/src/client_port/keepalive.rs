//! Keepalive by HTTP/2 pings: finds clients that are gone without having closed their connection.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

/// Pings a client that is silent.
pub(super) struct Keepalive {
    /// Silence after which the client is pinged.
    interval: Duration,
    /// Time for its answer.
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

    /// The connection is open, and sends pings.
    pub(super) fn start(&mut self, pings: Option<PingPong>) {
        self.pings = pings;
    }

    /// Ready when the client has not answered a ping. `last_read` is the time at which it was last heard.
    pub(super) fn poll_gone(&mut self, last_read: Instant, cx: &mut Context<'_>) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let pinged_at = self.pinged_at.take();
            if pinged_at.is_some_and(|pinged_at| last_read < pinged_at) {
                return Poll::Ready(());
            }
            let now = Instant::now();
            let mut due = last_read + self.interval;
            if due <= now {
                if let Some(pings) = &mut self.pings {
                    // h2 sends no ping before the answer to the last one was read.
                    let _ = pings.poll_pong(cx);
                    let _ = pings.send_ping(Ping::opaque());
                }
                self.pinged_at = Some(now);
                due = now + self.timeout;
            }
            self.timer.as_mut().reset(due);
        }
    }
}
