//! Stall detection: finds a slow client that holds memory and takes or sends nothing, while others wait for memory.

use std::{
    pin::Pin,
    sync::atomic::AtomicU64,
    task::{Context, Poll, ready},
};

use tokio::time::{Instant, Sleep, sleep};

use super::{Account, MEMORY};

/// Checks within the time after which a client has stalled.
const CHECKS: u32 = 6;

/// The progress of a connection. It tells a call that has stalled from one that waits behind its siblings.
#[derive(Default)]
#[non_exhaustive]
#[doc(hidden)]
pub struct Transfer {
    /// Bytes of large requests that have arrived.
    pub received: AtomicU64,
    /// Counts the writes of pieces, and those of a socket that was full.
    pub writes: AtomicU64,
    /// The count of `writes` when the newest piece was queued of which something is written.
    pub newest_written: AtomicU64,
}

/// Watches the progress of one call or connection. It has a timer only while the client is waited for.
#[derive(Default)]
pub struct Stall {
    watching: Option<Box<StallTimer>>,
}

struct StallTimer {
    timer: Pin<Box<Sleep>>,
    progress: u64,
    /// Checks since the last progress.
    checks: u32,
    /// Waits and refusals of all clients until the last check.
    shortages: u64,
}

impl Stall {
    /// The same as the default.
    #[deprecated = "requests and answers stall after the same time; use `Stall::default`"]
    pub fn of_request() -> Stall {
        Stall::default()
    }

    /// Ready when the client has stalled; the caller then ends its call. `progress` is a number that changes whenever the
    /// client moves, or `None` while nothing waits for the client.
    pub fn poll(
        &mut self,
        account: &Account,
        progress: Option<u64>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let budget = &account.0.budget;
        let interval = budget.options.stall / CHECKS;
        let semaphores = || MEMORY.iter().map(|kind| account.semaphore(*kind));
        let shortages = || semaphores().map(|semaphore| semaphore.shortages()).sum();
        let watching = match (&mut self.watching, progress) {
            (Some(watching), _) => watching,
            (None, None) => return Poll::Pending,
            (none, Some(progress)) => none.insert(Box::new(StallTimer {
                timer: Box::pin(sleep(interval)),
                progress,
                checks: 0,
                shortages: shortages(),
            })),
        };
        loop {
            ready!(watching.timer.as_mut().poll(cx));
            let Some(progress) = progress else {
                self.watching = None;
                return Poll::Pending;
            };
            let has_moved = std::mem::replace(&mut watching.progress, progress) != progress;
            watching.checks = if has_moved { 0 } else { watching.checks + 1 };
            let before = std::mem::replace(&mut watching.shortages, shortages());
            let others_wait = before != watching.shortages || semaphores().any(|g| g.has_waiters());
            if watching.checks >= CHECKS && others_wait {
                budget.stalls.increment(1);
                if budget.stall_logged.is_due() {
                    tracing::warn!(remote = %account.0.remote, "a client has stalled while others wait; ending its call");
                }
                self.watching = None;
                return Poll::Ready(());
            }
            watching.timer.as_mut().reset(Instant::now() + interval);
        }
    }
}
