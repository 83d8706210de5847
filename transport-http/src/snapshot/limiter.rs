//! Bandwidth limiting for outgoing snapshots.

use std::{num::NonZeroU32, time::Duration};

use tokio::sync::Mutex;
use transport_core::frame::block::BLOCK_BYTES_MAX;

use crate::rate_limit::RateLimit;

const MIN_CHUNK_BYTES: u64 = 4 << 10;
/// Minimum number of chunks per second. Chunks shrink at low rates, because the receiver gives up if nothing arrives
/// within its read timeout.
const CHUNKS_PER_SECOND: u64 = 4;
/// Number of bytes per rate limiter token. A token per byte would be inaccurate, because `governor` rounds the time per
/// token to nanoseconds.
const CELL_BYTES: u64 = 1 << 10;
/// A timer may fire up to `1 / TIMER_SLACK_DIVISOR` seconds late without reducing throughput.
const TIMER_SLACK_DIVISOR: u64 = 100;

/// Limits the bytes per second of all snapshots together, so that they leave room for heartbeats and appends.
///
/// Invariant: over any interval, the bytes sent exceed the rate by at most one chunk plus 10 ms worth of data.
pub(crate) struct SnapshotLimiter {
    /// The rate limiter, or `None` if there is no limit. The lock makes concurrent snapshots take turns.
    rate_limit: Option<Mutex<RateLimit>>,
    /// Size of the chunks in which a database is read and sent.
    pub(crate) chunk_bytes: usize,
}

impl SnapshotLimiter {
    /// Creates a limiter. A rate of 0 means no limit.
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        let chunk_bytes = match bytes_per_second {
            0 => BLOCK_BYTES_MAX as u64,
            rate => (rate / CHUNKS_PER_SECOND).clamp(MIN_CHUNK_BYTES, BLOCK_BYTES_MAX as u64),
        };
        let rate_limit = (bytes_per_second > 0).then(|| {
            let period = Duration::from_secs_f64(CELL_BYTES as f64 / bytes_per_second as f64);
            RateLimit::new(
                period,
                cells(chunk_bytes + bytes_per_second / TIMER_SLACK_DIVISOR),
            )
        });
        SnapshotLimiter {
            rate_limit: rate_limit.map(Mutex::new),
            chunk_bytes: (chunk_bytes - chunk_bytes % CELL_BYTES) as usize,
        }
    }

    /// Waits until a chunk of this size may be sent.
    pub(crate) async fn wait(&self, bytes: usize) {
        if let Some(rate_limit) = &self.rate_limit {
            rate_limit.lock().await.wait(cells(bytes as u64)).await;
        }
    }
}

fn cells(bytes: u64) -> NonZeroU32 {
    let cells = u32::try_from(bytes.div_ceil(CELL_BYTES)).unwrap_or(u32::MAX);
    NonZeroU32::new(cells).unwrap_or(NonZeroU32::MIN)
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, advance};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn snapshots_share_the_rate_limit_and_burst_is_at_most_one_chunk() {
        for rate in [100 << 10, 400 << 20] {
            let limiter = SnapshotLimiter::new(rate);
            advance(Duration::from_secs(60)).await;
            let started = Instant::now();
            let send = || async {
                for _ in 0..5 * rate / limiter.chunk_bytes as u64 {
                    limiter.wait(limiter.chunk_bytes).await;
                }
                started.elapsed().as_millis()
            };
            let (first_ms, second_ms) = tokio::join!(send(), send());
            let is_in_range = |elapsed_ms| (9200..10_100).contains(&elapsed_ms);
            assert!(
                is_in_range(first_ms) && is_in_range(second_ms),
                "{first_ms} {second_ms}"
            );
        }
    }

    #[test]
    fn chunk_size_scales_with_the_rate_limit() {
        for (rate, bytes) in [
            (0, 256 << 10),
            (1, 4 << 10),
            (100 << 10, 25 << 10),
            (u64::MAX, 256 << 10),
        ] {
            assert_eq!(SnapshotLimiter::new(rate).chunk_bytes, bytes, "{rate}");
        }
    }
}
