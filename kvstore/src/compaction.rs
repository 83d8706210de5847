//! MVCC compaction: the thread that deletes compacted rows from the backend.
//!
//! A compaction starts only after the batch that schedules it has been committed, so the rows to delete are already in
//! the backend. An unfinished compaction is run again after a restart.
//!
//! Invariant: compactions run in revision order, and never remove a row at a revision that a reader has pinned. When
//! the database is close to its quota, a compaction uses smaller batches or waits for a running backup, so that its own
//! commits do not grow the file past the quota.

use std::time::{Duration, Instant};

use transport_core::failpoint;

use crate::{
    backend::{Batch, Fit},
    cancellation::Pace,
    error::{ApplyError, FatalError},
    flush::{Background, Deletes, Obstacle},
    mvcc::{
        GrowthLimit,
        compact::{Job, compact},
        hash::hash_of_compaction,
        keyspace::Keyspace,
    },
};

/// Retry interval while a reader has pinned an older revision.
const READER_POLL: Duration = Duration::from_millis(10);
/// Retry interval while a backup prevents the reuse of pages that are needed to commit the deletes.
const ROOM_POLL: Duration = Duration::from_millis(250);
/// Number of retries before the first warning, and between subsequent warnings.
const ROOM_POLLS_QUIET: u64 = 20;
const POLLS_PER_WARNING: u64 = 240;

impl Background {
    /// Runs compactions until the backlog is closed or the backend fails.
    pub(crate) fn compact(&self) -> Result<(), FatalError> {
        let backlog = self.backlog.clone();
        let until_closed = Pace::new(move |_| !backlog.is_closing());
        while let Some(job) = self.backlog.next_compaction() {
            let began = Instant::now();
            match self.carry_out(job, &until_closed) {
                Ok(()) => {}
                // Either the store is closing, or the flush thread has failed and will report the error itself.
                Err(ApplyError::Interrupted) => return Ok(()),
                Err(error) => return Err(FatalError::Read(error.to_string())),
            }
            let took = began.elapsed();
            self.metrics.compaction_finished(took);
            tracing::info!(
                "compact-revision" = job.at,
                ?took,
                "finished scheduled compaction"
            );
        }
        Ok(())
    }

    fn carry_out(&self, job: Job, until_closed: &Pace) -> Result<(), ApplyError> {
        if self.config.hash_compactions && job.hash && !self.is_damaged() {
            let hash = hash_of_compaction(&self.keyspace, job.previous, job.at, until_closed)?;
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
        while !index.raise_floor_at(job.at, Instant::now(), growth.allows(sizes.in_use())) {
            self.note(Some(Obstacle::OldRevision));
            self.pause(READER_POLL)?;
        }
        self.note(None);
        let rows_per_batch = self.config.compaction_batch_rows;
        let mut began = Instant::now();
        let delete = |batch, rows, is_last: bool| {
            failpoint!("compactAfterAcquiredBatchTxLock");
            self.metrics.compacted(rows, began.elapsed());
            let finished = is_last.then_some(job.at);
            failpoint!("compactBeforeCommitBatch");
            failpoint!("compactBeforeSetFinishedCompact", if is_last);
            self.delete(&batch, finished)?;
            failpoint!("compactAfterSetFinishedCompact", if is_last);
            failpoint!("compactAfterCommitBatch");
            if !is_last {
                self.pause(self.config.compaction_pause)?;
            }
            began = Instant::now();
            Ok(())
        };
        compact(&self.keyspace, job.at, rows_per_batch, until_closed, delete)
    }

    /// Commits the deletes, splitting them into smaller batches if there is little space left below the quota.
    fn delete(&self, batch: &Batch, finished: Option<i64>) -> Result<(), ApplyError> {
        let mut rest = &batch.ops[..];
        let mut rows_max = batch.len();
        let mut polls = 0;
        while !rest.is_empty() {
            let (now, later) = rest.split_at(rows_max.min(rest.len()));
            let deletes = Deletes {
                batch: Batch { ops: now.to_vec() },
                finished: finished.filter(|_| later.is_empty()),
            };
            let fit = self.backlog.delete(deletes);
            let fit = fit.map_err(|_| ApplyError::Interrupted)?;
            self.note((fit == Fit::Held).then_some(Obstacle::OldPages));
            match fit {
                Fit::Committed => (rest, rows_max) = (later, now.len() * 2),
                Fit::TooLarge => rows_max = now.len().div_ceil(2),
                Fit::Held => {
                    polls += 1;
                    if polls % POLLS_PER_WARNING == ROOM_POLLS_QUIET {
                        tracing::warn!(
                            "compaction is waiting for a snapshot transfer, because continuing would grow the \
                             database beyond its quota; to continue now, cancel that transfer"
                        );
                    }
                    self.pause(ROOM_POLL)?;
                }
            }
        }
        Ok(())
    }

    /// Records what the compaction is waiting for, so that a defragmentation can report it.
    fn note(&self, obstacle: Option<Obstacle>) {
        *self.backlog.obstacles.of_compaction.lock() = obstacle;
    }

    fn pause(&self, time: Duration) -> Result<(), ApplyError> {
        match self.backlog.pause(time) {
            true => Ok(()),
            false => Err(ApplyError::Interrupted),
        }
    }
}
