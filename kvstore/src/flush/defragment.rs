//! Runs defragmentation on the flush thread, one step at a time between commits.
//!
//! Invariant: a defragmentation only succeeds once it has freed the rows of every earlier compaction. If a reader
//! prevents that, it fails with a [`BlockReason`].

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use transport_core::failpoint;

use super::Background;
use crate::{
    backend::{BackendError, Defragmentation},
    error::FatalError,
};

/// How long a defragmentation waits for readers, in addition to the time that they need to read the file.
const READER_TIMEOUT: Duration = Duration::from_secs(60);
/// A hash or a snapshot is assumed to read the file at least this fast.
const READ_BYTES_PER_SECOND: u64 = 32 << 20;
/// How often a blocked defragmentation checks whether it can continue.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between log messages, because a large database takes many minutes.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// The reason that a defragmentation is blocked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BlockReason {
    /// An [`Image`](crate::Image) or a hash computation is reading an older state of the file.
    #[error("a backup or a snapshot for another member still reads the old pages; try again later")]
    OldPages,
    /// A read, such as a [`StreamedResponse`](crate::mvcc::StreamedResponse), is blocking a compaction.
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
pub(crate) struct Blockers {
    pub compaction: Mutex<Option<BlockReason>>,
    pub defragmentation: Mutex<Option<BlockReason>>,
}

/// A defragmentation in progress.
pub(super) struct DefragRun {
    progress: Defragmentation,
    /// Number of defragmentation requests that were pending when this defragmentation started. `compact_revision` is
    /// the compaction revision at that time.
    request_count: usize,
    compact_revision: i64,
    started_at: Instant,
    last_logged_at: Instant,
    /// The last time that the defragmentation was not blocked by readers.
    last_progress_at: Instant,
    is_waiting: bool,
}

impl DefragRun {
    /// Returns the pause before the next step. It equals the time that the last step spent on disk I/O, which leaves
    /// the disk free for puts half of the time.
    pub(super) fn step_delay(&self) -> Duration {
        if self.is_waiting {
            POLL_INTERVAL
        } else {
            self.progress.disk_time
        }
    }
}

impl Background {
    /// Runs one step of a defragmentation. Steps only run when no batch is due, so writes continue between them.
    /// `running` is `None` before the first step and after the last.
    pub(super) fn defragment(&self, running: &mut Option<DefragRun>) -> Result<(), FatalError> {
        let run = running.get_or_insert_with(|| self.start_defragmentation());
        let blockers = &self.backlog.blockers;
        let (step, block_reason) = if self.keyspace.finished_compaction() < run.compact_revision {
            let block_reason = blockers.compaction.lock().or(Some(BlockReason::Compaction));
            (Ok(false), block_reason)
        } else {
            let step = self.backend.defragment(&mut run.progress);
            let is_waiting = run.progress.waits_for_readers();
            (step, is_waiting.then_some(BlockReason::OldPages))
        };
        run.is_waiting = block_reason.is_some();
        let outcome = match (step, block_reason) {
            (Ok(false), None | Some(BlockReason::Compaction)) => {
                run.last_progress_at = Instant::now();
                None
            }
            (Ok(false), Some(reason)) => (run.last_progress_at.elapsed() > self.reader_timeout())
                .then(|| Err(FatalError::Commit(reason.to_string()))),
            (Ok(true), _) => {
                failpoint!("defragBeforeRename");
                Some(Ok(run.request_count))
            }
            // A full disk leaves the database unchanged, so the member can continue.
            (Err(error @ BackendError::Full), _) => Some(Err(self.to_fatal_error(error))),
            (Err(error), _) => return Err(self.to_fatal_error(error)),
        };
        *blockers.defragmentation.lock() = block_reason.filter(|_| outcome.is_none());
        // Publish a new view, because readers of the old view would prevent its pages from being reused.
        self.publish(0)?;
        if let Some(outcome) = outcome {
            self.metrics
                .defragmentation
                .record(run.started_at.elapsed());
            self.metrics.defragmenting.set(0.0);
            *running = None;
            self.log_sizes("finished defragmenting directory");
            self.backlog.complete_defrag_requests(outcome);
        } else if run.last_logged_at.elapsed() >= LOG_INTERVAL {
            run.last_logged_at = Instant::now();
            self.log_sizes("defragmentation is in progress");
        }
        Ok(())
    }

    fn reader_timeout(&self) -> Duration {
        READER_TIMEOUT + Duration::from_secs(self.keyspace.sizes.total() / READ_BYTES_PER_SECOND)
    }

    fn start_defragmentation(&self) -> DefragRun {
        self.log_sizes("defragmenting");
        self.metrics.defragmenting.set(1.0);
        failpoint!("defragBeforeCopy");
        let mut progress = Defragmentation::waiting_for_readers();
        if self.is_corrupt() {
            progress.skip_packing();
        }
        DefragRun {
            progress: match self.quota() {
                Some(quota) => progress.with_limit(quota),
                None => progress,
            },
            // Count the requests before reading the compaction revision, so that it covers every compaction that
            // preceded one of those requests.
            request_count: self.backlog.pending_defrag_requests(),
            compact_revision: self.keyspace.compacted(),
            started_at: Instant::now(),
            last_logged_at: Instant::now(),
            last_progress_at: Instant::now(),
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
