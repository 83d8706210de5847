//! The HTTP/2 windows that a client gets. They follow the budget.
//!
//! h2 cannot widen the window of one stream, and it can lose an update when all are narrowed. So they never change.

use h2::server::Builder;

/// Bounds of the window of a stream. It is what a large request holds while it waits, and what it sends in a round trip.
const STREAM_BYTES: (usize, usize) = (32 << 10, 1 << 20);
/// The budget has this many windows of streams. Nearly half of it is for calls that wait, so about 1700 can.
const STREAMS: usize = 4096;
/// A smaller budget has down to this many, as long as that keeps them at `USUAL_BYTES`. With less, a distant client needs
/// many seconds for one large put.
const STREAMS_MIN: usize = 1024;
const USUAL_BYTES: usize = 128 << 10;
/// Largest window of HTTP/2.
const WINDOW_MAX: usize = i32::MAX as usize;
/// h2 counts up to 256 bytes for each small frame that no call has taken, and closes the connection at this sum. Calls
/// take their frames whenever they run, so this covers one turn of the connection: 260 000 renewals.
const SMALL_FRAMES_BYTES: usize = 64 << 20;

/// Sets the windows for a budget of this size.
pub(super) fn set(options: &mut Builder, budget: usize) {
    let stream = (budget / STREAMS).max(USUAL_BYTES.min(budget / STREAMS_MIN));
    let stream = stream.clamp(STREAM_BYTES.0, STREAM_BYTES.1);
    // More than calls can hold before they are refused, so that calls that wait never stop the others.
    let connection = budget.saturating_mul(2).min(WINDOW_MAX);
    options
        .initial_window_size(stream as u32)
        .initial_connection_window_size(connection as u32)
        .data_frame_budget(SMALL_FRAMES_BYTES);
}
