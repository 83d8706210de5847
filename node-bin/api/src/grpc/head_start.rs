//! Very long answers are sent one after the other, as long as their clients are fast.
//!
//! If forty such answers share the cores, all of them end late, and their clients need memory for all at once. In a row,
//! the first one ends forty times sooner and the last one no later.
//!
//! Invariant: a slow client soon loses its turn, and no answer waits longer than [`WAIT_MAX`].

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use node_member::in_flight::{Account, Kind, PIECE_BYTES};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// An answer asks for a turn when this much is sent, and as much is left. So a client that reads nothing takes no turn,
/// and a page of Kubernetes needs none.
pub(super) const FREE_BYTES: usize = 8 << 20;
/// After this time an answer goes on without a turn.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// An answer keeps its turn while it advances by `PACE_BYTES` in each such time: 40 MiB a second.
const PACE_TIME: Duration = Duration::from_millis(50);
const PACE_BYTES: usize = 2 << 20;
/// A faster one may then pause for half a second, as a client does that collects its garbage.
const LEAD_BYTES_MAX: usize = 10 * PACE_BYTES;

/// The turn of an answer. A task holds it, because an answer is not polled while its client pauses.
pub(super) struct HeadStart {
    advanced: Arc<AtomicUsize>,
    _holder: AbortOnDropHandle<()>,
}

impl HeadStart {
    /// Waits until an answer may go on, of which this much is left.
    pub(super) async fn wait(account: &Account, left: usize) -> Option<HeadStart> {
        if left < FREE_BYTES {
            return None;
        }
        let turn = timeout(WAIT_MAX, account.take(Kind::HeadStart, PIECE_BYTES));
        let turn = turn.await.ok()?.ok()?;
        let advanced = Arc::new(AtomicUsize::new(0));
        let seen = Arc::clone(&advanced);
        let holder = tokio::spawn(async move {
            let mut lead = PACE_BYTES;
            while lead >= PACE_BYTES {
                sleep(PACE_TIME).await;
                lead = LEAD_BYTES_MAX.min(lead - PACE_BYTES + seen.swap(0, Relaxed));
            }
            drop(turn);
        });
        Some(HeadStart {
            advanced,
            _holder: AbortOnDropHandle::new(holder),
        })
    }

    /// Notes a piece.
    pub(super) fn advance(&self, bytes: usize) {
        self.advanced.fetch_add(bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use node_member::in_flight::InFlight;
    use tokio::time::Instant;

    use super::*;

    /// How long a new answer waits while all turns are taken by answers that advance by `bytes` in each `PACE_TIME`.
    async fn wait_behind(bytes: usize, length: usize) -> Duration {
        let budget = InFlight::default();
        let mut running = Vec::new();
        while (budget
            .local_account()
            .try_take(Kind::HeadStart, PIECE_BYTES))
        .is_some()
        {
            running.extend(HeadStart::wait(&budget.local_account(), usize::MAX).await);
        }
        let advancing = async {
            loop {
                sleep(PACE_TIME / 5).await;
                running.iter().for_each(|one| one.advance(bytes / 5));
            }
        };
        let (begun, account) = (Instant::now(), budget.local_account());
        tokio::select! {
            _ = HeadStart::wait(&account, length) => begun.elapsed(),
            () = advancing => unreachable!(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_long_answer_waits_and_only_behind_fast_clients() {
        assert_eq!(wait_behind(2 * PACE_BYTES, FREE_BYTES).await, WAIT_MAX);
        assert!(wait_behind(PACE_BYTES / 4, FREE_BYTES).await <= 2 * PACE_TIME);
        assert!(wait_behind(2 * PACE_BYTES, FREE_BYTES - 1).await.is_zero());
    }
}
