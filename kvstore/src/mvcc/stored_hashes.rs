//! The [`KeyValueHash`] type, and the hashes recorded by recent compactions.

use parking_lot::Mutex;

/// Number of compaction hashes that are kept.
const MAX_STORED_HASHES: usize = 10;

/// A HashKV result: the hash and the range of revisions that it covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyValueHash {
    /// CRC-32C over the rows.
    pub hash: u32,
    /// The compaction revision that the hash assumes, or -1 if there has been no compaction.
    pub compact_revision: i64,
    /// The last revision included.
    pub revision: i64,
}

/// Hashes computed by compactions, by ascending revision.
#[derive(Default)]
pub(crate) struct StoredHashes {
    hashes: Mutex<Vec<KeyValueHash>>,
}

impl StoredHashes {
    /// Stores `hash`. Drops the oldest one if there are too many.
    pub(crate) fn store(&self, hash: KeyValueHash) {
        let mut hashes = self.hashes.lock();
        let index = hashes.partition_point(|stored| stored.revision <= hash.revision);
        hashes.insert(index, hash);
        if hashes.len() > MAX_STORED_HASHES {
            hashes.remove(0);
        }
    }

    /// Returns all stored hashes.
    pub(crate) fn newest_first(&self) -> Vec<KeyValueHash> {
        self.hashes.lock().iter().rev().copied().collect()
    }

    /// Returns the hash at `revision`, if a compaction computed it.
    pub(crate) fn at_revision(&self, revision: i64) -> Option<KeyValueHash> {
        let hashes = self.hashes.lock();
        hashes
            .iter()
            .find(|hash| hash.revision == revision)
            .copied()
    }
}
