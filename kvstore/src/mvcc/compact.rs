//! Physical compaction: deletes the rows that no readable revision needs (etcd: `scheduleCompaction`).
//!
//! The index is ordered by key, but the backend is ordered by revision. Rows are therefore collected from the index and
//! sorted before they are deleted. Otherwise every deletion in a batch would touch a different page.

use super::{
    keyspace::Keyspace,
    restore::{FINISHED_COMPACT, compact_row},
};
use crate::{
    backend::{Batch, Bucket},
    cancellation::Cancellation,
    error::ApplyError,
};

/// Maximum number of rows that are collected and sorted at a time. They take 24 MiB.
const MAX_COLLECTED_ROWS: usize = 1 << 20;
/// Maximum number of rows removed each time the index lock is held, which takes about a millisecond.
const ROWS_PER_LOCK: usize = 1 << 16;

/// A scheduled compaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CompactionJob {
    pub revision: i64,
    /// Revision of the previous compaction.
    pub previous: i64,
    /// Whether to compute a hash. It is meaningful only if the previous compaction was finished.
    pub hash: bool,
}

/// Removes from the index every revision that a compaction at `revision` discards. Call `Index::raise_floor_at` first.
///
/// The matching row deletions are passed to `delete` in batches of at most `rows_per_batch`, oldest rows first. The
/// arguments of `delete` are the batch, the number of rows, and whether this is the final batch.
///
/// # Errors
/// Returns `Interrupted` if the compaction is canceled, or the first error from `delete`.
pub(crate) fn compact(
    keyspace: &Keyspace,
    revision: i64,
    rows_per_batch: usize,
    cancellation: &Cancellation,
    mut delete: impl FnMut(Batch, usize, bool) -> Result<(), ApplyError>,
) -> Result<(), ApplyError> {
    let mut resume_key = None;
    let mut dropped_rows = Vec::new();
    loop {
        let limit = ROWS_PER_LOCK.min(MAX_COLLECTED_ROWS - dropped_rows.len());
        resume_key = keyspace
            .index
            .compact(revision, resume_key, limit, &mut dropped_rows);
        cancellation.advance(0)?;
        if resume_key.is_some() && dropped_rows.len() < MAX_COLLECTED_ROWS {
            continue;
        }
        dropped_rows.sort_unstable();
        let mut rest = &dropped_rows[..];
        loop {
            let (rows, remaining) = rest.split_at(rest.len().min(rows_per_batch.max(1)));
            let mut batch = Batch::default();
            for row in rows {
                batch.delete(Bucket::Key, row.to_vec());
            }
            let is_last = remaining.is_empty() && resume_key.is_none();
            if is_last {
                batch.put(Bucket::Meta, FINISHED_COMPACT, compact_row(revision));
            }
            delete(batch, rows.len(), is_last)?;
            if is_last {
                return Ok(());
            }
            if remaining.is_empty() {
                break;
            }
            rest = remaining;
        }
        dropped_rows.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        backend::{Backend, Op, memory::MemoryBackend},
        mvcc::{
            history::placeholder_shape,
            keyspace::{FIRST_REVISION, NEVER_COMPACTED, Restored},
            revision::Revision,
            tree::Tree,
        },
    };

    /// Builds a keyspace whose keys descend as their revisions ascend.
    fn keyspace(keys: u64) -> Keyspace {
        let restored = Restored {
            tree: Tree::default(),
            current: FIRST_REVISION,
            compacted: NEVER_COMPACTED,
            finished_compaction: NEVER_COMPACTED,
        };
        let keyspace = Keyspace::new(restored, MemoryBackend::default().view().unwrap(), 0);
        for main in 2..2 + 2 * keys as i64 {
            let key = (u64::MAX - main as u64 % keys).to_be_bytes();
            keyspace
                .index
                .put(&key, Revision::new(main, 0), placeholder_shape);
        }
        keyspace.publish(1 + 2 * keys as i64, 1 + 2 * keys as i64);
        keyspace
    }

    #[test]
    fn rows_are_deleted_from_the_oldest_to_the_newest() {
        let keyspace = keyspace(1000);
        let revision = keyspace.compacted();
        assert!(keyspace.index.raise_floor(revision));
        let mut deleted = Vec::new();
        let mut batches = Vec::new();
        let collect = |batch: Batch, rows, is_last| {
            batches.push((rows, is_last));
            deleted.extend(batch.ops.into_iter().filter_map(|op| match op {
                Op::Delete { key, .. } => Some(key),
                Op::Put { .. } => None,
            }));
            Ok(())
        };
        compact(&keyspace, revision, 300, &Cancellation::default(), collect).unwrap();
        assert_eq!(
            batches,
            [(300, false), (300, false), (300, false), (100, true)]
        );
        assert!(deleted.is_sorted());
        assert_eq!(deleted[0][..], Revision::new(2, 0).row_key()[..]);
    }
}
