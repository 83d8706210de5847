//! Computes the summary that `etcdutl snapshot status` prints.

use std::{collections::HashSet, ops::ControlFlow, path::Path};

use super::{CACHE_BYTES, OfflineError, about};
use crate::{
    backend::{Bucket, WHOLE},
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
    let view = FileView::open(path, CACHE_BYTES).map_err(about(path))?;
    let mut hash = 0;
    let mut revision = 0;
    let mut living: HashSet<Box<[u8]>> = HashSet::new();
    for bucket in view.buckets() {
        hash = crc32c::crc32c_append(hash, bucket);
        let are_keys = bucket == Bucket::Key.name().as_bytes();
        let mut damaged = None;
        let scanned = view.scan(bucket, WHOLE, &mut |key, value| {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, key), value);
            if !are_keys {
                return ControlFlow::Continue(());
            }
            let (Some(at), Some(row)) = (RowKey::parse(key), RowHead::parse(value)) else {
                damaged = Some(format!("key/{key:02x?}"));
                return ControlFlow::Break(());
            };
            revision = at.revision.main;
            if at.tombstone {
                living.remove(row.key);
            } else if !living.contains(row.key) {
                living.insert(row.key.into());
            }
            ControlFlow::Continue(())
        });
        scanned.map_err(about(path))?;
        if let Some(reason) = damaged {
            let path = path.into();
            return Err(OfflineError::Damaged { path, reason });
        }
    }
    let version = view.get(Bucket::Meta.name().as_bytes(), b"storageVersion");
    let version = version.map_err(about(path))?;
    Ok(SnapshotStatus {
        hash,
        revision,
        total_keys: living.len(),
        total_size: view.image_len(),
        version: version.and_then(|text| str::from_utf8(&text).ok()?.parse().ok()),
    })
}
