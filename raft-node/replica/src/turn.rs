//! The snapshot slot (`Turn`): a member's permission to write a snapshot that blocks commands. Members take the slot
//! one at a time, so that they do not all block at once. The apply thread requests the slot, and the supervisor task
//! grants it.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::sync::watch;

/// If the last snapshot took less than this many milliseconds, the next one is written immediately, because negotiating
/// a slot with the other members would take just as long.
pub(crate) const SLOW_MS: u64 = 100;

/// A member's progress in acquiring the slot for its next snapshot. Other members read this from its status report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(crate) enum Stage {
    Idle = 0,
    Wanted = 1,
    /// The member will write its snapshot, unless it finds another member that has reached this stage too.
    Claimed = 2,
    Granted = 3,
}

pub(crate) struct Turn {
    pub stage: watch::Sender<Stage>,
    /// Duration of the last snapshot, rounded up, or 0 before the first one.
    last_ms: AtomicU64,
}

impl Turn {
    pub(crate) fn new() -> Turn {
        Turn {
            stage: watch::Sender::new(Stage::Idle),
            last_ms: 0.into(),
        }
    }

    /// Returns whether the snapshot may be written now. If not, requests a slot.
    pub(crate) fn may_write(&self) -> bool {
        let may = (1..SLOW_MS).contains(&self.last_ms()) || *self.stage.borrow() == Stage::Granted;
        if !may {
            self.advance(Stage::Idle, Stage::Wanted);
        }
        may
    }

    pub(crate) fn has_written(&self, took: Duration) {
        self.last_ms.store(took.as_millis() as u64 + 1, Relaxed);
        self.reset();
    }

    pub(crate) fn reset(&self) {
        self.stage
            .send_if_modified(|stage| std::mem::replace(stage, Stage::Idle) != Stage::Idle);
    }

    /// Changes the stage from `from` to `to`. Returns false if the stage was not `from`.
    pub(crate) fn advance(&self, from: Stage, to: Stage) -> bool {
        self.stage.send_if_modified(|stage| {
            let is_due = *stage == from;
            if is_due {
                *stage = to;
            }
            is_due
        })
    }

    pub(crate) fn last_ms(&self) -> u64 {
        self.last_ms.load(Relaxed)
    }
}
