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
const TICKS_IN_A_ROW: usize = 10;

/// Enforces request deadlines using a shared ticker.
#[derive(Default)]
pub struct Deadlines {
    is_ticking: AtomicBool,
    wanted: Notify,
    ticks: PerThread<Notify>,
}

impl Deadlines {
    /// Drives the ticker while there are requests. Runs until the future is dropped.
    pub async fn tick(&self) {
        loop {
            self.wanted.notified().await;
            let ticking = TickGuard(self);
            self.is_ticking.store(true, SeqCst);
            for _ in 0..TICKS_IN_A_ROW {
                sleep(TICK).await;
                ticking.wake_calls();
            }
        }
    }

    /// Awaits `call`, or returns `None` at `deadline`. The caller passes `now` to avoid another clock read.
    pub async fn wait<F: Future>(
        &self,
        now: Instant,
        deadline: Instant,
        mut call: Pin<&mut F>,
    ) -> Option<F::Output> {
        // Register for the tick before checking whether the ticker is running, so that the final tick cannot be missed.
        let mut tick = pin!(self.ticks.own().notified());
        if !self.is_ticking.load(SeqCst) {
            self.wanted.notify_one();
        } else if deadline >= now + 2 * TICK {
            let until_tick = poll_fn(|cx| match call.as_mut().poll(cx) {
                Poll::Ready(output) => Poll::Ready(Some(output)),
                Poll::Pending => tick.as_mut().poll(cx).map(|()| None),
            });
            if let Some(output) = until_tick.await {
                return Some(output);
            }
        }
        // Boxed so that the timer does not enlarge the future of every request.
        Box::pin(timeout_at(deadline, call)).await.ok()
    }
}

/// Wakes all waiting requests when the ticker stops, so that they create their own timers.
struct TickGuard<'a>(&'a Deadlines);

impl TickGuard<'_> {
    fn wake_calls(&self) {
        self.0.ticks.all().for_each(Notify::notify_waiters);
    }
}

impl Drop for TickGuard<'_> {
    fn drop(&mut self) {
        self.0.is_ticking.store(false, SeqCst);
        self.wake_calls();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Runs a call that `takes` some time and has a `limit`. Returns whether it finished, and when the wait ended. The
    /// ticks start 100 ms before the call and stop after `ticks`. All times are in ms.
    async fn outcome(ticks: u64, takes: u64, limit: u64) -> (bool, u128) {
        let deadlines = Deadlines::default();
        let ms = Duration::from_millis;
        deadlines.wanted.notify_one();
        let call = async {
            sleep(ms(100)).await;
            let now = Instant::now();
            let call = pin!(sleep(ms(takes)));
            let ended = deadlines.wait(now, now + ms(limit), call).await;
            (ended.is_some(), now.elapsed().as_millis())
        };
        tokio::join!(timeout(ms(ticks), deadlines.tick()), call).1
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_ends_with_its_result_or_at_its_deadline_whenever_the_ticks_end() {
        for ticks in [0, 200, 700, 20_000] {
            for takes in [1, 399, 401, 6000] {
                assert_eq!(outcome(ticks, takes, 7003).await, (true, takes.into()));
            }
            for limit in [0, 30, 999, 1000, 7003] {
                assert_eq!(outcome(ticks, 9000, limit).await, (false, limit.into()));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn ticks_run_only_for_a_while_after_a_call() {
        let deadlines = Deadlines::default();
        let is_ticking_after = async |time| {
            sleep(time).await;
            deadlines.is_ticking.load(SeqCst)
        };
        let calls = async {
            for _ in 0..2 {
                assert!(!is_ticking_after(TICK * TICKS_IN_A_ROW as u32).await);
                let now = Instant::now();
                let call = pin!(std::future::ready(()));
                deadlines.wait(now, now + 9 * TICK, call).await;
                assert!(is_ticking_after(TICK).await);
            }
        };
        tokio::select! {
            () = deadlines.tick() => unreachable!(),
            () = calls => {}
        }
    }
}
