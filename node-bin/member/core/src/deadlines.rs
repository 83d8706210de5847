//! Request deadlines that avoid creating a timer per request.
//!
//! tokio keeps all timers under one lock, which is taken twice for each timer. That cost is usually wasted, because
//! nearly all requests finish long before their deadline. A request therefore first waits, in a per-thread list, for a
//! shared periodic tick. It creates a timer only if it is still running at that tick. The ticker stops while the member
//! is idle. A request that finds the ticker stopped creates a timer and restarts the ticker.
//!
//! Invariant: a request times out exactly as it would with its own timer, even if the ticker has stopped.

use std::{
    future::poll_fn,
    mem::DropGuard,
    pin::{Pin, pin},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    task::Poll,
    time::Duration,
};

use node_telemetry::per_thread::PerThread;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

/// The tick interval. A request that takes 5 ms has a 1% chance of seeing a tick.
const TICK: Duration = Duration::from_millis(500);
/// Number of ticks for which the ticker runs after a request has started it.
const TICKS_PER_RUN: usize = 10;

/// Enforces request deadlines using a shared ticker.
#[derive(Default)]
pub struct Deadlines {
    is_ticking: AtomicBool,
    start_ticker: Notify,
    ticks: PerThread<Notify>,
}

impl Deadlines {
    /// Drives the ticker while there are requests. Runs until the future is dropped.
    pub async fn tick(&self) {
        let wake_requests = || self.ticks.all().for_each(Notify::notify_waiters);
        loop {
            self.start_ticker.notified().await;
            // When the ticker stops, the waiting requests must create their own timers.
            let _stop = DropGuard::new((), |()| {
                self.is_ticking.store(false, SeqCst);
                wake_requests();
            });
            self.is_ticking.store(true, SeqCst);
            for _ in 0..TICKS_PER_RUN {
                sleep(TICK).await;
                wake_requests();
            }
        }
    }

    /// Awaits `request`, or returns `None` at `deadline`. The caller passes `now` to avoid another clock read.
    pub async fn wait<F: Future>(
        &self,
        now: Instant,
        deadline: Instant,
        mut request: Pin<&mut F>,
    ) -> Option<F::Output> {
        // Register for the tick before checking whether the ticker is running, so that the final tick cannot be missed.
        let mut tick = pin!(self.ticks.own().notified());
        if !self.is_ticking.load(SeqCst) {
            self.start_ticker.notify_one();
        } else if deadline >= now + 2 * TICK {
            let until_tick = poll_fn(|cx| match request.as_mut().poll(cx) {
                Poll::Ready(output) => Poll::Ready(Some(output)),
                Poll::Pending => tick.as_mut().poll(cx).map(|()| None),
            });
            if let Some(output) = until_tick.await {
                return Some(output);
            }
        }
        // Boxed so that the timer does not enlarge the future of every request.
        Box::pin(timeout_at(deadline, request)).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Runs a request that takes `duration_ms` and times out after `timeout_ms`. Returns whether it finished, and when
    /// the wait ended. The ticker starts 100 ms before the request and stops after `ticker_ms`. All times are in ms.
    async fn run_request(ticker_ms: u64, duration_ms: u64, timeout_ms: u64) -> (bool, u128) {
        let deadlines = Deadlines::default();
        let ms = Duration::from_millis;
        deadlines.start_ticker.notify_one();
        let request = async {
            sleep(ms(100)).await;
            let now = Instant::now();
            let request = pin!(sleep(ms(duration_ms)));
            let result = deadlines.wait(now, now + ms(timeout_ms), request).await;
            (result.is_some(), now.elapsed().as_millis())
        };
        tokio::join!(timeout(ms(ticker_ms), deadlines.tick()), request).1
    }

    #[tokio::test(start_paused = true)]
    async fn request_deadlines_are_exact_no_matter_when_the_deadline_ticker_stops() {
        for ticker_ms in [0, 200, 700, 20_000] {
            for duration_ms in [1, 399, 401, 6000] {
                assert_eq!(
                    run_request(ticker_ms, duration_ms, 7003).await,
                    (true, duration_ms.into())
                );
            }
            for timeout_ms in [0, 30, 999, 1000, 7003] {
                assert_eq!(
                    run_request(ticker_ms, 9000, timeout_ms).await,
                    (false, timeout_ms.into())
                );
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_deadline_ticker_starts_on_a_request_and_stops_when_idle() {
        let deadlines = Deadlines::default();
        let is_ticking_after = async |delay| {
            sleep(delay).await;
            deadlines.is_ticking.load(SeqCst)
        };
        let requests = async {
            for _ in 0..2 {
                assert!(!is_ticking_after(TICK * TICKS_PER_RUN as u32).await);
                let now = Instant::now();
                let request = pin!(std::future::ready(()));
                deadlines.wait(now, now + 9 * TICK, request).await;
                assert!(is_ticking_after(TICK).await);
            }
        };
        tokio::select! {
            () = deadlines.tick() => unreachable!(),
            () = requests => {}
        }
    }
}
