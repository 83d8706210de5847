//! Offline operations on database files that are not in use by a running member, as provided by `etcdutl`.
//!
//! [`SnapshotFile`] saves a snapshot, and [`restore`] creates a new cluster's database from one. [`status`] and
//! [`hash_kv`] inspect a file, [`defragment`] frees its unused space, and [`migrate`] changes its storage version. etcd
//! and `node-bin` use the same file format.
//!
//! Invariant: a file is locked with bbolt's file lock while it is in use, so the file of a running member is rejected.
//! Inspecting a file does not modify it.

mod epoch;
mod migrate;
mod read;
mod recover;
mod restore;
mod save;
pub(crate) mod sizes;
mod status;

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

#[doc(hidden)]
pub use self::{
    epoch::Epoch,
    read::{ListedKey, SnapshotReader, verify_checksum},
    recover::recover,
    restore::restore_at_revision,
};
pub use self::{
    migrate::migrate,
    restore::{RestoreOptions, restore},
    save::SnapshotFile,
    status::{SnapshotStatus, status},
};
use crate::{
    backend::{Backend, BackendError, bolt::BoltBackend},
    bolt::{Defragmentation, FileView},
    cancellation::Cancellation,
    error::{ApplyError, RestoreError},
    lease::Leases,
    mvcc::{KeyValueHash, hash, keyspace::Keyspace, restore::restore as restore_keys},
};

/// Size of the page cache. Rows are read in order, so few pages are needed twice.
const CACHE_BYTES: usize = 4 << 20;
/// Length of the SHA-256 at the end of a snapshot file.
const CHECKSUM_BYTES: usize = 32;
/// A database file's length is a multiple of this size. If a file is 32 bytes longer than such a multiple, it ends with
/// a checksum.
const SECTOR_BYTES: u64 = 512;

/// An error from an offline operation on a database file.
#[derive(Debug, thiserror::Error)]
pub enum OfflineError {
    /// An I/O error.
    #[error("cannot {doing} {}: {source}", path.display())]
    Io {
        /// The failed operation.
        doing: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying operating system error.
        source: io::Error,
    },
    /// The file is not a database, is corrupt, or is in use by a running member.
    #[error("{}: {source}", path.display())]
    Backend {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: BackendError,
    },
    /// A row is malformed.
    #[error("{} has a corrupt record: {reason}", path.display())]
    Damaged {
        /// The file.
        path: PathBuf,
        /// The bucket and the row.
        reason: String,
    },
    /// The file has no checksum.
    #[error("sha256 checksum not found [bytes: {0}]")]
    Unsigned(u64),
    /// The checksum does not match, so the file is incomplete or has been modified.
    #[error("expected sha256 {expected}, got {found}")]
    Checksum {
        /// The checksum at the end of the file.
        expected: String,
        /// The checksum of the content.
        found: String,
    },
    /// The revision to hash is compacted or does not exist yet.
    #[error(transparent)]
    Hash(ApplyError),
    /// Bumping the revision would overflow.
    #[error("cannot bump revision {latest} by {bump}: the result would overflow")]
    Revision {
        /// The newest revision in the file.
        latest: i64,
        /// The requested increase.
        bump: u64,
    },
}

/// Adds the file's path to an error.
fn backend_error<E: Into<BackendError>>(path: &Path) -> impl Fn(E) -> OfflineError {
    move |source| OfflineError::Backend {
        path: path.into(),
        source: source.into(),
    }
}

fn io_error(operation: &'static str, path: &Path) -> impl Fn(io::Error) -> OfflineError {
    move |source| OfflineError::Io {
        doing: operation,
        path: path.into(),
        source,
    }
}

fn corrupt_error(path: &Path) -> impl Fn(RestoreError) -> OfflineError {
    move |error| match error {
        RestoreError::Backend(source) => backend_error(path)(source),
        other => OfflineError::Damaged {
            path: path.into(),
            reason: other.to_string(),
        },
    }
}

/// Computes a file's HashKV at `revision`, where 0 means the newest revision.
pub fn hash_kv(path: &Path, revision: i64) -> Result<KeyValueHash, OfflineError> {
    let view = Arc::new(FileView::open(path, CACHE_BYTES).map_err(backend_error(path))?);
    let restored = restore_keys(&*view, &mut Leases::default()).map_err(corrupt_error(path))?;
    let keyspace = Keyspace::new(restored, view, 0);
    match hash::hash_kv(&keyspace, revision, &Cancellation::default()) {
        Ok((hash, _)) => Ok(hash),
        Err(error) => Err(OfflineError::Hash(error)),
    }
}

/// Frees the unused space of a file. Returns its size before and after, in bytes.
pub fn defragment(path: &Path) -> Result<(u64, u64), OfflineError> {
    let backend = BoltBackend::open_existing(path, CACHE_BYTES).map_err(backend_error(path))?;
    let before = backend.size();
    let mut progress = Defragmentation::default();
    while !backend
        .defragment(&mut progress)
        .map_err(backend_error(path))?
    {}
    Ok((before, backend.size()))
}
