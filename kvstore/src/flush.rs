//! Batched backend commits (write-behind): the thread that writes applied changes to the backend.
//!
//! The apply thread adds its changes to the [`Backlog`], whose size in bytes is bounded. The flush thread commits them
//! in batches and publishes a new view after each commit. A batch always ends on an entry boundary and records that
//! [`Position`](crate::position::Position). After a crash, exactly the entries after that position must be reapplied.
//! [`policy`] decides when a batch is committed.
//!
//! Invariant: batches are committed in order, and `durable` only advances to a batch's index after the batch has been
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
    defragment::Defragmenting,
    row_cache::cache_rows,
};
pub use self::{commit::PendingCommit, defragment::Obstacle};
use crate::{
    backend::{Backend, BackendError, Batch, Fit},
    config::StoreConfig,
    error::FatalError,
    metrics::StoreMetrics,
    mvcc::{keyspace::Keyspace, tombstones::Tombstones},
    quota::Quota,
};

/// Interval between commit attempts while the disk is full.
const SPACE_POLL: Duration = Duration::from_secs(1);
/// Number of failed commit attempts between log messages, so that a full disk is logged once a minute.
const TRIES_PER_REPORT: u32 = 60;

/// The state shared by a store's background threads.
pub(crate) struct Background {
    pub config: Arc<StoreConfig>,
    pub backend: Arc<dyn Backend>,
    pub keyspace: Arc<Keyspace>,
    pub backlog: Arc<Backlog>,
    pub durable: Arc<AtomicU64>,
    pub metrics: Arc<StoreMetrics>,
}

impl Background {
    /// Commits batches until the backlog is closed or a commit fails.
    pub(crate) fn flush(&self) -> Result<(), FatalError> {
        let ended = self.work();
        self.backlog.defragmented(Err(FatalError::Closed));
        ended
    }

    fn work(&self) -> Result<(), FatalError> {
        let mut defragmentation = None;
        let mut rest_until = Instant::now();
        while let Some(work) = self.backlog.next(rest_until) {
            match work {
                Work::Commit(pending) => self.commit(pending)?,
                Work::Defragment => {
                    self.defragment(&mut defragmentation)?;
                    let rest = defragmentation.as_ref().map(Defragmenting::rest);
                    rest_until = Instant::now() + rest.unwrap_or_default();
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
        let began = Instant::now();
        let deleted = match &mut pending.deletes {
            deletes if !pending.tombstones.is_empty() => {
                self.write_packed(&pending.batch, &pending.tombstones)?;
                let write = |it: &Deletes| self.write(&it.batch, self.quota(), it.batch.len() > 1);
                deletes.as_ref().map(write).transpose()?
            }
            Some(deletes) => Some(self.write_with(&mut pending.batch, &mut deletes.batch)?),
            None => self.write(&pending.batch, None, false).map(|_| None)?,
        };
        failpoint!("compactAfterCommitScheduledCompact", if !pending.jobs.is_empty());
        self.metrics.committed(began.elapsed());
        cache_rows(&self.keyspace, pending.revision);
        self.publish(pending.revision)?;
        if let Some(position) = &pending.position {
            self.durable.store(position.index, Release);
        }
        if let Some(at) = pending.deletes.and_then(|deletes| deletes.finished)
            && deleted == Some(Fit::Committed)
        {
            self.keyspace.finish(at);
        }
        self.backlog.committed(pending.jobs, deleted);
        self.backlog.measure(&self.metrics);
        Ok(())
    }

    /// Returns whether a read has detected corruption. If so, background work that reads all rows would hit the same
    /// corruption and make the store fail.
    pub(crate) fn is_damaged(&self) -> bool {
        self.keyspace.read_states.load().corruption.is_found()
    }

    /// Returns the quota in bytes.
    pub(crate) fn quota(&self) -> Option<u64> {
        Quota::new(self.config.quota_bytes).limit()
    }

    /// Commits a batch, together with a compaction's deletes if they fit below the quota.
    fn write_with(&self, batch: &mut Batch, deletes: &mut Batch) -> Result<Fit, FatalError> {
        let applied = batch.len();
        batch.ops.append(&mut deletes.ops);
        let fit = self.write(batch, self.quota(), batch.len() > 1)?;
        if fit == Fit::Committed || applied == 0 {
            return Ok(fit);
        }
        // The combined batch did not fit. The applied changes cannot wait, but the deletes must also make progress, so
        // commit the two separately.
        deletes.ops = batch.ops.split_off(applied);
        self.write(batch, None, false)?;
        self.write(deletes, self.quota(), deletes.len() > 1)
    }

    /// Commits a batch and its packed tombstones atomically. If the disk is full, this waits for free space.
    fn write_packed(&self, batch: &Batch, runs: &[Arc<Tombstones>]) -> Result<Fit, FatalError> {
        let part = |index: usize| {
            // The commit time grows with the size of the delete, so a long commit does not imply a stalled disk.
            self.backlog.note_progress();
            runs[index].to_batch()
        };
        self.retry_while_full(false, || {
            self.backend.commit_parts(batch, runs.len(), &part)?;
            Ok(Fit::Committed)
        })
    }

    /// Commits a batch if the file stays below `limit`. If the disk is full, this waits for free space. With
    /// `may_split`, it returns `Fit::TooLarge` instead, so that the caller can split the batch: a few deletes may still
    /// fit, and free up pages for the next ones.
    fn write(&self, batch: &Batch, limit: Option<u64>, may_split: bool) -> Result<Fit, FatalError> {
        self.retry_while_full(may_split, || match limit {
            Some(limit) => self.backend.commit_below(batch, limit),
            None => self.backend.commit(batch).map(|()| Fit::Committed),
        })
    }

    fn retry_while_full(
        &self,
        may_split: bool,
        commit: impl Fn() -> Result<Fit, BackendError>,
    ) -> Result<Fit, FatalError> {
        let mut tries = 0u32;
        loop {
            failpoint!("beforeCommit");
            let outcome = commit();
            failpoint!("afterCommit");
            let is_full = matches!(outcome, Err(BackendError::Full));
            if is_full && may_split {
                return Ok(Fit::TooLarge);
            }
            self.keyspace.sizes.disk_is_full.store(is_full, Relaxed);
            if !is_full {
                return outcome.map_err(|error| self.failure(error));
            }
            if tries.is_multiple_of(TRIES_PER_REPORT) {
                tracing::error!(
                    "no space left for the database; writes wait until there is free space"
                );
            }
            tries += 1;
            // It is safe to give up if the store closes, because the uncommitted entries are in the raft log.
            if !self.backlog.pause(SPACE_POLL) {
                return Err(FatalError::Closed);
            }
        }
    }

    /// Publishes a view of the newest state, which contains every row up to main revision `revision`.
    fn publish(&self, revision: i64) -> Result<(), FatalError> {
        failpoint!("beforeStartDBTxn");
        let view = self.backend.view().map_err(|error| self.failure(error))?;
        failpoint!("afterStartDBTxn");
        self.keyspace.sizes.measure(&*self.backend);
        self.metrics.sized(&self.keyspace.sizes);
        self.keyspace.read_states.flushed(view, revision);
        Ok(())
    }

    fn failure(&self, error: BackendError) -> FatalError {
        let error = self.keyspace.read_states.load().corruption.note(error);
        FatalError::Commit(error.to_string())
    }
}
