//! Stall detection: finds clients that hold memory but neither read nor send while other clients wait for memory.

use std::{
    pin::Pin,
    sync::atomic::AtomicU64,
    task::{Context, Poll, ready},
};

use tokio::time::{Instant, Sleep, sleep};

use super::{Account, MEMORY_KINDS};

/// Number of progress checks per stall timeout.
const CHECKS_PER_TIMEOUT: u32 = 6;

/// A connection's progress counters. They distinguish a stalled request from one that is queued behind others on the
/// same connection.
#[derive(Default)]
pub struct TransferProgress {
    /// Bytes of large requests received so far.
    pub received: AtomicU64,
    /// Number of chunk writes, plus writes to a socket that had been full.
    pub writes: AtomicU64,
    /// The value of `writes` at the time a chunk was queued, for the newest chunk that has been at least partly written
    /// to the socket.
    pub newest_written: AtomicU64,
    /// Number of response chunks that are waiting to be written.
    pub unwritten: AtomicU64,
}

/// Monitors the progress of one request or connection. Its timer only runs while the server is waiting for the client.
#[derive(Default)]
pub struct Stall {
    monitor: Option<Box<StallTimer>>,
}

struct StallTimer {
    timer: Pin<Box<Sleep>>,
    progress: u64,
    /// Number of checks since the last progress.
    checks: u32,
    /// Total waits and rejections across all clients, as of the last check.
    shortages: u64,
}

impl Stall {
    /// Returns `Ready` once the client has stalled, after which the request should be canceled. `progress` is a number
    /// that changes whenever the client makes progress, or `None` while the server is not waiting for the client.
    pub fn poll(
        &mut self,
        account: &Account,
        progress: Option<u64>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        let budget = &account.0.budget;
        let interval = budget.options.stall / CHECKS_PER_TIMEOUT;
        let semaphores = || MEMORY_KINDS.iter().map(|kind| account.semaphore(*kind));
        let shortages = || semaphores().map(|semaphore| semaphore.shortages()).sum();
        let monitor = match (&mut self.monitor, progress) {
            (Some(monitor), _) => monitor,
            (None, None) => return Poll::Pending,
            (slot, Some(progress)) => slot.insert(Box::new(StallTimer {
                timer: Box::pin(sleep(interval)),
                progress,
                checks: 0,
                shortages: shortages(),
            })),
        };
        loop {
            ready!(monitor.timer.as_mut().poll(cx));
            let Some(progress) = progress else {
                self.monitor = None;
                return Poll::Pending;
            };
            let has_progressed = std::mem::replace(&mut monitor.progress, progress) != progress;
            monitor.checks = if has_progressed {
                0
            } else {
                monitor.checks + 1
            };
            let previous_shortages = std::mem::replace(&mut monitor.shortages, shortages());
            let has_waiters = previous_shortages != monitor.shortages
                || semaphores().any(|semaphore| semaphore.has_waiters());
            if monitor.checks >= CHECKS_PER_TIMEOUT && has_waiters {
                budget.stalls.increment(1);
                if budget.stall_log_limiter.should_log() {
                    tracing::warn!(remote = %account.0.remote, "a client has stalled while others wait; ending its call");
                }
                self.monitor = None;
                return Poll::Ready(());
            }
            monitor.timer.as_mut().reset(Instant::now() + interval);
        }
    }
}
