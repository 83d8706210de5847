//! The thread that deletes compacted rows from the backend.
//!
//! A compaction begins after the batch with its decision is in the backend, so its rows are there to be deleted. After a
//! restart, an unfinished one is repeated.
//!
//! Invariant: no row is removed that a pinned reader needs. Compactions run in the order of their revisions.

use std::time::{Duration, Instant};

use transport_core::failpoint;

use crate::{
    error::{ApplyError, FatalError},
    flush::{Background, Deletes},
    mvcc::{
        compact::{Job, compact},
        hash::hash_of_compaction,
    },
    pace::Pace,
};

/// Delay before the next attempt while a reader has pinned a lower revision.
const READER_POLL: Duration = Duration::from_millis(10);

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
        if self.config.hash_compactions && job.hash {
            let hash = hash_of_compaction(&self.keyspace, job.previous, job.at, until_closed)?;
            tracing::info!(
                hash = hash.hash,
                revision = hash.revision,
                compact_revision = hash.compact_revision,
                "storing new hash"
            );
            self.keyspace.hashes.store(hash);
        }
        while !self.keyspace.index.raise_floor(job.at) {
            self.pause(READER_POLL)?;
        }
        let rows_per_batch = self.config.compaction_batch_rows;
        let mut began = Instant::now();
        let delete = |batch, rows, is_last: bool| {
            failpoint!("compactAfterAcquiredBatchTxLock");
            self.metrics.compacted(rows, began.elapsed());
            let finished = is_last.then_some(job.at);
            failpoint!("compactBeforeCommitBatch");
            failpoint!("compactBeforeSetFinishedCompact", if is_last);
            let deleted = self.backlog.delete(Deletes { batch, finished });
            deleted.map_err(|_| ApplyError::Interrupted)?;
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

    fn pause(&self, time: Duration) -> Result<(), ApplyError> {
        match self.backlog.pause(time) {
            true => Ok(()),
            false => Err(ApplyError::Interrupted),
        }
    }
}
