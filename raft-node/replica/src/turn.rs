//! Members take turns for snapshots that block commands. The apply thread asks for a turn, and the supervisor grants it.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::sync::watch;

/// A snapshot that takes less is written at once: agreeing on a turn costs as much.
pub(crate) const SLOW_MS: u64 = 100;

/// How far a member is with its next snapshot. Other members read it from its report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(crate) enum Stage {
    Idle = 0,
    Wanted = 1,
    /// It writes, unless it now finds another member that has got as far.
    Claimed = 2,
    Granted = 3,
}

pub(crate) struct Turn {
    pub stage: watch::Sender<Stage>,
    /// How long the last snapshot took, rounded up; 0 before the first.
    last_ms: AtomicU64,
}

impl Turn {
    pub(crate) fn new() -> Turn {
        Turn {
            stage: watch::Sender::new(Stage::Idle),
            last_ms: 0.into(),
        }
    }

    /// Whether the snapshot may be written now. If not, it asks for a turn.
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

    /// Returns whether the stage was `from`.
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
