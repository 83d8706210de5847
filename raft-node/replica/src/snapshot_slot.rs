//! The snapshot slot: a member's permission to write a snapshot that blocks commands. Members take the slot one at a
//! time, so that they do not all block at once. The apply thread requests the slot, and the supervisor task grants it.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use tokio::sync::watch;

/// If the last snapshot took less than this many milliseconds, the next one is written immediately, because negotiating
/// a slot with the other members would take just as long.
pub(crate) const SLOW_SNAPSHOT_MS: u64 = 100;

/// A member's progress in acquiring the slot for its next snapshot. Other members read this from its status report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(crate) enum SlotStage {
    Idle = 0,
    Wanted = 1,
    /// The member will write its snapshot, unless it finds another member that has reached this stage too.
    Claimed = 2,
    Granted = 3,
}

pub(crate) struct SnapshotSlot {
    pub stage: watch::Sender<SlotStage>,
    /// Duration of the last snapshot, rounded up, or 0 before the first one.
    last_duration_ms: AtomicU64,
}

impl SnapshotSlot {
    pub(crate) fn new() -> SnapshotSlot {
        SnapshotSlot {
            stage: watch::Sender::new(SlotStage::Idle),
            last_duration_ms: 0.into(),
        }
    }

    /// Returns whether the snapshot may be written now. If not, requests a slot.
    pub(crate) fn may_write(&self) -> bool {
        let is_allowed = (1..SLOW_SNAPSHOT_MS).contains(&self.last_duration_ms())
            || *self.stage.borrow() == SlotStage::Granted;
        if !is_allowed {
            self.advance(SlotStage::Idle, SlotStage::Wanted);
        }
        is_allowed
    }

    pub(crate) fn record_write(&self, elapsed: Duration) {
        self.last_duration_ms
            .store(elapsed.as_millis() as u64 + 1, Relaxed);
        self.reset();
    }

    pub(crate) fn reset(&self) {
        self.stage
            .send_if_modified(|stage| std::mem::replace(stage, SlotStage::Idle) != SlotStage::Idle);
    }

    /// Changes the stage from `from` to `to`. Returns false if the stage was not `from`.
    pub(crate) fn advance(&self, from: SlotStage, to: SlotStage) -> bool {
        self.stage.send_if_modified(|stage| {
            let is_match = *stage == from;
            if is_match {
                *stage = to;
            }
            is_match
        })
    }

    pub(crate) fn last_duration_ms(&self) -> u64 {
        self.last_duration_ms.load(Relaxed)
    }
}
