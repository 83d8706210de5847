//! MVCC compaction: the thread that deletes compacted rows from the backend.
//!
//! A compaction begins after the batch with its decision is in the backend, so its rows are there to be deleted. After a
//! restart, an unfinished one is repeated.
//!
//! Invariant: no row is removed that a pinned reader needs. Compactions run in the order of their revisions. Near the
//! quota they delete in smaller batches, or wait for a backup, so that they do not fill the file.

use std::time::{Duration, Instant};

use transport_core::failpoint;

use crate::{
    backend::{Batch, Fit},
    cancellation::Pace,
    error::{ApplyError, FatalError},
    flush::{Background, Deletes, Obstacle},
    mvcc::{
        PinTimeouts,
        compact::{Job, compact},
        hash::hash_of_compaction,
    },
};

/// Delay before the next attempt while a reader has pinned a lower revision.
const READER_POLL: Duration = Duration::from_millis(10);
/// Delay before deletes are tried again while a backup holds the pages that they need.
const ROOM_POLL: Duration = Duration::from_millis(250);
/// Polls before the first warning, and between two.
const ROOM_POLLS_QUIET: u64 = 20;
const POLLS_PER_WARNING: u64 = 240;

impl Background {
    /// Carries out compactions until the backlog is closed or the backend fails.
    pub(crate) fn compact(&self) -> Result<(), FatalError> {
        let backlog = self.backlog.clone();
        let until_closed = Pace::new(move |_| !backlog.is_closing());
        while let Some(job) = self.backlog.next_compaction() {
            let began = Instant::now();
            match self.carry_out(job, &until_closed) {
                Ok(()) => {}
                // The store is closing, or the flush thread has failed and reports it.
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
        let timeouts = || PinTimeouts::of(self.keyspace.sizes.total(), self.quota());
        while !(self.keyspace.index).raise_floor_at(job.at, Instant::now(), timeouts()) {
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

    /// Commits the deletes, in as many parts as the room below the quota requires.
    fn delete(&self, batch: &Batch, finished: Option<i64>) -> Result<(), ApplyError> {
        let (mut rest, mut rows_max, mut polls) = (&batch.ops[..], batch.len(), 0);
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
                            "the compaction waits for a backup or a snapshot that is being read, because the file would \
                             pass the quota; end that transfer, or raise --quota-backend-bytes"
                        );
                    }
                    self.pause(ROOM_POLL)?;
                }
            }
        }
        Ok(())
    }

    /// Tells a defragmentation what the compaction waits for.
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
