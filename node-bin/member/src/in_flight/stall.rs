//! Finds a client that holds memory and takes or sends nothing, while others wait for memory.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::time::{Instant, Sleep, sleep};

use super::{Account, InFlightOptions, MEMORY};

/// Checks within the time after which a client has stalled.
const CHECKS: u32 = 12;

/// Watches the progress of one call or connection. It has a timer only while the client is waited for.
#[derive(Default)]
pub struct Stall {
    watching: Option<Box<Watching>>,
    is_of_request: bool,
}

struct Watching {
    timer: Pin<Box<Sleep>>,
    progress: u64,
    /// Checks since the last progress.
    checks: u32,
    /// Waits and refusals of all clients until the last check.
    shortages: u64,
}

impl Stall {
    /// For a client that sends a request. The default is for one that takes an answer.
    pub fn of_request() -> Stall {
        Stall {
            watching: None,
            is_of_request: true,
        }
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
        let InFlightOptions {
            stall, patience, ..
        } = budget.options;
        let stall = if self.is_of_request {
            stall.min(patience / 2)
        } else {
            stall
        };
        let interval = stall / CHECKS;
        let gates = || MEMORY.iter().map(|kind| account.gate(*kind));
        let shortages = || gates().map(|gate| gate.shortages()).sum();
        let watching = match (&mut self.watching, progress) {
            (Some(watching), _) => watching,
            (None, None) => return Poll::Pending,
            (none, Some(progress)) => none.insert(Box::new(Watching {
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
            let others_wait = before != watching.shortages || gates().any(|g| g.has_waiters());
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
