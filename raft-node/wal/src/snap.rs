//! Snapshot files in etcd's format. Snapshots are named `%016x-%016x.snap` (term, index), and databases received from
//! the leader are stored alongside them as `%016x.snap.db` (index).
//!
//! A `.snap` file holds the protobuf message {1 crc32c, 2 raftpb.Snapshot bytes}.
//!
//! Invariant: a file gets its final name only once it is complete and durable. etcd:
//! server/etcdserver/api/snap/snapshotter.go, db.go.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use prost::Message as _;
use transport_core::{
    metrics::{Histogram, SharedRecorder},
    raftpb::{Snapshot, decode_snapshot},
};

use crate::{
    WalSnapshot,
    disk::{Access, Disk, DiskContext, DiskError, is_full, read_full},
    metrics::{SNAP_FSYNC, SNAP_MARSHALLING, SNAP_SAVE},
};

/// Default number of snapshot files to retain, matching etcd's `--max-snapshots`.
pub const SNAPSHOTS_MAX: usize = 5;

/// Prefix of incomplete files, as in etcd.
const TEMP_PREFIX: &str = "tmp";

/// An error saving or loading a snapshot.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SnapError {
    /// A file system operation failed.
    #[error("snap: {action} {}: {source}", path.display())]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The file does not contain a valid snapshot.
    #[error("snap: {} is corrupt: {reason}", path.display())]
    Broken {
        /// The file.
        path: PathBuf,
        /// What is wrong with the file.
        reason: &'static str,
    },
}

impl SnapError {
    /// Returns whether the error was caused by a full disk. The operation can then be retried, because an incomplete
    /// file never gets its final name.
    pub fn is_full(&self) -> bool {
        matches!(self, SnapError::Io { source, .. } if is_full(source))
    }
}

impl From<DiskError> for SnapError {
    fn from(error: DiskError) -> Self {
        SnapError::Io {
            action: error.action,
            path: error.path,
            source: error.source,
        }
    }
}

/// Saves, finds and removes the snapshot files in one directory (etcd: `member/snap`).
#[derive(Clone, Debug)]
pub struct Snapshotter {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    metrics: SnapMetrics,
}

/// The content of a `.snap` file (etcd: snappb.Snapshot).
#[derive(Clone, PartialEq, prost::Message)]
struct SnapFile {
    #[prost(uint32, tag = "1")]
    crc: u32,
    #[prost(bytes = "bytes", tag = "2")]
    data: Bytes,
}

impl Snapshotter {
    /// Creates a snapshotter for `dir`, which must exist.
    pub fn new(disk: Arc<dyn Disk>, dir: impl Into<PathBuf>, metrics: SnapMetrics) -> Self {
        Snapshotter {
            disk,
            dir: dir.into(),
            metrics,
        }
    }

    /// Writes the `.snap` file and makes it durable. An empty snapshot (index 0) is not written.
    ///
    /// Record the snapshot in the WAL only after this returns, so that every recorded snapshot has a file.
    pub fn save(&self, snapshot: &Snapshot) -> Result<(), SnapError> {
        let (term, index) = term_and_index(snapshot);
        if index == 0 {
            return Ok(());
        }
        let start = Instant::now();
        let data = snapshot.encode_to_vec();
        let crc = crc32c::crc32c(&data);
        let file = SnapFile {
            crc,
            data: data.into(),
        };
        let bytes = file.encode_to_vec();
        let marshal_time = start.elapsed();
        let target = self.path(term, index);
        let temp_path = self
            .dir
            .join(format!("{TEMP_PREFIX}-{term:016x}-{index:016x}.snap"));
        let rename = |()| self.disk.rename(&temp_path, &target);
        let write_result = self.write(&temp_path, &bytes);
        let save_result = write_result.and_then(|done| rename(done).context("rename to", &target));
        save_result.inspect_err(|_| {
            // If this fails, `remove_temporaries` removes the file at the next startup.
            let _ = self.disk.remove(&temp_path);
        })?;
        self.disk.sync_dir(&self.dir).context("sync", &self.dir)?;
        self.metrics.marshalling.record(marshal_time.as_secs_f64());
        self.metrics.save.record(start.elapsed().as_secs_f64());
        Ok(())
    }

    fn write(&self, path: &Path, bytes: &[u8]) -> Result<(), DiskError> {
        let start = Instant::now();
        let file = self.disk.create(path).context("create", path)?;
        file.write_at(bytes, 0).context("write", path)?;
        let result = file.sync_data();
        self.metrics.fsync.record(start.elapsed().as_secs_f64());
        result.context("sync", path)
    }

    /// Returns the newest valid snapshot that appears in `recorded`, the result of [`crate::snapshots`]. Also returns
    /// the names of invalid files, to pass to [`mark_broken`](Snapshotter::mark_broken).
    pub fn find_newest(
        &self,
        recorded: &[WalSnapshot],
    ) -> Result<(Option<Snapshot>, Vec<String>), SnapError> {
        let mut broken = Vec::new();
        for name in self.list_with_suffix(".snap")?.into_iter().rev() {
            let path = self.dir.join(&name);
            match read(&*self.disk, &path) {
                Ok(snapshot) => {
                    let (term, index) = term_and_index(&snapshot);
                    if recorded.iter().any(|r| r.term == term && r.index == index) {
                        return Ok((Some(snapshot), broken));
                    }
                }
                Err(SnapError::Broken { reason, .. }) => {
                    tracing::warn!(path = %path.display(), reason, "found a corrupt snap file");
                    broken.push(name);
                }
                Err(error) => return Err(error),
            }
        }
        Ok((None, broken))
    }

    /// Returns the indexes in the names of the `.snap` files, newest first.
    pub fn indexes(&self) -> Result<Vec<u64>, SnapError> {
        let names = self.list_with_suffix(".snap")?;
        Ok(names
            .iter()
            .rev()
            .filter_map(|name| parse_index(name))
            .collect())
    }

    /// Renames these files by appending `.broken`.
    pub fn mark_broken(&self, names: &[String]) -> Result<(), SnapError> {
        for name in names {
            let broken_path = self.dir.join(format!("{name}.broken"));
            self.disk
                .rename(&self.dir.join(name), &broken_path)
                .context("rename to", broken_path)?;
        }
        Ok(())
    }

    /// Returns the path of the `.snap` file for this term and index.
    pub fn path(&self, term: u64, index: u64) -> PathBuf {
        self.dir.join(format!("{term:016x}-{index:016x}.snap"))
    }

    /// Removes the database files of snapshots before `index`. Call this once the snapshot at `index` is installed.
    pub fn release_dbs(&self, index: u64) -> Result<(), SnapError> {
        for name in self.list_with_suffix(".snap.db")? {
            if parse_index(&name).is_some_and(|file_index| file_index < index) {
                self.remove(&name)?;
            }
        }
        Ok(())
    }

    /// Removes the oldest `.snap` files until at most `max` remain; 0 retains all. Database files are not removed,
    /// because the oldest one may be in the middle of being installed.
    pub fn purge(&self, max: usize) -> Result<(), SnapError> {
        self.purge_up_to(u64::MAX, max)
    }

    /// Like [`purge`](Snapshotter::purge), but ignores snapshots after `index`. The WAL may not have recorded those
    /// snapshots yet, in which case recovery needs an older snapshot.
    pub fn purge_up_to(&self, index: u64, max: usize) -> Result<(), SnapError> {
        if max == 0 {
            return Ok(());
        }
        let mut names = self.list_with_suffix(".snap")?;
        names.retain(|name| parse_index(name).is_none_or(|file_index| file_index <= index));
        for name in &names[..names.len().saturating_sub(max)] {
            self.remove(name)?;
        }
        Ok(())
    }

    /// Removes incomplete files left by the previous process: `tmp…`, and `db.tmp…` from a defragmentation. Call this
    /// at startup, before any snapshot is received.
    pub fn remove_temporaries(&self) -> Result<(), SnapError> {
        for name in self.list()? {
            if name.starts_with(TEMP_PREFIX) || name.starts_with("db.tmp") {
                self.remove(&name)?;
            }
        }
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<(), DiskError> {
        let path = self.dir.join(name);
        tracing::info!(path = %path.display(), "removing a snapshot file");
        match self.disk.remove(&path) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
            other => other.context("remove", path),
        }
    }

    fn list(&self) -> Result<Vec<String>, DiskError> {
        self.disk.list(&self.dir).context("list", &self.dir)
    }

    /// Lists the complete files with this suffix, in ascending order.
    fn list_with_suffix(&self, suffix: &str) -> Result<Vec<String>, DiskError> {
        let mut names = self.list()?;
        names.retain(|name| name.ends_with(suffix) && !name.starts_with(TEMP_PREFIX));
        Ok(names)
    }
}

/// Reads a `.snap` file. Returns [`SnapError::Broken`] if its content is invalid.
pub fn read(disk: &dyn Disk, path: &Path) -> Result<Snapshot, SnapError> {
    let corrupt = |reason| SnapError::Broken {
        path: path.to_path_buf(),
        reason,
    };
    let file = disk.open(path, Access::Read).context("open", path)?;
    let size = file.size().context("measure", path)?;
    let size =
        usize::try_from(size).map_err(|_| corrupt("the file is too large to load into memory"))?;
    let mut bytes = vec![0; size];
    let bytes_read = read_full(&*file, &mut bytes, 0).context("read", path)?;
    bytes.truncate(bytes_read);
    if bytes.is_empty() {
        return Err(corrupt("the file is empty"));
    }
    let file = SnapFile::decode(Bytes::from(bytes))
        .map_err(|_| corrupt("the file is not a valid protobuf message"))?;
    if file.data.is_empty() || file.crc == 0 {
        return Err(corrupt("the file contains no snapshot"));
    }
    if crc32c::crc32c(&file.data) != file.crc {
        return Err(corrupt("crc mismatch"));
    }
    decode_snapshot(file.data).map_err(|_| corrupt("the snapshot in the file cannot be decoded"))
}

/// Parses the index from the name of a snapshot file or a received database.
fn parse_index(name: &str) -> Option<u64> {
    let (position, _) = name.split_once(".snap")?;
    let index = position.rsplit('-').next()?;
    u64::from_str_radix(index, 16).ok()
}

/// Returns the snapshot's term and index, or zeros for an empty snapshot.
fn term_and_index(snapshot: &Snapshot) -> (u64, u64) {
    snapshot
        .metadata
        .as_ref()
        .map_or((0, 0), |metadata| (metadata.term, metadata.index))
}

/// Metric handles for a [`Snapshotter`]. The default records nothing.
#[derive(Clone, Debug)]
pub struct SnapMetrics {
    save: Histogram,
    marshalling: Histogram,
    fsync: Histogram,
}

impl SnapMetrics {
    /// Describes and registers the metrics.
    pub fn register(recorder: &SharedRecorder) -> Self {
        SnapMetrics {
            save: SNAP_SAVE.histogram(recorder, &[]),
            marshalling: SNAP_MARSHALLING.histogram(recorder, &[]),
            fsync: SNAP_FSYNC.histogram(recorder, &[]),
        }
    }
}

impl Default for SnapMetrics {
    fn default() -> Self {
        SnapMetrics {
            save: Histogram::noop(),
            marshalling: Histogram::noop(),
            fsync: Histogram::noop(),
        }
    }
}
