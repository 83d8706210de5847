//! A rate limiter driven by tokio's clock. The waiting functions of the `governor` crate are not used, because they run
//! in real time and ignore a paused clock.

use std::{num::NonZeroU32, time::Duration};

use governor::{
    Quota, RateLimiter,
    clock::Clock,
    middleware::NoOpMiddleware,
    state::{InMemoryState, NotKeyed},
};
use tokio::time::{Instant, sleep};

/// Allows one cell (governor's term for a token) per period. At most one burst accumulates while idle.
pub(crate) struct RateLimit {
    clock: TokioClock,
    limiter: RateLimiter<NotKeyed, InMemoryState, TokioClock, NoOpMiddleware<Duration>>,
}

impl RateLimit {
    pub(crate) fn new(period: Duration, burst: NonZeroU32) -> Self {
        // `with_period` returns `None` only for a period of zero.
        let quota = Quota::with_period(period).unwrap_or(Quota::per_second(NonZeroU32::MAX));
        let clock = TokioClock(Instant::now());
        let limiter = RateLimiter::direct_with_clock(quota.allow_burst(burst), clock.clone());
        RateLimit { clock, limiter }
    }

    /// Waits until `cells` are available, which must not exceed the burst size. A canceled wait consumes nothing.
    pub(crate) async fn wait(&self, cells: NonZeroU32) {
        while let Ok(Err(not_until)) = self.limiter.check_n(cells) {
            sleep(not_until.wait_time_from(self.clock.now())).await;
        }
    }
}

/// A clock for `governor` that measures tokio's time elapsed since the given instant.
#[derive(Clone, Debug)]
struct TokioClock(Instant);

impl Clock for TokioClock {
    type Instant = Duration;

    fn now(&self) -> Duration {
        self.0.elapsed()
    }
}
