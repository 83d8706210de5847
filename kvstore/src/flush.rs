//! Batched backend commits (write-behind): the thread that writes applied changes to the backend.
//!
//! The apply thread adds its changes to the [`Backlog`], whose size in bytes is bounded. The flush thread commits them
//! in batches and publishes a new view after each commit. A batch always ends on an entry boundary and records that
//! [`Position`](crate::position::Position). After a crash, exactly the entries after that position must be reapplied.
//! [`policy`] decides when a batch is committed.
//!
//! Invariant: batches are committed in order, and `durable_index` only advances to a batch's index after the batch has been
//! committed. A commit is retried only if the disk was full, which leaves the database unchanged. After any other error
//! the on-disk state is unknown, so the thread stops and reports the error.

mod backlog;
mod commit;
mod defragment;
mod policy;
mod row_cache;

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::*},
    },
    time::{Duration, Instant},
};

use transport_core::failpoint;

pub(crate) use self::backlog::{Backlog, Deletes};
use self::{
    backlog::{Pending, Work},
    defragment::DefragRun,
    row_cache::cache_rows,
};
pub use self::{commit::PendingCommit, defragment::BlockReason};
use crate::{
    backend::{Backend, BackendError, Batch, CommitOutcome},
    config::StoreConfig,
    error::FatalError,
    metrics::StoreMetrics,
    mvcc::{keyspace::Keyspace, tombstones::Tombstones},
    quota::Quota,
};

/// Interval between commit attempts while the disk is full.
const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Number of failed commit attempts between log messages, so that a full disk is logged once a minute.
const ATTEMPTS_PER_LOG: u32 = 60;

/// The state shared by a store's background threads.
pub(crate) struct Background {
    pub config: Arc<StoreConfig>,
    pub backend: Arc<dyn Backend>,
    pub keyspace: Arc<Keyspace>,
    pub backlog: Arc<Backlog>,
    pub durable_index: Arc<AtomicU64>,
    pub metrics: Arc<StoreMetrics>,
}

impl Background {
    /// Commits batches until the backlog is closed or a commit fails.
    pub(crate) fn flush(&self) -> Result<(), FatalError> {
        let result = self.run_flush_loop();
        self.backlog
            .complete_defrag_requests(Err(FatalError::Closed));
        result
    }

    fn run_flush_loop(&self) -> Result<(), FatalError> {
        let mut defragmentation = None;
        let mut next_step_at = Instant::now();
        while let Some(work) = self.backlog.next_work(next_step_at) {
            match work {
                Work::Commit(pending) => self.commit(pending)?,
                Work::Defragment => {
                    self.defragment(&mut defragmentation)?;
                    let delay = defragmentation.as_ref().map(DefragRun::step_delay);
                    next_step_at = Instant::now() + delay.unwrap_or_default();
                }
            }
        }
        Ok(())
    }

    /// Commits one batch and publishes a view that contains it.
    fn commit(&self, mut pending: Pending) -> Result<(), FatalError> {
        failpoint!("commitBeforePreCommitHook");
        if let Some(position) = &pending.position {
            position.write(&mut pending.batch);
        }
        failpoint!("commitAfterPreCommitHook");
        failpoint!("compactBeforeCommitScheduledCompact", if !pending.jobs.is_empty());
        let started = Instant::now();
        let delete_outcome = match &mut pending.deletes {
            deletes if !pending.tombstones.is_empty() => {
                self.write_packed(&pending.batch, &pending.tombstones)?;
                let write = |deletes: &Deletes| {
                    self.write(&deletes.batch, self.quota(), deletes.batch.len() > 1)
                };
                deletes.as_ref().map(write).transpose()?
            }
            Some(deletes) => Some(self.write_with_deletes(&mut pending.batch, &mut deletes.batch)?),
            None => self.write(&pending.batch, None, false).map(|_| None)?,
        };
        failpoint!("compactAfterCommitScheduledCompact", if !pending.jobs.is_empty());
        self.metrics.record_commit(started.elapsed());
        cache_rows(&self.keyspace, pending.revision);
        self.publish(pending.revision)?;
        if let Some(position) = &pending.position {
            self.durable_index.store(position.index, Release);
        }
        if let Some(revision) = pending
            .deletes
            .and_then(|deletes| deletes.finished_revision)
            && delete_outcome == Some(CommitOutcome::Committed)
        {
            self.keyspace.finish_compaction(revision);
        }
        self.backlog.mark_committed(pending.jobs, delete_outcome);
        self.backlog.update_metrics(&self.metrics);
        Ok(())
    }

    /// Returns whether a read has detected corruption. If so, background work that reads all rows would hit the same
    /// corruption and make the store fail.
    pub(crate) fn is_corrupt(&self) -> bool {
        self.keyspace.read_states.load().corruption.is_set()
    }

    /// Returns the quota in bytes.
    pub(crate) fn quota(&self) -> Option<u64> {
        Quota::new(self.config.quota_bytes).limit()
    }

    /// Commits a batch, together with a compaction's deletes if they fit below the quota.
    fn write_with_deletes(
        &self,
        batch: &mut Batch,
        deletes: &mut Batch,
    ) -> Result<CommitOutcome, FatalError> {
        let applied_ops = batch.len();
        batch.ops.append(&mut deletes.ops);
        let outcome = self.write(batch, self.quota(), batch.len() > 1)?;
        if outcome == CommitOutcome::Committed || applied_ops == 0 {
            return Ok(outcome);
        }
        // The combined batch did not fit. The applied changes cannot wait, but the deletes must also make progress, so
        // commit the two separately.
        deletes.ops = batch.ops.split_off(applied_ops);
        self.write(batch, None, false)?;
        self.write(deletes, self.quota(), deletes.len() > 1)
    }

    /// Commits a batch and its packed tombstones atomically. If the disk is full, this waits for free space.
    fn write_packed(
        &self,
        batch: &Batch,
        runs: &[Arc<Tombstones>],
    ) -> Result<CommitOutcome, FatalError> {
        let part = |index: usize| {
            // The commit time grows with the size of the delete, so a long commit does not imply a stalled disk.
            self.backlog.record_progress();
            runs[index].to_batch()
        };
        self.retry_while_full(false, || {
            self.backend.commit_parts(batch, runs.len(), &part)?;
            Ok(CommitOutcome::Committed)
        })
    }

    /// Commits a batch if the file stays below `limit`. If the disk is full, this waits for free space. With
    /// `may_split`, it returns `CommitOutcome::TooLarge` instead, so that the caller can split the batch: a few deletes may still
    /// fit, and free up pages for the next ones.
    fn write(
        &self,
        batch: &Batch,
        limit: Option<u64>,
        may_split: bool,
    ) -> Result<CommitOutcome, FatalError> {
        self.retry_while_full(may_split, || match limit {
            Some(limit) => self.backend.commit_below(batch, limit),
            None => self
                .backend
                .commit(batch)
                .map(|()| CommitOutcome::Committed),
        })
    }

    fn retry_while_full(
        &self,
        may_split: bool,
        commit: impl Fn() -> Result<CommitOutcome, BackendError>,
    ) -> Result<CommitOutcome, FatalError> {
        let mut attempts = 0u32;
        loop {
            failpoint!("beforeCommit");
            let outcome = commit();
            failpoint!("afterCommit");
            let is_full = matches!(outcome, Err(BackendError::Full));
            if is_full && may_split {
                return Ok(CommitOutcome::TooLarge);
            }
            self.keyspace.sizes.disk_is_full.store(is_full, Relaxed);
            if !is_full {
                return outcome.map_err(|error| self.to_fatal_error(error));
            }
            if attempts.is_multiple_of(ATTEMPTS_PER_LOG) {
                tracing::error!(
                    "no space left for the database; writes wait until there is free space"
                );
            }
            attempts += 1;
            // It is safe to give up if the store closes, because the uncommitted entries are in the raft log.
            if !self.backlog.sleep(DISK_FULL_RETRY_INTERVAL) {
                return Err(FatalError::Closed);
            }
        }
    }

    /// Publishes a view of the newest state, which contains every row up to main revision `revision`.
    fn publish(&self, revision: i64) -> Result<(), FatalError> {
        failpoint!("beforeStartDBTxn");
        let view = self
            .backend
            .view()
            .map_err(|error| self.to_fatal_error(error))?;
        failpoint!("afterStartDBTxn");
        self.keyspace.sizes.refresh(&*self.backend);
        self.metrics.set_db_sizes(&self.keyspace.sizes);
        self.keyspace.read_states.publish_flushed(view, revision);
        Ok(())
    }

    fn to_fatal_error(&self, error: BackendError) -> FatalError {
        let error = self
            .keyspace
            .read_states
            .load()
            .corruption
            .observe_error(error);
        FatalError::Commit(error.to_string())
    }
}
