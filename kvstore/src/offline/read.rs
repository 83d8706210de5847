//! Reads individual keys from a database file without building an index of its history.
//!
//! Invariant: the file is never modified, and values are not retained in memory.

use std::{
    collections::HashMap,
    fs::File,
    io::Read,
    ops::RangeInclusive,
    path::{Path, PathBuf},
};

use prost::Message;

use super::{
    CACHE_BYTES, OfflineError, backend_error, corrupt_error, io_error,
    save::{RunningChecksum, has_checksum},
};
use crate::{
    backend::{ALL_ROWS, BackendError, Bucket, View},
    bolt::FileView,
    files::retry_on_eintr,
    lease,
    mvcc::{
        Revision, RowKey,
        restore::{checked_revision, compacted_revision},
        row::RowHead,
    },
    pb::{leasepb, mvccpb::KeyValue},
};

/// Size of each read while verifying the checksum.
const READ_BYTES: usize = 1 << 20;

/// A read-only handle to a snapshot file or to the database of a stopped member.
pub struct SnapshotReader {
    path: PathBuf,
    view: FileView,
    revisions: RangeInclusive<i64>,
}

/// A key without its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedKey {
    /// The key.
    pub key: Box<[u8]>,
    /// The revision that created it.
    pub create_revision: i64,
    /// The change that wrote its value.
    pub mod_revision: Revision,
}

impl SnapshotReader {
    /// Opens a file and validates its pages, its rows, and its checksum if it has one.
    pub fn open(path: &Path) -> Result<SnapshotReader, OfflineError> {
        verify_checksum(path)?;
        let view = FileView::open(path, CACHE_BYTES).map_err(backend_error(path))?;
        let first = compacted_revision(&view).map_err(corrupt_error(path))?;
        let last = checked_revision(&view).map_err(corrupt_error(path))?;
        Ok(SnapshotReader {
            path: path.into(),
            view,
            revisions: first.unwrap_or(1)..=last,
        })
    }

    /// Returns the range of revisions that have not been compacted.
    pub fn revisions(&self) -> RangeInclusive<i64> {
        self.revisions.clone()
    }

    /// Lists the keys that exist at `revision` and match `is_wanted`, in arbitrary order. `revision` must be within
    /// [`revisions`](Self::revisions).
    pub fn keys(
        &self,
        revision: i64,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Result<Vec<ListedKey>, OfflineError> {
        let mut live_keys = HashMap::<Box<[u8]>, _>::new();
        let view: &dyn View = &self.view;
        let scan_result = view.try_for_each_row(Bucket::Key, ALL_ROWS, |raw_key, row| {
            // `open` has already validated all rows. Skip the keyless row that a restore writes when it bumps the
            // revision.
            if let (Some(row_key), Some(row)) = (RowKey::parse(raw_key), RowHead::parse(row))
                && row_key.revision.main <= revision
                && !row.key.is_empty()
                && is_wanted(row.key)
            {
                if row_key.tombstone {
                    live_keys.remove(row.key)
                } else {
                    live_keys.insert(row.key.into(), (row.create, row_key.revision))
                };
            }
            Ok::<_, BackendError>(())
        });
        scan_result.map_err(backend_error(&self.path))?;
        let to_listed_key = |(key, (create_revision, mod_revision))| ListedKey {
            key,
            create_revision,
            mod_revision,
        };
        Ok(live_keys.into_iter().map(to_listed_key).collect())
    }

    /// Visits the retained versions of one key with their revisions, oldest first. A deletion has no record.
    pub fn for_each_version(
        &self,
        key: &[u8],
        mut visit: impl FnMut(i64, Option<&KeyValue>),
    ) -> Result<(), OfflineError> {
        let view: &dyn View = &self.view;
        let mut decode_error = None;
        let scan_result = view.try_for_each_row(Bucket::Key, ALL_ROWS, |row_key, row| {
            if let (Some(parsed_key), Some(head)) = (RowKey::parse(row_key), RowHead::parse(row))
                && head.key == key
            {
                match KeyValue::decode(row) {
                    Ok(record) => visit(
                        parsed_key.revision.main,
                        (!parsed_key.tombstone).then_some(&record),
                    ),
                    Err(_) => decode_error = Some(self.corrupt_row_error(Bucket::Key, row_key)),
                }
            }
            Ok::<_, BackendError>(())
        });
        scan_result.map_err(backend_error(&self.path))?;
        decode_error.map_or(Ok(()), Err)
    }

    /// Reads the full record for a key returned by [`keys`](Self::keys).
    pub fn record(&self, key: &ListedKey) -> Result<KeyValue, OfflineError> {
        let row_key = key.mod_revision.row_key();
        let record = self.row(Bucket::Key, &row_key)?;
        record.ok_or_else(|| self.corrupt_row_error(Bucket::Key, &row_key))
    }

    /// Returns a lease's granted TTL in seconds, or `None` if the lease is not in the file.
    pub fn granted_ttl_s(&self, id: i64) -> Result<Option<i64>, OfflineError> {
        let lease: Option<leasepb::Lease> = self.row(Bucket::Lease, &lease::row_key(id))?;
        Ok(lease.map(|lease| lease.ttl))
    }

    fn row<M: Message + Default>(
        &self,
        bucket: Bucket,
        key: &[u8],
    ) -> Result<Option<M>, OfflineError> {
        let row = View::get(&self.view, bucket, key).map_err(backend_error(&self.path))?;
        let decoded = row.map(|row| M::decode(&row[..])).transpose();
        decoded.map_err(|_| self.corrupt_row_error(bucket, key))
    }

    fn corrupt_row_error(&self, bucket: Bucket, key: &[u8]) -> OfflineError {
        OfflineError::Damaged {
            path: self.path.clone(),
            reason: format!("{}/{key:02x?}", bucket.name()),
        }
    }
}

/// Verifies the file's trailing SHA-256, if it has one. Pages written by etcd have no checksums of their own, so this
/// is the only way to detect a modified value.
pub fn verify_checksum(path: &Path) -> Result<(), OfflineError> {
    let mut file = File::open(path).map_err(io_error("open", path))?;
    if !has_checksum(file.metadata().map_err(io_error("read", path))?.len()) {
        return Ok(());
    }
    let mut checksum = RunningChecksum::default();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match retry_on_eintr(|| file.read(&mut buffer)).map_err(io_error("read", path))? {
            0 => return checksum.check(),
            len => checksum.add(&buffer[..len]),
        }
    }
}
