//! Batched backend commits (write-behind): the thread that writes applied changes to the backend.
//!
//! Apply hands its changes over to the [`Backlog`], which is limited in bytes. The thread commits them in batches and
//! publishes the new views. A batch ends between two entries and stores the [`Position`](crate::position::Position).
//! After a crash, exactly the entries after that position must be applied again.
//!
//! Invariant: batches are committed in order, and `durable` rises to a batch's index only after its commit. A commit is
//! repeated only if the disk was full, which changes nothing. After any other error the content of the disk is unknown,
//! so the thread stops and reports it.

mod backlog;
mod commit;
mod defragment;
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
    mvcc::keyspace::Keyspace,
    quota::Quota,
};

/// Delay before a commit is repeated on a full disk.
const SPACE_POLL: Duration = Duration::from_secs(1);
/// A full disk is logged once a minute.
const TRIES_PER_REPORT: u32 = 60;

/// What the background threads of a store work on.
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
        let (mut defragmentation, mut rest_until) = (None, Instant::now());
        while let Some(work) = self.backlog.next(&self.config, rest_until) {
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

    /// Whether a read has met damage. Work that reads all rows would meet it too, and end the store.
    pub(crate) fn is_damaged(&self) -> bool {
        self.keyspace.read_states.load().corruption.is_found()
    }

    /// The quota in bytes.
    pub(crate) fn quota(&self) -> Option<u64> {
        Quota::new(self.config.quota_bytes).limit()
    }

    /// Commits a batch, and the deletes of a compaction if they have room below the quota.
    fn write_with(&self, batch: &mut Batch, deletes: &mut Batch) -> Result<Fit, FatalError> {
        let applied = batch.len();
        batch.ops.append(&mut deletes.ops);
        let fit = self.write(batch, self.quota(), batch.len() > 1)?;
        if fit == Fit::Committed || applied == 0 {
            return Ok(fit);
        }
        // Applied changes cannot wait. They must not keep the deletes out either.
        deletes.ops = batch.ops.split_off(applied);
        self.write(batch, None, false)?;
        self.write(deletes, self.quota(), deletes.len() > 1)
    }

    /// Commits a batch, unless it lacks room below `limit`. Waits while the disk is full, unless the caller `may_split`
    /// the batch: a few deletes may fit, and free the pages for the next.
    fn write(&self, batch: &Batch, limit: Option<u64>, may_split: bool) -> Result<Fit, FatalError> {
        let mut tries = 0u32;
        loop {
            failpoint!("beforeCommit");
            let outcome = match limit {
                Some(limit) => self.backend.commit_below(batch, limit),
                None => self.backend.commit(batch).map(|()| Fit::Committed),
            };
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
            // If the store is closed meanwhile, the missing entries are in the log.
            if !self.backlog.pause(SPACE_POLL) {
                return Err(FatalError::Closed);
            }
        }
    }

    /// Publishes a view of the newest state. It holds every row up to main revision `revision`.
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
