//! Deadlines of calls, most of which need no timer.
//!
//! tokio keeps all timers under one lock, which each call would take twice for each deadline. But nearly all calls end
//! long before that. So a call waits for the next tick first, on a list of its thread, and sets a timer only then.
//!
//! Invariant: a call ends at its deadline exactly as with a timer, also while nothing ticks.

use std::{
    future::poll_fn,
    pin::{Pin, pin},
    sync::atomic::{AtomicBool, Ordering::SeqCst},
    task::Poll,
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout_at},
};

use crate::per_thread::PerThread;

/// Time between two ticks. A call of 5 ms sees one with a chance of 1 %.
const TICK: Duration = Duration::from_millis(500);

/// The calls that wait for the next tick.
#[derive(Default)]
pub struct Deadlines {
    is_ticking: AtomicBool,
    ticks: PerThread<Notify>,
}

impl Deadlines {
    /// Ticks until it is dropped.
    pub async fn tick(&self) {
        let ticking = Ticking(self);
        self.is_ticking.store(true, SeqCst);
        loop {
            sleep(TICK).await;
            ticking.wake_calls();
        }
    }

    /// Waits for a call that has begun at about `now`. `None` if it has not ended by `deadline`.
    pub async fn wait<F: Future>(
        &self,
        now: Instant,
        deadline: Instant,
        mut call: Pin<&mut F>,
    ) -> Option<F::Output> {
        // It hears of all ticks from here on, the last one included.
        let mut tick = pin!(self.ticks.own().notified());
        if self.is_ticking.load(SeqCst) && deadline >= now + 2 * TICK {
            let until_tick = poll_fn(|cx| match call.as_mut().poll(cx) {
                Poll::Ready(output) => Poll::Ready(Some(output)),
                Poll::Pending => tick.as_mut().poll(cx).map(|()| None),
            });
            if let Some(output) = until_tick.await {
                return Some(output);
            }
        }
        // Boxed, because the space for it would be part of every call.
        Box::pin(timeout_at(deadline, call)).await.ok()
    }
}

/// Ticks once more when it is dropped.
struct Ticking<'a>(&'a Deadlines);

impl Ticking<'_> {
    fn wake_calls(&self) {
        self.0.ticks.all().for_each(Notify::notify_waiters);
    }
}

impl Drop for Ticking<'_> {
    fn drop(&mut self) {
        self.0.is_ticking.store(false, SeqCst);
        self.wake_calls();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Whether a call of `takes` ms ends within its `limit`, and after how many ms. It begins 100 ms after the ticks, which
    /// end after `ticks` ms.
    async fn outcome(ticks: u64, takes: u64, limit: u64) -> (bool, u128) {
        let (deadlines, ms) = (Deadlines::default(), Duration::from_millis);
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
}
