//! Stores received databases in a directory, as etcd does.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Write},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Instant,
};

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
    /// Number of temporary files created so far, which is used to give each a unique name.
    temp_file_count: AtomicU64,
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
            temp_file_count: AtomicU64::new(0),
            metrics,
        }
    }

    /// Name of the file for the snapshot at `index`.
    pub fn file_name(index: u64) -> String {
        format!("{index:016x}.snap.db")
    }

    fn create_temp_file(&self) -> io::Result<(PathBuf, File)> {
        // Skip names left behind by an earlier process.
        loop {
            let number = self.temp_file_count.fetch_add(1, Ordering::Relaxed);
            let path = self.dir.join(format!("tmp{}-{number}", std::process::id()));
            let mut options = OpenOptions::new();
            options.write(true).create_new(true);
            #[cfg(unix)]
            std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
            match options.open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => return Ok((path, result?)),
            }
        }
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
        let (temp_path, file) = self.create_temp_file()?;
        Ok(Box::new(DatabaseFile {
            target: self.dir.join(SnapDir::file_name(index)),
            temp_file: TemporaryFile(Some(temp_path)),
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

/// Deletes the file when dropped, unless it was renamed.
struct TemporaryFile(Option<PathBuf>);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Some(path) = self.0.take()
            && let Err(error) = retry_on_interrupt(|| fs::remove_file(&path))
        {
            tracing::warn!(path = %path.display(), %error, "failed to remove temporary snapshot file");
        }
    }
}

/// A database that is being written.
struct DatabaseFile {
    target: PathBuf,
    temp_file: TemporaryFile,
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
        if !retry_on_interrupt(|| self.target.try_exists())?
            && let Some(path) = &self.temp_file.0
        {
            retry_on_interrupt(|| fs::rename(path, &self.target))?;
            self.temp_file.0 = None;
            failpoint!("snapDBRenameBeforeDirSync");
        }
        // Sync even if the file already existed, because its directory entry may not be durable yet.
        sync_dir(self.target.parent().unwrap_or(Path::new(".")))?;
        self.metrics.save.record(self.started_at.elapsed());
        Ok(self.bytes_written)
    }
}

/// Syncs a directory to make its entries durable. Skipped on Windows, which cannot open a directory for syncing.
fn sync_dir(dir: &Path) -> io::Result<()> {
    if cfg!(windows) {
        return Ok(());
    }
    failpoint!("snapDBDirSyncError", |text| {
        return Err(io::Error::other(text));
    });
    use io::ErrorKind::{InvalidInput, Unsupported};
    match File::open(dir)?.sync_all() {
        // Some file systems, such as SMB and shared folders of virtual machines, cannot sync a directory.
        Err(error) if matches!(error.kind(), InvalidInput | Unsupported) => Ok(()),
        result => result,
    }
}

/// Retries a system call that was interrupted by a signal, as can happen on network file systems.
fn retry_on_interrupt<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    loop {
        match call() {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result,
        }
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
