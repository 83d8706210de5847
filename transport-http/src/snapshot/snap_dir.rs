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
    created: AtomicU64,
    times: SaveTimes,
}

#[derive(Clone)]
struct SaveTimes {
    save: Histogram,
    fsync: Histogram,
}

impl SnapDir {
    /// Stores databases in `dir`, which must exist.
    pub fn new(dir: impl Into<PathBuf>, recorder: &SharedRecorder) -> Self {
        let times = SaveTimes {
            save: SNAP_DB_SAVE_SECONDS.histogram(recorder, &[]),
            fsync: SNAP_DB_FSYNC_SECONDS.histogram(recorder, &[]),
        };
        SnapDir {
            dir: dir.into(),
            created: AtomicU64::new(0),
            times,
        }
    }

    /// Name of the file for the snapshot at `index`.
    pub fn file_name(index: u64) -> String {
        format!("{index:016x}.snap.db")
    }

    fn temporary(&self) -> io::Result<(PathBuf, File)> {
        // Skip names left behind by an earlier process.
        loop {
            let number = self.created.fetch_add(1, Ordering::Relaxed);
            let path = self.dir.join(format!("tmp{}-{number}", std::process::id()));
            let mut options = OpenOptions::new();
            options.write(true).create_new(true);
            #[cfg(unix)]
            std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
            match options.open(&path) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                opened => return Ok((path, opened?)),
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
        let (temporary, file) = self.temporary()?;
        Ok(Box::new(DatabaseFile {
            target: self.dir.join(SnapDir::file_name(index)),
            temporary: TemporaryFile(Some(temporary)),
            file,
            written: 0,
            begun: Instant::now(),
            times: self.times.clone(),
        }))
    }

    #[cfg(unix)]
    fn free_bytes(&self) -> io::Result<Option<u64>> {
        // Some file systems do not report free space, or report only zeros. A full disk then shows up as a write error.
        let space = rustix::io::retry_on_intr(|| rustix::fs::statvfs(&self.dir)).ok();
        let known = space.filter(|space| space.f_blocks > 0 || space.f_bavail > 0);
        Ok(known.map(|space| space.f_bavail.saturating_mul(space.f_frsize)))
    }
}

/// Deletes the file when dropped, unless it was renamed.
struct TemporaryFile(Option<PathBuf>);

impl Drop for TemporaryFile {
    fn drop(&mut self) {
        if let Some(path) = self.0.take()
            && let Err(error) = uninterrupted(|| fs::remove_file(&path))
        {
            tracing::warn!(path = %path.display(), %error, "failed to remove temporary snapshot file");
        }
    }
}

/// A database that is being written.
struct DatabaseFile {
    target: PathBuf,
    temporary: TemporaryFile,
    file: File,
    written: u64,
    begun: Instant,
    times: SaveTimes,
}

impl SnapshotWriter for DatabaseFile {
    fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.file.write_all(chunk)?;
        self.written += chunk.len() as u64;
        Ok(())
    }

    fn commit(mut self: Box<Self>) -> io::Result<u64> {
        let sync = Instant::now();
        self.file.sync_all()?;
        self.times.fsync.record(sync.elapsed());
        if !uninterrupted(|| self.target.try_exists())?
            && let Some(path) = &self.temporary.0
        {
            uninterrupted(|| fs::rename(path, &self.target))?;
            self.temporary.0 = None;
            failpoint!("snapDBRenameBeforeDirSync");
        }
        // Sync even if the file already existed, because its directory entry may not be durable yet.
        sync_dir(self.target.parent().unwrap_or(Path::new(".")))?;
        self.times.save.record(self.begun.elapsed());
        Ok(self.written)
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
        synced => synced,
    }
}

/// Retries a system call that was interrupted by a signal, as can happen on network file systems.
fn uninterrupted<T>(mut call: impl FnMut() -> io::Result<T>) -> io::Result<T> {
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
