//! Measures the keys of a database file in a single pass. Building the key index would take up to twice as long,
//! because it sorts every row.

use std::{
    hash::{BuildHasher, Hasher, RandomState},
    mem,
    path::Path,
};

use rustc_hash::FxHashMap;

use super::{CACHE_BYTES, OfflineError, backend_error, corrupt_error};
use crate::{
    backend::{ALL_ROWS, Bucket, View},
    bolt::FileView,
    mvcc::{RowKey, keyspace::FIRST_REVISION, restore, row::RowHead},
    pb::nodebinpb::Sizes,
};

/// The result of [`measure`].
pub(crate) struct FileSizes {
    pub keys: SizesByName,
    pub revision: i64,
    pub database_bytes: u64,
}

/// Measures the keys under `prefix`.
pub(crate) fn measure(path: &Path, prefix: &[u8]) -> Result<FileSizes, OfflineError> {
    let file = FileView::open(path, CACHE_BYTES).map_err(backend_error(path))?;
    let view: &dyn View = &file;
    let compacted = restore::compacted_revision(view).map_err(corrupt_error(path))?;
    let mut keys = SizesByName::default();
    let mut revision = compacted.unwrap_or(0).max(FIRST_REVISION);
    let scan_result = view.try_for_each_row(Bucket::Key, ALL_ROWS, |row_key, value| {
        let (Some(parsed_key), Some(row)) = (RowKey::parse(row_key), RowHead::parse(value)) else {
            return Err(restore::corrupt_row_error(row_key));
        };
        revision = revision.max(parsed_key.revision.main);
        // A restore that bumps the revision writes a row without a key.
        if !row.key.is_empty() && row.key.starts_with(prefix) {
            let sizes = keys.entry(row.key);
            sizes.versions += 1;
            sizes.keys = u64::from(!parsed_key.tombstone);
            sizes.history_bytes += mem::take(&mut sizes.live_bytes);
            if parsed_key.tombstone {
                sizes.history_bytes += u64::from(row.bytes);
            } else {
                sizes.live_bytes = row.bytes.into();
            }
        }
        Ok(())
    });
    scan_result.map_err(corrupt_error(path))?;
    Ok(FileSizes {
        keys,
        revision,
        database_bytes: file.image_len(),
    })
}

/// A map that stores its names in one buffer, and hashes each of them only once.
#[derive(Default)]
pub(crate) struct SizesByName {
    names: Vec<u8>,
    /// The end of each name in `names`, with its sizes.
    entries: Vec<(usize, Sizes)>,
    /// The index in `entries` for each hash. After a collision, a name takes the next unused hash.
    indexes: FxHashMap<u64, usize>,
    /// Randomly keyed, because clients choose the names.
    hasher: RandomState,
}

impl SizesByName {
    /// Returns the sizes for a name, which start at zero.
    pub(crate) fn entry(&mut self, name: &[u8]) -> &mut Sizes {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(name);
        let mut hash = hasher.finish();
        loop {
            let index = *self.indexes.entry(hash).or_insert_with(|| {
                self.names.extend_from_slice(name);
                self.entries.push((self.names.len(), Sizes::default()));
                self.entries.len() - 1
            });
            if self.name(index) == name {
                return &mut self.entries[index].1;
            }
            hash = hash.wrapping_add(1);
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&[u8], Sizes)> {
        (0..self.entries.len()).map(|index| (self.name(index), self.entries[index].1))
    }

    fn name(&self, index: usize) -> &[u8] {
        let start = index
            .checked_sub(1)
            .map_or(0, |previous| self.entries[previous].0);
        &self.names[start..self.entries[index].0]
    }
}
