//! Runs defragmentation on the flush thread, one step at a time between commits.
//!
//! Invariant: a defragmentation only succeeds once it has freed the rows of every earlier compaction. If a reader
//! prevents that, it fails with an [`Obstacle`].

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use transport_core::failpoint;

use super::Background;
use crate::{
    backend::{BackendError, Defragmentation},
    error::FatalError,
};

/// How long a defragmentation waits for readers, in addition to the time that they need to read the file.
const READERS_WAIT: Duration = Duration::from_secs(60);
/// A hash or a snapshot is assumed to read the file at least this fast.
const READ_BYTES_PER_SECOND: u64 = 32 << 20;
/// How often a blocked defragmentation checks whether it can continue.
const POLL: Duration = Duration::from_millis(20);
/// Interval between log messages, because a large database takes many minutes.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The reason that a defragmentation is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Obstacle {
    /// An [`Image`](crate::Image) or a hash computation is reading an older state of the file.
    #[error("a backup or a snapshot for another member still reads the old pages; try again later")]
    OldPages,
    /// A read, such as a streamed [`Answer`](crate::mvcc::Answer), is blocking a compaction.
    #[error(
        "a client still reads a list at a revision before the last compaction; try again later"
    )]
    OldRevision,
    /// A compaction is still running.
    #[error("the last compaction still deletes rows; the defragmentation begins after it")]
    Compaction,
}

/// What the compaction and the defragmentation are currently blocked on.
#[derive(Default)]
pub(crate) struct Obstacles {
    pub of_compaction: Mutex<Option<Obstacle>>,
    pub of_defragmentation: Mutex<Option<Obstacle>>,
}

/// A defragmentation in progress.
pub(super) struct Defragmenting {
    progress: Defragmentation,
    /// Number of defragmentation requests that were pending when this defragmentation started. `compacted` is the
    /// compaction revision at that time.
    callers: usize,
    compacted: i64,
    began: Instant,
    logged: Instant,
    /// The last time that the defragmentation was not blocked by readers.
    advanced: Instant,
    is_waiting: bool,
}

impl Defragmenting {
    /// Returns the pause before the next step. It equals the time that the last step spent on disk I/O, which leaves
    /// the disk free for puts half of the time.
    pub(super) fn rest(&self) -> Duration {
        match self.is_waiting {
            true => POLL,
            false => self.progress.disk_time,
        }
    }
}

impl Background {
    /// Runs one step of a defragmentation. Steps only run when no batch is due, so writes continue between them.
    /// `running` is `None` before the first step and after the last.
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
            (Ok(false), Some(reader)) => (run.advanced.elapsed() > self.readers_wait_max())
                .then(|| Err(FatalError::Commit(reader.to_string()))),
            (Ok(true), _) => {
                failpoint!("defragBeforeRename");
                Some(Ok(run.callers))
            }
            // A full disk leaves the database unchanged, so the member can continue.
            (Err(error @ BackendError::Full), _) => Some(Err(self.failure(error))),
            (Err(error), _) => return Err(self.failure(error)),
        };
        *obstacles.of_defragmentation.lock() = obstacle.filter(|_| outcome.is_none());
        // Publish a new view, because readers of the old view would prevent its pages from being reused.
        self.publish(0)?;
        if let Some(outcome) = outcome {
            self.metrics.defragmentation.record(run.began.elapsed());
            self.metrics.defragmenting.set(0.0);
            *running = None;
            self.log_sizes("finished defragmenting directory");
            self.backlog.defragmented(outcome);
        } else if run.logged.elapsed() >= LOG_INTERVAL {
            run.logged = Instant::now();
            self.log_sizes("defragmentation is in progress");
        }
        Ok(())
    }

    fn readers_wait_max(&self) -> Duration {
        READERS_WAIT + Duration::from_secs(self.keyspace.sizes.total() / READ_BYTES_PER_SECOND)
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
            // Count the requests before reading `compacted`, so that it covers every compaction that preceded one of
            // those requests.
            callers: self.backlog.defragmenting(),
            compacted: self.keyspace.compacted(),
            began: Instant::now(),
            logged: Instant::now(),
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
