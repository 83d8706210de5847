//! Reads a request body with deadlines.

use std::{io, time::Duration};

use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout};

use super::response_body::PeerBody;
use crate::config::Limits;

/// A request body that fails if its sender is silent for too long, or slower than
/// [`Limits::body_progress_bytes`](crate::Limits::body_progress_bytes) per window.
///
/// Only time spent waiting for the sender counts. Local disk time does not.
pub(crate) struct TimedBody {
    body: PeerBody,
    idle_timeout: Duration,
    progress: BodyProgress,
}

/// Bytes received and time waited in the current window.
struct BodyProgress {
    bytes_min: u64,
    window: Duration,
    bytes: u64,
    waited: Duration,
}

impl BodyProgress {
    /// Records a chunk of `bytes` and the time spent waiting for it. Returns whether the sender meets the minimum rate.
    fn add(&mut self, bytes: usize, waited: Duration) -> bool {
        self.bytes += bytes as u64;
        self.waited += waited;
        if self.waited < self.window {
            return true;
        }
        let is_fast_enough = self.bytes >= self.bytes_min;
        self.bytes = 0;
        self.waited = Duration::ZERO;
        is_fast_enough
    }
}

fn too_slow(message: &'static str) -> Option<io::Result<Bytes>> {
    Some(Err(io::Error::new(io::ErrorKind::TimedOut, message)))
}

impl TimedBody {
    /// Wraps `body`, allowing the sender to be silent for at most `idle_timeout`.
    pub(crate) fn new(body: PeerBody, limits: &Limits, idle_timeout: Duration) -> Self {
        TimedBody {
            body,
            idle_timeout,
            progress: BodyProgress {
                bytes_min: limits.body_progress_bytes,
                window: limits.body_progress_window,
                bytes: 0,
                waited: Duration::ZERO,
            },
        }
    }

    /// Returns the next chunk, or `None` at the end of a complete body.
    pub(crate) async fn chunk(&mut self) -> Option<io::Result<Bytes>> {
        loop {
            let started = Instant::now();
            let frame = match timeout(self.idle_timeout, self.body.frame()).await {
                Ok(frame) => frame?,
                Err(_) => return too_slow("the peer stopped sending the request body"),
            };
            match frame.map(http_body::Frame::into_data) {
                Ok(Ok(data)) if self.progress.add(data.len(), started.elapsed()) => {
                    return Some(Ok(data));
                }
                Ok(Ok(_)) => return too_slow("the peer is sending the request body too slowly"),
                // Trailers are ignored.
                Ok(Err(_)) => {}
                Err(error) => {
                    return Some(Err(io::Error::new(io::ErrorKind::UnexpectedEof, error)));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_body_must_deliver_a_minimum_number_of_bytes_per_time_window() {
        let mut progress = BodyProgress {
            bytes_min: 100,
            window: Duration::from_secs(10),
            bytes: 0,
            waited: Duration::ZERO,
        };
        let second = Duration::from_secs(1);
        assert!((0..9).all(|_| progress.add(11, second)));
        assert!(progress.add(1, second), "100 in 10 s");
        assert!((0..9).all(|_| progress.add(11, second)));
        assert!(!progress.add(0, second), "99 in 10 s");
        // A fast sender never reaches the end of a window.
        assert!((0..1000).all(|_| progress.add(1 << 20, Duration::ZERO)));
    }
}
