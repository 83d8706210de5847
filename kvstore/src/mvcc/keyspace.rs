//! The key-value state shared by the apply thread, readers, the flush thread and the compaction thread.
//!
//! Invariant: the `current` revision only advances once every row up to it is visible through [`ReadStatePublisher::load`]. The
//! `compacted` revision never exceeds `current`. The index only discards history after `compacted` has advanced.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering::*},
};

use bytes::Bytes;

use super::{
    index::Index, pending::ReadStatePublisher, revision::Revision, stored_hashes::StoredHashes,
    tree::Tree,
};
use crate::{
    backend::{Sizes, View},
    cache::{Cache, Key},
};

/// Revision of an empty store.
pub(crate) const FIRST_REVISION: i64 = 1;
/// Compact revision of a store that was never compacted.
pub(crate) const NEVER_COMPACTED: i64 = -1;

/// The key-value state that is shared between threads.
pub(crate) struct Keyspace {
    pub index: Index,
    pub read_states: ReadStatePublisher,
    /// Recently used rows.
    pub cache: Cache<Revision, Bytes>,
    pub hashes: StoredHashes,
    pub sizes: Sizes,
    current: AtomicI64,
    compacted: AtomicI64,
    finished_compaction: AtomicI64,
}

impl Key for Revision {
    fn spread(self) -> u64 {
        // Revisions are nearly consecutive, so their low bits are already evenly distributed.
        self.main as u64 ^ u64::from(self.sub)
    }
}

/// The result of restoring from a backend.
pub(crate) struct Restored {
    pub tree: Tree,
    pub current: i64,
    pub compacted: i64,
    pub finished_compaction: i64,
}

impl Keyspace {
    /// Creates the keyspace from a restored index and the backend view that it was built from.
    pub(crate) fn new(restored: Restored, view: Arc<dyn View>, cache_bytes: usize) -> Self {
        Keyspace {
            index: Index::new(restored.tree),
            read_states: ReadStatePublisher::new(view, restored.current),
            cache: Cache::new(cache_bytes),
            hashes: StoredHashes::default(),
            sizes: Sizes::default(),
            current: AtomicI64::new(restored.current),
            compacted: AtomicI64::new(restored.compacted),
            finished_compaction: AtomicI64::new(restored.finished_compaction),
        }
    }

    /// Returns the newest revision that readers see.
    pub(crate) fn current(&self) -> i64 {
        self.current.load(Acquire)
    }

    /// Returns the revision of the last compaction that readers see.
    pub(crate) fn compacted(&self) -> i64 {
        self.compacted.load(Acquire)
    }

    /// Returns the revision of the last compaction whose rows have been physically deleted.
    pub(crate) fn finished_compaction(&self) -> i64 {
        self.finished_compaction.load(Acquire)
    }

    /// Makes a revision and a compaction visible to readers.
    pub(crate) fn publish(&self, current: i64, compacted: i64) {
        // Store `current` first. Readers load `compacted` first, so any reader that sees the compaction also sees a
        // current revision that is still readable.
        self.current.store(current, Release);
        self.compacted.store(compacted, Release);
    }

    /// Records that the rows of a compaction are deleted.
    pub(crate) fn finish_compaction(&self, compacted: i64) {
        self.finished_compaction.fetch_max(compacted, AcqRel);
    }
}
