//! The state of the keys that is shared by the apply thread, readers, the flush thread and the compaction thread.
//!
//! Invariant: `current` rises only after [`ReadStates::load`] finds every row up to it. `compacted` never exceeds
//! `current`. The floor of the index rises only after `compacted` does.

use std::sync::{
    Arc,
    atomic::{AtomicI64, Ordering::*},
};

use bytes::Bytes;

use super::{
    index::Index, pending::ReadStates, revision::Revision, stored_hashes::StoredHashes, tree::Tree,
};
use crate::{
    backend::{Sizes, View},
    cache::{Cache, Key},
};

/// Revision of an empty store.
pub(crate) const FIRST_REVISION: i64 = 1;
/// Compact revision of a store that was never compacted.
pub(crate) const NEVER_COMPACTED: i64 = -1;

/// The shared part of the keys.
pub(crate) struct Keyspace {
    pub index: Index,
    pub read_states: ReadStates,
    /// Recently used rows.
    pub cache: Cache<Revision, Bytes>,
    pub hashes: StoredHashes,
    pub sizes: Sizes,
    current: AtomicI64,
    compacted: AtomicI64,
    finished: AtomicI64,
}

impl Key for Revision {
    fn spread(self) -> u64 {
        // Revisions have no large gaps.
        self.main as u64 ^ u64::from(self.sub)
    }
}

/// The result of restoring from a backend.
pub(crate) struct Restored {
    pub tree: Tree,
    pub current: i64,
    pub compacted: i64,
    pub finished: i64,
}

impl Keyspace {
    /// The keys that `restored` and `view` hold.
    pub(crate) fn new(restored: Restored, view: Arc<dyn View>, cache_bytes: usize) -> Self {
        Keyspace {
            index: Index::new(restored.tree),
            read_states: ReadStates::new(view, restored.current),
            cache: Cache::new(cache_bytes),
            hashes: StoredHashes::default(),
            sizes: Sizes::default(),
            current: AtomicI64::new(restored.current),
            compacted: AtomicI64::new(restored.compacted),
            finished: AtomicI64::new(restored.finished),
        }
    }

    /// The newest revision that readers see.
    pub(crate) fn current(&self) -> i64 {
        self.current.load(Acquire)
    }

    /// The revision of the last compaction that readers see.
    pub(crate) fn compacted(&self) -> i64 {
        self.compacted.load(Acquire)
    }

    /// The last compaction whose rows are physically gone.
    pub(crate) fn finished(&self) -> i64 {
        self.finished.load(Acquire)
    }

    /// Makes a revision and a compaction visible to readers.
    pub(crate) fn publish(&self, current: i64, compacted: i64) {
        // Readers load `compacted` first. A reader that sees the compaction therefore sees a revision that it can read
        // at.
        self.current.store(current, Release);
        self.compacted.store(compacted, Release);
    }

    /// Records that the rows of a compaction are deleted.
    pub(crate) fn finish(&self, compacted: i64) {
        self.finished.fetch_max(compacted, AcqRel);
    }
}
