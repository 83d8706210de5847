//! Moves committed rows into the cache. They leave the pending rows with the next read state, and are read most.
//!
//! Invariant: writes leave at most one row of each key in the cache, the newest. So a store with few keys has a small
//! cache, however often they change.

use std::collections::HashSet;

use crate::{
    backend::{Batch, Bucket, Op},
    mvcc::{keyspace::Keyspace, revision::RowKey, row::RowHead},
};

/// Caches the last row of each key of a batch, in place of the row that the key had before the batch. Call it before the
/// view with the batch is published.
pub(super) fn cache_rows(keyspace: &Keyspace, batch: &Batch) {
    let before = keyspace.read_states.load().flushed;
    let rows = batch.ops.iter().filter_map(|op| match op {
        Op::Put {
            bucket: Bucket::Key,
            key,
            value,
        } => Some((RowKey::parse(key)?, RowHead::parse(value)?, value)),
        _ => None,
    });
    let (mut changed, mut newest) = (HashSet::new(), Vec::new());
    for (at, head, row) in rows.rev() {
        // A create has nothing to replace. An earlier row of its key is followed by a tombstone, which does that.
        let is_create = head.version == 1;
        let is_newest = match is_create {
            true => !changed.contains(head.key),
            false => changed.insert(head.key),
        };
        if is_newest
            && !is_create
            && let Ok(Some(replaced)) = keyspace.index.lookup(head.key, before)
        {
            keyspace.cache.remove(replaced);
        }
        if is_newest && !at.tombstone {
            newest.push((at.revision, row));
        }
    }
    // The oldest first, because a full cache forgets those.
    for (revision, row) in newest.into_iter().rev() {
        keyspace.cache.insert(revision, row.clone());
    }
}
