//! HTTP/2 flow-control windows, which apply backpressure to a client's requests.
//!
//! A narrow window limits how much memory a waiting request can hold, but a high-latency client needs a wide one for
//! throughput. h2 can only resize the windows of all streams on a connection together.
//!
//! Invariant: a connection's windows are wide only while its next large request would be admitted without waiting. The
//! number of connections with wide windows is limited, so that one wide window per connection adds up to at most a
//! quarter of the in-flight memory budget.

use std::{pin::Pin, sync::Arc, task::Context, time::Duration};

use h2::server::{Builder, Connection};
use node_admission::in_flight::{Account, Kind};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Sleep, sleep},
};

use super::outgoing::Chunk;

/// The size of a narrow window is the in-flight memory budget divided by this number. A quarter of the budget is set
/// aside for waiting requests, so about 1000 requests can wait at once.
const NARROW_WINDOW_DIVISOR: usize = 4096;
/// Minimum and maximum size of a narrow window.
const NARROW_WINDOW_BYTES: (usize, usize) = (32 << 10, 1 << 20);
/// Size of a wide window, which fits the largest request allowed by default.
const WIDE_WINDOW_BYTES: u32 = 2 << 20;
/// How long after the last large request the windows become narrow again.
const WIDE_WINDOW_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum window size that HTTP/2 allows.
const MAX_WINDOW: usize = i32::MAX as usize;
/// Limit on the memory for unread small frames. h2 counts up to 256 bytes for each such frame, and closes the
/// connection when the total reaches this limit. RPCs consume their frames whenever they run, so the limit only has to
/// cover the frames read in one poll of the connection. It is enough for 260,000 lease renewals.
const SMALL_FRAMES_BYTES: usize = 64 << 20;

/// Creates the semaphore that limits how many connections may have wide windows, given the size of the budget.
pub(super) fn wide_window_permits(budget: usize) -> Arc<Semaphore> {
    Arc::new(Semaphore::new(budget / 4 / WIDE_WINDOW_BYTES as usize))
}

/// The flow-control windows of one connection.
pub(super) struct Windows {
    narrow_bytes: u32,
    permits: Arc<Semaphore>,
    /// Held while the windows are wide.
    wide_permit: Option<OwnedSemaphorePermit>,
    /// Fires when the windows should become narrow again. Every large request restarts it.
    idle_timer: Option<Pin<Box<Sleep>>>,
}

impl Windows {
    /// Sets the initial window sizes, given the size of the budget.
    pub(super) fn new(options: &mut Builder, budget: usize, permits: Arc<Semaphore>) -> Windows {
        let narrow_bytes = (budget / NARROW_WINDOW_DIVISOR)
            .clamp(NARROW_WINDOW_BYTES.0, NARROW_WINDOW_BYTES.1) as u32;
        // Make the connection-level window larger than the data that waiting requests can buffer before they are
        // rejected. That way, waiting requests never block the connection's other requests.
        let connection_window = budget.saturating_mul(2).min(MAX_WINDOW);
        options
            .initial_window_size(narrow_bytes)
            .initial_connection_window_size(connection_window as u32)
            .data_frame_budget(SMALL_FRAMES_BYTES);
        Windows {
            narrow_bytes,
            permits,
            wide_permit: None,
            idle_timer: None,
        }
    }

    /// Widens or narrows the windows. Call it before each poll of the connection.
    pub(super) fn adjust<T: AsyncRead + AsyncWrite + Unpin>(
        &mut self,
        connection: &mut Connection<T, Chunk>,
        account: &Account,
        cx: &mut Context<'_>,
    ) {
        if !account.is_quiet(Kind::Request) {
            self.idle_timer = Some(Box::pin(sleep(WIDE_WINDOW_IDLE_TIMEOUT)));
        }
        self.idle_timer
            .take_if(|idle_timer| idle_timer.as_mut().poll(cx).is_ready());
        let wants_wide = self.idle_timer.is_some() && account.has_capacity(Kind::Request);
        let (bytes, wide_permit) = match (wants_wide, &self.wide_permit) {
            (false, Some(_)) => (self.narrow_bytes, None),
            (true, None) => match Arc::clone(&self.permits).try_acquire_owned() {
                Ok(permit) => (WIDE_WINDOW_BYTES, Some(permit)),
                Err(_) => return,
            },
            _ => return,
        };
        // h2 rejects a new window size until the client has acknowledged the previous one. That acknowledgement wakes
        // the connection, so we will try again.
        if connection.set_initial_window_size(bytes).is_ok() {
            self.wide_permit = wide_permit;
        }
    }
}
