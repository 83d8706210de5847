//! Moves committed rows into the cache. They leave the pending rows with the next read state, and are read most.
//!
//! Invariant: writes leave at most one row of each key in the cache, the newest. So a store with few keys has a small
//! cache, however often they change.

use rustc_hash::FxHashSet;

use crate::mvcc::keyspace::Keyspace;

/// Caches the last row of each key that was changed up to main revision `last`, in place of its earlier row. Call it
/// before the view with these rows is published.
pub(super) fn cache_rows(keyspace: &Keyspace, last: i64) {
    let state = keyspace.read_states.load();
    let mut superseded = FxHashSet::default();
    for replaced in state.pending_rows(last).filter_map(|row| row.replaced) {
        if replaced.main <= state.flushed {
            keyspace.cache.remove(replaced);
        } else {
            superseded.insert(replaced);
        }
    }
    for row in state.pending_rows(last) {
        if !row.key.tombstone && !superseded.contains(&row.key.revision) {
            keyspace.cache.insert(row.key.revision, row.value.clone());
        }
    }
}
