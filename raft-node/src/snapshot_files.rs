//! The snapshot file loop: writes `.snap` files for local snapshots and removes old ones. It also reads the WAL for
//! lagging followers, which must not delay the WAL loop.
//!
//! Writing a file takes several fsyncs, so this loop has its own thread and never delays a commit. Without these files,
//! the log could not be compacted and would grow indefinitely. Failed writes therefore cannot be ignored: a full disk
//! makes the member unhealthy, and any other persistent failure is fatal.
//!
//! Invariant: the WAL records a snapshot only after its file is durable.

use std::{
    path::PathBuf,
    sync::{Arc, atomic::Ordering},
};

use transport_core::raftpb::Snapshot;

use crate::{
    FatalError,
    disk::Disk,
    mailbox::Mailbox,
    messages::{Event, FileTask},
    shared::Shared,
    snap::{SnapError, Snapshotter},
};

const REMOVAL_FAILED_MESSAGE: &str = "failed to remove old snapshot files; trying again later";
/// Number of consecutive write failures to tolerate for causes other than a full disk, such as running out of file
/// descriptors.
const MAX_FAILURES: u32 = 30;

/// Runs snapshot file tasks and reports the results to the raft loop.
pub(crate) struct SnapshotFileLoop<R> {
    pub shared: Arc<Shared<R>>,
    pub mailbox: Arc<Mailbox<FileTask>>,
    pub snapshotter: Snapshotter,
    pub snapshots_max: usize,
    pub disk: Arc<dyn Disk>,
    pub wal_dir: PathBuf,
    /// Number of consecutive failed writes.
    pub failures: u32,
}

impl<R> SnapshotFileLoop<R> {
    /// Runs all queued tasks.
    pub(crate) fn run_once(&mut self) {
        let mut tasks = Vec::new();
        self.mailbox.take(&mut tasks);
        for task in tasks {
            match task {
                FileTask::Save(snapshot) => {
                    let written = self.save(&snapshot).then_some(snapshot);
                    self.shared.inbox.push_event(Event::SnapshotFile(written));
                }
                FileTask::Release(index) => {
                    // A snapshot from the leader supersedes any file that could not be written.
                    self.report_full_disk(false);
                    let result = self.snapshotter.release_dbs(index);
                    warn_on_error(result, REMOVAL_FAILED_MESSAGE);
                }
                FileTask::ReadWal(mut read) => {
                    read.query.end = *self.shared.log_end.lock();
                    let result = read.reader.read(&*self.disk, &self.wal_dir, &read.query);
                    read.result = result.transpose();
                    self.shared.inbox.push_event(Event::WalRead(read));
                }
                FileTask::Purge(index) => {
                    let result = self.snapshotter.purge_up_to(index, self.snapshots_max);
                    warn_on_error(result, REMOVAL_FAILED_MESSAGE);
                }
            }
        }
    }

    /// Writes a snapshot file, and returns whether it is durable.
    fn save(&mut self, snapshot: &Snapshot) -> bool {
        let Err(error) = self.snapshotter.save(snapshot) else {
            self.failures = 0;
            self.report_full_disk(false);
            return true;
        };
        let is_out_of_space = error.is_full();
        if self.failures == 0 {
            tracing::warn!(%error, "failed to write a snapshot file; trying again later");
        }
        self.report_full_disk(is_out_of_space);
        self.failures = if is_out_of_space {
            1
        } else {
            self.failures + 1
        };
        if self.failures > MAX_FAILURES {
            self.shared.fail(FatalError::SnapshotFile(Arc::new(error)));
        }
        false
    }

    fn report_full_disk(&self, is_full: bool) {
        let snapshot_is_full = &self.shared.published.snapshot_is_full;
        snapshot_is_full.store(is_full, Ordering::Relaxed);
    }
}

fn warn_on_error(result: Result<(), SnapError>, consequence: &'static str) {
    if let Err(error) = result {
        tracing::warn!(%error, "{consequence}");
    }
}
