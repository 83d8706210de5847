//! Stores received databases in a directory, as etcd does.

use std::{
    fs::File,
    io::{self, Write},
    path::PathBuf,
    sync::Arc,
    time::Instant,
};

use tempfile::TempPath;
use transport_core::{
    failpoint,
    metrics::{Histogram, SharedRecorder},
    raftpb::Message,
};

use super::traits::{SnapshotSink, SnapshotWriter, snapshot_index};
use crate::observe::registry::{SNAP_DB_FSYNC_SECONDS, SNAP_DB_SAVE_SECONDS};

/// A directory of databases, each in a file `<index>.snap.db`. An existing file is kept when the same database is
/// received again.
///
/// Invariant: a file with its final name is complete and durable. A failed transfer deletes its temporary file. A crash
/// may leave a `tmp*` file behind, which the application should delete at the next startup.
///
/// etcd: server/etcdserver/api/snap/db.go, `SaveDBFrom`.
pub struct SnapDir {
    dir: PathBuf,
    metrics: SaveMetrics,
}

#[derive(Clone)]
struct SaveMetrics {
    save: Histogram,
    fsync: Histogram,
}

impl SnapDir {
    /// Stores databases in `dir`, which must exist.
    pub fn new(dir: impl Into<PathBuf>, recorder: &SharedRecorder) -> Self {
        let metrics = SaveMetrics {
            save: SNAP_DB_SAVE_SECONDS.histogram(recorder, &[]),
            fsync: SNAP_DB_FSYNC_SECONDS.histogram(recorder, &[]),
        };
        SnapDir {
            dir: dir.into(),
            metrics,
        }
    }

    /// Name of the file for the snapshot at `index`.
    pub fn file_name(index: u64) -> String {
        format!("{index:016x}.snap.db")
    }
}

impl SnapshotSink for SnapDir {
    fn create(&self, message: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        let index = snapshot_index(message);
        if index == 0 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the snapshot has no index",
            ));
        }
        let file = tempfile::Builder::new()
            .prefix("tmp")
            .tempfile_in(&self.dir)?;
        let (file, temp_path) = file.into_parts();
        Ok(Box::new(DatabaseFile {
            target: self.dir.join(SnapDir::file_name(index)),
            temp_path,
            file,
            bytes_written: 0,
            started_at: Instant::now(),
            metrics: self.metrics.clone(),
        }))
    }

    #[cfg(unix)]
    fn free_bytes(&self) -> io::Result<Option<u64>> {
        // Some file systems do not report free space, or report only zeros. A full disk then shows up as a write error.
        let space = rustix::io::retry_on_intr(|| rustix::fs::statvfs(&self.dir)).ok();
        let valid_space = space.filter(|space| space.f_blocks > 0 || space.f_bavail > 0);
        Ok(valid_space.map(|space| space.f_bavail.saturating_mul(space.f_frsize)))
    }
}

/// A database that is being written.
struct DatabaseFile {
    target: PathBuf,
    temp_path: TempPath,
    file: File,
    bytes_written: u64,
    started_at: Instant,
    metrics: SaveMetrics,
}

impl SnapshotWriter for DatabaseFile {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all(chunk)?;
        self.bytes_written += chunk.len() as u64;
        Ok(())
    }

    fn commit(mut self: Box<Self>) -> io::Result<u64> {
        let sync_started = Instant::now();
        self.file.sync_all()?;
        self.metrics.fsync.record(sync_started.elapsed());
        if !durable_files::exists(&self.target)? {
            durable_files::rename(&self.temp_path, &self.target)?;
            self.temp_path.disable_cleanup(true);
            failpoint!("snapDBRenameBeforeDirSync");
        }
        failpoint!("snapDBDirSyncError", |text| {
            return Err(io::Error::other(text));
        });
        // Sync even if the file already existed, because its directory entry may not be durable yet.
        durable_files::sync_parent(&self.target)?;
        self.metrics.save.record(self.started_at.elapsed());
        Ok(self.bytes_written)
    }
}

/// A sink that rejects all databases, for members that receive no snapshots.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoSnapshots;

impl SnapshotSink for NoSnapshots {
    fn create(&self, _: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "this member does not accept snapshots",
        ))
    }

    fn blocks(&self) -> bool {
        false
    }
}

/// Lets several transports share a sink.
impl<S: SnapshotSink> SnapshotSink for Arc<S> {
    fn create(&self, message: &Message) -> io::Result<Box<dyn SnapshotWriter>> {
        (**self).create(message)
    }

    fn free_bytes(&self) -> io::Result<Option<u64>> {
        (**self).free_bytes()
    }

    fn blocks(&self) -> bool {
        (**self).blocks()
    }
}
