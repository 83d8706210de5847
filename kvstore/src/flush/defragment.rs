//! Defragments on the flush thread, one step at a time between its commits.
//!
//! Invariant: a defragmentation succeeds only after it has freed the rows of every compaction before it. If a reader
//! prevents that, it fails with an [`Obstacle`].

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use transport_core::failpoint;

use super::Background;
use crate::{
    backend::{BackendError, Defragmentation},
    error::FatalError,
};

/// Longest wait of a defragmentation for readers.
const READERS_WAIT_MAX: Duration = Duration::from_secs(60);
/// Delay before a defragmentation that waits looks again.
const POLL: Duration = Duration::from_millis(20);

/// What a defragmentation waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// An [`Image`](crate::Image) or a hash reads an older state of the file.
    #[error("a backup or a snapshot for another member still reads the old pages; try again later")]
    OldPages,
    /// A read, such as an [`Answer`](crate::mvcc::Answer), holds a compaction back.
    #[error(
        "a client still reads a list at a revision before the last compaction; try again later"
    )]
    OldRevision,
    /// A compaction is at work.
    #[error("the last compaction still deletes rows; the defragmentation begins after it")]
    Compaction,
}

/// What the work in the background waits for now.
#[derive(Default)]
pub(crate) struct Obstacles {
    pub of_compaction: Mutex<Option<Obstacle>>,
    pub of_defragmentation: Mutex<Option<Obstacle>>,
}

/// A defragmentation in progress.
pub(super) struct Defragmenting {
    progress: Defragmentation,
    /// The callers that asked before it began, and the last compaction at that time.
    callers: usize,
    compacted: i64,
    began: Instant,
    /// When it last did not wait for readers.
    advanced: Instant,
    is_waiting: bool,
}

impl Defragmenting {
    /// The pause before the next step. The disk rests as long as it worked, because puts need it, too.
    pub(super) fn rest(&self) -> Duration {
        match self.is_waiting {
            true => POLL,
            false => self.progress.disk_time,
        }
    }
}

impl Background {
    /// Does one step of a defragmentation, while no batch is due. Writes continue between the steps. `running` is `None`
    /// before the first step and after the last.
    pub(super) fn defragment(&self, running: &mut Option<Defragmenting>) -> Result<(), FatalError> {
        let run = running.get_or_insert_with(|| self.begin_defragmenting());
        let obstacles = &self.backlog.obstacles;
        let (step, obstacle) = if self.keyspace.finished() < run.compacted {
            let obstacle = obstacles
                .of_compaction
                .lock()
                .or(Some(Obstacle::Compaction));
            (Ok(false), obstacle)
        } else {
            let step = self.backend.defragment(&mut run.progress);
            let is_waiting = run.progress.waits_for_readers();
            (step, is_waiting.then_some(Obstacle::OldPages))
        };
        run.is_waiting = obstacle.is_some();
        let outcome = match (step, obstacle) {
            (Ok(false), None | Some(Obstacle::Compaction)) => {
                run.advanced = Instant::now();
                None
            }
            (Ok(false), Some(reader)) => (run.advanced.elapsed() > READERS_WAIT_MAX)
                .then(|| Err(FatalError::Commit(reader.to_string()))),
            (Ok(true), _) => {
                failpoint!("defragBeforeRename");
                Some(Ok(run.callers))
            }
            // Nothing has changed, so the member can continue.
            (Err(error @ BackendError::Full), _) => Some(Err(self.failure(error))),
            (Err(error), _) => return Err(self.failure(error)),
        };
        *obstacles.of_defragmentation.lock() = obstacle.filter(|_| outcome.is_none());
        // Readers of the old view would keep its pages in use.
        self.publish(0)?;
        if let Some(outcome) = outcome {
            self.metrics.defragmentation.record(run.began.elapsed());
            self.metrics.defragmenting.set(0.0);
            *running = None;
            self.log_sizes("finished defragmenting directory");
            self.backlog.defragmented(outcome);
        }
        Ok(())
    }

    fn begin_defragmenting(&self) -> Defragmenting {
        self.log_sizes("defragmenting");
        self.metrics.defragmenting.set(1.0);
        failpoint!("defragBeforeCopy");
        let mut progress = Defragmentation::patient();
        if self.is_damaged() {
            progress.skip_packing();
        }
        Defragmenting {
            progress: match self.quota() {
                Some(quota) => progress.below(quota),
                None => progress,
            },
            // Counted first, so that `compacted` is not older than any of their requests.
            callers: self.backlog.defragmenting(),
            compacted: self.keyspace.compacted(),
            began: Instant::now(),
            advanced: Instant::now(),
            is_waiting: false,
        }
    }

    fn log_sizes(&self, message: &str) {
        tracing::info!(
            current_db_size_bytes = self.keyspace.sizes.total(),
            current_db_size_in_use_bytes = self.keyspace.sizes.in_use(),
            "{message}"
        );
    }
}
