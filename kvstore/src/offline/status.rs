//! Computes the summary that `etcdutl snapshot status` prints.

use std::{collections::HashSet, ops::ControlFlow, path::Path};

use super::{CACHE_BYTES, OfflineError, backend_error};
use crate::{
    backend::{ALL_ROWS, Bucket},
    bolt::FileView,
    mvcc::{RowKey, row::RowHead},
    version::Version,
};

/// A summary of a database file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// CRC-32C over the names and rows of all buckets.
    pub hash: u32,
    /// The newest revision in the file.
    pub revision: i64,
    /// Number of keys that exist at that revision.
    pub total_keys: usize,
    /// Size of the database in bytes, excluding the checksum.
    pub total_size: u64,
    /// The storage version. Files from before 3.6 have none.
    pub version: Option<Version>,
}

/// Reads and validates the entire file, and returns its summary.
pub fn status(path: &Path) -> Result<SnapshotStatus, OfflineError> {
    let view = FileView::open(path, CACHE_BYTES).map_err(backend_error(path))?;
    let mut hash = 0;
    let mut revision = 0;
    let mut live_keys: HashSet<Box<[u8]>> = HashSet::new();
    for bucket in view.buckets() {
        hash = crc32c::crc32c_append(hash, bucket);
        let is_key_bucket = bucket == Bucket::Key.name().as_bytes();
        let mut corrupt_row = None;
        let scan_result = view.scan(bucket, ALL_ROWS, &mut |key, value| {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
            if !is_key_bucket {
                return ControlFlow::Continue(());
            }
            let (Some(row_key), Some(row)) = (RowKey::parse(key), RowHead::parse(value)) else {
                corrupt_row = Some(format!("key/{key:02x?}"));
                return ControlFlow::Break(());
            };
            revision = row_key.revision.main;
            if row_key.tombstone {
                live_keys.remove(row.key);
            } else if !live_keys.contains(row.key) {
                live_keys.insert(row.key.into());
            }
            ControlFlow::Continue(())
        });
        scan_result.map_err(backend_error(path))?;
        if let Some(reason) = corrupt_row {
            let path = path.into();
            return Err(OfflineError::Damaged { path, reason });
        }
    }
    let version = view.get(Bucket::Meta.name().as_bytes(), b"storageVersion");
    let version = version.map_err(backend_error(path))?;
    Ok(SnapshotStatus {
        hash,
        revision,
        total_keys: live_keys.len(),
        total_size: view.image_len(),
        version: version.and_then(|text| str::from_utf8(&text).ok()?.parse().ok()),
    })
}
