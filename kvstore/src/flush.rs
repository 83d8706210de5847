//! The thread that writes applied changes to the backend.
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
pub use self::commit::PendingCommit;
use self::{
    backlog::{Pending, Work},
    row_cache::cache_rows,
};
use crate::{
    backend::{Backend, BackendError, Batch, Defragmentation},
    config::StoreConfig,
    error::FatalError,
    metrics::StoreMetrics,
    mvcc::keyspace::Keyspace,
};

/// Delay before a commit is repeated on a full disk.
const SPACE_POLL: Duration = Duration::from_secs(1);
/// Longest wait of a defragmentation for backups and snapshots that read old pages.
const READERS_WAIT_MAX: Duration = Duration::from_secs(60);
/// Delay before a defragmentation checks again for such readers.
const READERS_POLL: Duration = Duration::from_millis(20);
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

/// A defragmentation in progress.
struct Defragmenting {
    progress: Defragmentation,
    began: Instant,
    /// When it last did a step without waiting for readers.
    advanced: Instant,
}

impl Defragmenting {
    /// The pause before the next step. The disk rests as long as it worked, because puts need it, too.
    fn rest(&self) -> Duration {
        match self.progress.waits_for_readers() {
            true => READERS_POLL,
            false => self.progress.disk_time,
        }
    }
}

impl Background {
    /// Commits batches until the backlog is closed or a commit fails.
    pub(crate) fn flush(&self) -> Result<(), FatalError> {
        let ended = self.work();
        self.backlog.defragmented(&Err(FatalError::Closed));
        ended
    }

    fn work(&self) -> Result<(), FatalError> {
        let (mut defragmentation, mut rest_until) = (None, Instant::now());
        while let Some(work) = self.backlog.next(&self.config, rest_until) {
            match work {
                Work::Commit(pending) => self.commit(pending)?,
                Work::Fail(damage) => {
                    self.keyspace.read_states.load().corruption.set();
                    return Err(damage);
                }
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
        let mut deletes = pending.deletes.unwrap_or_default();
        pending.batch.ops.append(&mut deletes.batch.ops);
        failpoint!("commitBeforePreCommitHook");
        if let Some(position) = &pending.position {
            position.write(&mut pending.batch);
        }
        failpoint!("commitAfterPreCommitHook");
        failpoint!("compactBeforeCommitScheduledCompact", if !pending.jobs.is_empty());
        let began = Instant::now();
        self.write(&pending.batch)?;
        failpoint!("compactAfterCommitScheduledCompact", if !pending.jobs.is_empty());
        self.metrics.committed(began.elapsed());
        cache_rows(&self.keyspace, &pending.batch);
        self.publish(pending.revision)?;
        if let Some(position) = &pending.position {
            self.durable.store(position.index, Release);
        }
        if let Some(at) = deletes.finished {
            self.keyspace.finish(at);
        }
        self.backlog.committed(pending.jobs);
        Ok(())
    }

    /// Commits a batch. Waits while the disk is full.
    fn write(&self, batch: &Batch) -> Result<(), FatalError> {
        let mut tries = 0u32;
        loop {
            failpoint!("beforeCommit");
            let outcome = self.backend.commit(batch);
            failpoint!("afterCommit");
            let is_full = matches!(outcome, Err(BackendError::Full));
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

    /// Does one step of a defragmentation, while no batch is due. Writes continue between the steps. `running` is `None`
    /// before the first step and after the last.
    fn defragment(&self, running: &mut Option<Defragmenting>) -> Result<(), FatalError> {
        let Defragmenting {
            progress,
            began,
            advanced,
        } = running.get_or_insert_with(|| {
            self.log_sizes("defragmenting");
            self.metrics.defragmenting.set(1.0);
            failpoint!("defragBeforeCopy");
            Defragmenting {
                progress: Defragmentation::patient(),
                began: Instant::now(),
                advanced: Instant::now(),
            }
        });
        let outcome = match self.backend.defragment(progress) {
            Ok(false) if !progress.waits_for_readers() => {
                *advanced = Instant::now();
                None
            }
            Ok(false) => (advanced.elapsed() > READERS_WAIT_MAX).then(|| {
                let reason = "a backup or a snapshot for another member still reads the old pages; try again later";
                Err(FatalError::Commit(reason.into()))
            }),
            Ok(true) => {
                failpoint!("defragBeforeRename");
                Some(Ok(()))
            }
            // Nothing has changed, so the member can continue.
            Err(error @ BackendError::Full) => Some(Err(self.failure(error))),
            Err(error) => return Err(self.failure(error)),
        };
        // Readers of the old view would keep its pages in use.
        self.publish(0)?;
        if let Some(outcome) = outcome {
            self.metrics.defragmentation.record(began.elapsed());
            self.metrics.defragmenting.set(0.0);
            *running = None;
            self.log_sizes("finished defragmenting directory");
            self.backlog.defragmented(&outcome);
        }
        Ok(())
    }

    fn failure(&self, error: BackendError) -> FatalError {
        let error = self.keyspace.read_states.load().corruption.note(error);
        FatalError::Commit(error.to_string())
    }

    fn log_sizes(&self, message: &str) {
        tracing::info!(
            current_db_size_bytes = self.keyspace.sizes.total(),
            current_db_size_in_use_bytes = self.keyspace.sizes.in_use(),
            "{message}"
        );
    }
}
