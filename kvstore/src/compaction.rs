//! MVCC compaction: the thread that deletes compacted rows from the backend.
//!
//! A compaction starts only after the batch that schedules it has been committed, so the rows to delete are already in
//! the backend. An unfinished compaction is run again after a restart.
//!
//! Invariant: compactions run in revision order, and never remove a row at a revision that a reader has pinned. When
//! the database is close to its quota, a compaction uses smaller batches or waits for a running backup, so that its own
//! commits do not grow the file past the quota.

use std::time::{Duration, Instant};

use go_fmt::duration;
use transport_core::failpoint;

use crate::{
    backend::{Batch, CommitOutcome},
    cancellation::Cancellation,
    error::{ApplyError, FatalError},
    flush::{Background, BlockReason, Deletes},
    mvcc::{
        GrowthLimit,
        compact::{CompactionJob, compact},
        hash::compaction_hash,
        keyspace::Keyspace,
    },
};

/// Retry interval while a reader has pinned an older revision.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Retry interval while a backup prevents the reuse of pages that are needed to commit the deletes.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Number of retries before the first warning, and between subsequent warnings.
const POLLS_BEFORE_FIRST_WARNING: u64 = 20;
const POLLS_PER_WARNING: u64 = 240;

impl Background {
    /// Runs compactions until the backlog is closed or the backend fails.
    pub(crate) fn compact(&self) -> Result<(), FatalError> {
        let backlog = self.backlog.clone();
        let cancel_on_close = Cancellation::new(move |_| !backlog.is_closing());
        while let Some(job) = self.backlog.next_compaction() {
            let started = Instant::now();
            match self.run_compaction(job, &cancel_on_close) {
                Ok(()) => {}
                // Either the store is closing, or the flush thread has failed and will report the error itself.
                Err(ApplyError::Interrupted) => return Ok(()),
                Err(error) => return Err(FatalError::Read(error.to_string())),
            }
            let elapsed = started.elapsed();
            self.metrics.compaction_finished(elapsed);
            tracing::info!(
                "compact-revision" = job.revision,
                took = %duration::format(elapsed),
                "finished scheduled compaction"
            );
        }
        Ok(())
    }

    fn run_compaction(
        &self,
        job: CompactionJob,
        cancel_on_close: &Cancellation,
    ) -> Result<(), ApplyError> {
        if self.config.hash_compactions && job.hash && !self.is_corrupt() {
            let hash =
                compaction_hash(&self.keyspace, job.previous, job.revision, cancel_on_close)?;
            tracing::info!(
                hash = hash.hash,
                revision = hash.revision,
                compact_revision = hash.compact_revision,
                "storing new hash"
            );
            self.keyspace.hashes.store(hash);
        }
        let Keyspace { index, sizes, .. } = &*self.keyspace;
        let growth = GrowthLimit::new(sizes.in_use(), self.quota());
        while !index.raise_floor_at(job.revision, Instant::now(), growth.allows(sizes.in_use())) {
            self.set_blocker(Some(BlockReason::OldRevision));
            self.sleep(READER_POLL_INTERVAL)?;
        }
        self.set_blocker(None);
        let rows_per_batch = self.config.compaction_batch_rows;
        let mut started = Instant::now();
        let delete = |batch, rows, is_last: bool| {
            failpoint!("compactAfterAcquiredBatchTxLock");
            self.metrics
                .record_compaction_batch(rows, started.elapsed());
            let finished_revision = is_last.then_some(job.revision);
            failpoint!("compactBeforeCommitBatch");
            failpoint!("compactBeforeSetFinishedCompact", if is_last);
            self.delete(&batch, finished_revision)?;
            failpoint!("compactAfterSetFinishedCompact", if is_last);
            failpoint!("compactAfterCommitBatch");
            if !is_last {
                self.sleep(self.config.compaction_pause)?;
            }
            started = Instant::now();
            Ok(())
        };
        compact(
            &self.keyspace,
            job.revision,
            rows_per_batch,
            cancel_on_close,
            delete,
        )
    }

    /// Commits the deletes, splitting them into smaller batches if there is little space left below the quota.
    fn delete(&self, batch: &Batch, finished_revision: Option<i64>) -> Result<(), ApplyError> {
        let mut rest = &batch.ops[..];
        let mut max_rows = batch.len();
        let mut polls = 0;
        while !rest.is_empty() {
            let (chunk, remaining) = rest.split_at(max_rows.min(rest.len()));
            let deletes = Deletes {
                batch: Batch {
                    ops: chunk.to_vec(),
                },
                finished_revision: finished_revision.filter(|_| remaining.is_empty()),
            };
            let outcome = self.backlog.delete(deletes);
            let outcome = outcome.map_err(|_| ApplyError::Interrupted)?;
            self.set_blocker((outcome == CommitOutcome::Held).then_some(BlockReason::OldPages));
            match outcome {
                CommitOutcome::Committed => (rest, max_rows) = (remaining, chunk.len() * 2),
                CommitOutcome::TooLarge => max_rows = chunk.len().div_ceil(2),
                CommitOutcome::Held => {
                    polls += 1;
                    if polls % POLLS_PER_WARNING == POLLS_BEFORE_FIRST_WARNING {
                        tracing::warn!(
                            "compaction is waiting for a snapshot transfer, because continuing would grow the \
                             database beyond its quota; to continue now, cancel that transfer"
                        );
                    }
                    self.sleep(SPACE_POLL_INTERVAL)?;
                }
            }
        }
        Ok(())
    }

    /// Records what the compaction is waiting for, so that a defragmentation can report it.
    fn set_blocker(&self, blocker: Option<BlockReason>) {
        *self.backlog.blockers.compaction.lock() = blocker;
    }

    fn sleep(&self, duration: Duration) -> Result<(), ApplyError> {
        self.backlog.sleep(duration).ok_or(ApplyError::Interrupted)
    }
}
