//! HTTP/2 flow control: the windows that a client gets. They are the backpressure on its requests.
//!
//! A narrow window is all that a waiting request holds, but a far client needs a wide one. h2 resizes only all streams of a
//! connection together. Invariant: the windows are wide only while the connection's next large request would not wait, and
//! only for so many connections that a quarter of the budget has room for one wide window of each.

use std::{pin::Pin, sync::Arc, task::Context, time::Duration};

use h2::server::{Builder, Connection};
use node_member::in_flight::{Account, Kind};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Sleep, sleep},
};

use super::outgoing::Piece;

/// The budget has this many narrow windows. A quarter of it is kept for calls that wait, so about 1000 can.
const STREAMS: usize = 4096;
/// Bounds of a narrow window.
const NARROW_BYTES: (usize, usize) = (32 << 10, 1 << 20);
/// A wide window has room for the largest request, by default.
const WIDE_BYTES: u32 = 2 << 20;
/// Time without a large request after which the windows are narrow again.
const WIDE_TIME: Duration = Duration::from_secs(10);
/// Largest window of HTTP/2.
const WINDOW_MAX: usize = i32::MAX as usize;
/// h2 counts up to 256 bytes for each small frame that no call has taken, and closes the connection at this sum. Calls
/// take their frames whenever they run, so this covers one turn of the connection: 260 000 renewals.
const SMALL_FRAMES_BYTES: usize = 64 << 20;

/// The permits for connections with wide windows, in a budget of this size.
pub(super) fn wide_permits(budget: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(budget / 4 / WIDE_BYTES as usize))
}

/// The windows of one connection.
pub(super) struct Windows {
    narrow: u32,
    permits: Arc<Semaphore>,
    /// Held while the windows are wide.
    wide: Option<OwnedSemaphorePermit>,
    /// Runs from the last large request on.
    idle: Option<Pin<Box<Sleep>>>,
}

impl Windows {
    /// Sets the first windows for a budget of this size.
    pub(super) fn new(options: &mut Builder, budget: usize, permits: Arc<Semaphore>) -> Windows {
        let narrow = (budget / STREAMS).clamp(NARROW_BYTES.0, NARROW_BYTES.1) as u32;
        // More than calls can hold before they are refused, so that calls that wait never stop the others.
        let connection = budget.saturating_mul(2).min(WINDOW_MAX);
        options
            .initial_window_size(narrow)
            .initial_connection_window_size(connection as u32)
            .data_frame_budget(SMALL_FRAMES_BYTES);
        Windows {
            narrow,
            permits,
            wide: None,
            idle: None,
        }
    }

    /// Widens or narrows the windows. Call it before each poll of the connection.
    pub(super) fn adjust<T: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connection: &mut Connection<T, Piece>,
        account: &Account,
        cx: &mut Context<'_>,
    ) {
        if !account.is_quiet(Kind::Request) {
            self.idle = Some(Box::pin(sleep(WIDE_TIME)));
        }
        self.idle.take_if(|idle| idle.as_mut().poll(cx).is_ready());
        let is_wanted = self.idle.is_some() && account.has_room(Kind::Request);
        let (bytes, wide) = match (is_wanted, &self.wide) {
            (false, Some(_)) => (self.narrow, None),
            (true, None) => match Arc::clone(&self.permits).try_acquire_owned() {
                Ok(permit) => (WIDE_BYTES, Some(permit)),
                Err(_) => return,
            },
            _ => return,
        };
        // h2 refuses until the client has confirmed the last change, which wakes the connection.
        if connection.set_initial_window_size(bytes).is_ok() {
            self.wide = wide;
        }
    }
}
