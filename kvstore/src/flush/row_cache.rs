//! Moves committed rows into the row cache. Recently written rows are read most often, and would otherwise have to be
//! read from disk as soon as they leave the write buffer.
//!
//! Invariant: writes leave only the newest row of each key in the cache. A store with few keys therefore has a small
//! cache, no matter how often the keys change.

use rustc_hash::FxHashSet;

use crate::mvcc::keyspace::Keyspace;

/// For each key modified up to main revision `last_revision`, caches the latest row and evicts the previous one. Call this
/// before publishing the view that contains these rows.
pub(super) fn cache_rows(keyspace: &Keyspace, last_revision: i64) {
    let state = keyspace.read_states.load();
    let mut superseded = FxHashSet::default();
    for replaced in state
        .unpacked_rows(last_revision)
        .filter_map(|row| row.replaced)
    {
        if replaced.main <= state.flushed {
            keyspace.cache.remove(replaced);
        } else {
            superseded.insert(replaced);
        }
    }
    for row in state.unpacked_rows(last_revision) {
        if !row.key.tombstone && !superseded.contains(&row.key.revision) {
            keyspace.cache.insert(row.key.revision, row.value.clone());
        }
    }
}
