//! Builds the index from a backend and finds the current and compacted revisions.
//!
//! etcd: server/storage/mvcc/kvstore.go, `restore`.

use std::{
    panic::resume_unwind,
    sync::mpsc::{Receiver, SyncSender, sync_channel},
    thread::{self, Builder},
};

use bytes::Bytes;

use super::{
    keyspace::{FIRST_REVISION, NEVER_COMPACTED, Restored},
    packed_keys::common_prefix_len,
    revision::{Revision, RowKey},
    row::{self, RowHead},
    tree::Tree,
};
use crate::{
    backend::{ALL_ROWS, Backend, BackendError, Bucket, View, bolt::BoltBackend},
    bolt::UncheckedDatabase,
    error::RestoreError,
    lease::Leases,
};

/// Key of the row that holds the revision of the last scheduled compaction.
pub(crate) const SCHEDULED_COMPACT: &str = "scheduledCompactRev";
/// Key of the row that holds the revision of the last finished compaction.
pub(crate) const FINISHED_COMPACT: &str = "finishedCompactRev";

/// Size in bytes at which a batch of rows (a `Run`) is sorted and inserted into the index.
const RUN_BYTES: usize = 8 << 20;
/// Number of batches that may be queued while another one is being inserted into the index.
const MAX_QUEUED_RUNS: usize = 1;

/// Encodes a compaction revision as a row value.
pub(crate) fn compact_row(revision: i64) -> Vec<u8> {
    Revision::new(revision, 0).row_key().to_vec()
}

/// Receives the key and value of each row of the `key` bucket, in ascending order.
type VisitRow<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), RestoreError> + 'a;

/// Builds the index from the `key` bucket and attaches the keys to their leases.
pub(crate) fn restore(view: &dyn View, leases: &mut Leases) -> Result<Restored, RestoreError> {
    let (indexed, ()) = index_rows(leases, |visit| {
        view.try_for_each_row(Bucket::Key, ALL_ROWS, visit)
    })?;
    finish_restore(indexed, view)
}

/// Like [`restore`], but builds the index while the file is being validated, so that it is read only once.
pub(crate) fn restore_file(
    file: UncheckedDatabase,
    leases: &mut Leases,
) -> Result<(Restored, BoltBackend), RestoreError> {
    let (indexed, backend) = index_rows(leases, |visit| BoltBackend::check(file, visit))?;
    Ok((finish_restore(indexed, &*backend.view()?)?, backend))
}

/// The index of the `key` bucket, and the main revision of its last row.
struct IndexedRows {
    tree: Tree,
    last_revision: i64,
}

/// Indexes the rows that `read` passes to its argument.
fn index_rows<T>(
    leases: &mut Leases,
    read: impl FnOnce(&mut VisitRow<'_>) -> Result<T, RestoreError>,
) -> Result<(IndexedRows, T), RestoreError> {
    thread::scope(|scope| {
        let (runs_tx, runs_rx) = sync_channel(MAX_QUEUED_RUNS);
        // Reading takes about as long as sorting and inserting, so the two run on separate threads.
        let indexer = Builder::new()
            .name("kv-restore".into())
            .spawn_scoped(scope, move || index_runs(runs_rx, leases))
            .map_err(BackendError::from)?;
        let outcome = read_rows(read, &runs_tx);
        drop(runs_tx);
        let tree = indexer.join().unwrap_or_else(|panic| resume_unwind(panic));
        outcome.map(|(last_revision, output)| {
            (
                IndexedRows {
                    tree,
                    last_revision,
                },
                output,
            )
        })
    })
}

fn finish_restore(indexed: IndexedRows, view: &dyn View) -> Result<Restored, RestoreError> {
    let compacted = compacted_revision(view)?.unwrap_or(NEVER_COMPACTED);
    let finished = read_compact_revision(view, FINISHED_COMPACT)?;
    Ok(Restored {
        tree: indexed.tree,
        // Compaction may have removed all rows of the newest revisions, but the current revision must not go backwards.
        current: indexed.last_revision.max(compacted),
        compacted,
        finished_compaction: finished.unwrap_or(NEVER_COMPACTED),
    })
}

/// Reads the `key` bucket, sends its rows to the indexing thread in batches, and returns the last main revision.
fn read_rows<T>(
    read: impl FnOnce(&mut VisitRow<'_>) -> Result<T, RestoreError>,
    runs: &SyncSender<Run>,
) -> Result<(i64, T), RestoreError> {
    let mut run = Run::default();
    let mut last_revision = FIRST_REVISION;
    let output = read(&mut |key, value| {
        let (Some(row_key), Some(row)) = (RowKey::parse(key), RowHead::parse(value)) else {
            return Err(corrupt_row_error(key));
        };
        last_revision = last_revision.max(row_key.revision.main);
        run.push(row_key, &row);
        if run.is_full() {
            // Fails only if the indexing thread panicked; `join` reports that.
            let _ = runs.send(std::mem::take(&mut run));
        }
        Ok(())
    })?;
    let _ = runs.send(run);
    Ok((last_revision, output))
}

fn index_runs(runs: Receiver<Run>, leases: &mut Leases) -> Tree {
    let mut tree = Tree::default();
    for run in runs {
        run.restore(&mut tree, leases);
    }
    tree
}

/// A batch of rows to insert into the index. Rows are read in revision order but inserted in key order, so that
/// adjacent keys hit the CPU cache and blocks end up densely filled.
#[derive(Default)]
pub(super) struct Run {
    /// All keys, concatenated.
    keys: Vec<u8>,
    rows: Vec<RunRow>,
    /// Length of the prefix that all keys share.
    shared_prefix_len: usize,
}

struct RunRow {
    row_key: RowKey,
    /// The key's offset in `keys`, and its length.
    key: (u32, u32),
    create: i64,
    version: i64,
    lease: i64,
    bytes: u32,
}

impl Run {
    pub(super) fn push(&mut self, row_key: RowKey, row: &RowHead<'_>) {
        self.shared_prefix_len = match self.rows.first() {
            Some(first) => common_prefix_len(&self.key(first)[..self.shared_prefix_len], row.key),
            None => row.key.len(),
        };
        self.rows.push(RunRow {
            row_key,
            key: (self.keys.len() as u32, row.key.len() as u32),
            create: row.create,
            version: row.version,
            lease: row.lease,
            bytes: row.bytes,
        });
        self.keys.extend_from_slice(row.key);
    }

    fn is_full(&self) -> bool {
        self.keys.len() + self.rows.len() * size_of::<RunRow>() >= RUN_BYTES
    }

    fn key(&self, row: &RunRow) -> &[u8] {
        &self.keys[row.key.0 as usize..][..row.key.1 as usize]
    }

    /// Returns the rows sorted by key, and then by revision.
    fn sorted_rows(&self) -> impl Iterator<Item = &RunRow> {
        // Most keys differ within eight bytes of the shared prefix. Comparing those bytes inline avoids a pointer
        // chase.
        let first_bytes = |row: &RunRow| {
            let rest = &self.key(row)[self.shared_prefix_len..];
            let mut bytes = [0; 8];
            let len = rest.len().min(bytes.len());
            bytes[..len].copy_from_slice(&rest[..len]);
            u64::from_be_bytes(bytes)
        };
        let indexed_rows = self.rows.iter().zip(0u32..);
        let mut order: Vec<_> = indexed_rows
            .map(|(row, index)| (first_bytes(row), index))
            .collect();
        let row = |index: u32| &self.rows[index as usize];
        order.sort_unstable_by(|a, b| {
            let by_key = || self.key(row(a.1)).cmp(self.key(row(b.1)));
            a.0.cmp(&b.0).then_with(by_key).then(a.1.cmp(&b.1))
        });
        order.into_iter().map(move |(_, index)| row(index))
    }

    pub(super) fn restore(self, tree: &mut Tree, leases: &mut Leases) {
        let rows = self.sorted_rows().map(|row| {
            let head = RowHead {
                key: self.key(row),
                create: row.create,
                version: row.version,
                lease: row.lease,
                bytes: row.bytes,
            };
            (row.row_key, head)
        });
        tree.restore(rows.inspect(|(row_key, row)| {
            leases.set_lease(row.key, if row_key.tombstone { 0 } else { row.lease });
        }));
    }
}

/// Checks that every row of the `key` bucket can be parsed, using each of the store's row parsers. Returns the newest
/// revision.
pub(crate) fn check_keys(view: &dyn View) -> Result<i64, RestoreError> {
    let mut latest = 0;
    view.try_for_each_row(Bucket::Key, ALL_ROWS, |key, value| {
        latest = check_key(key, value)?.revision.main;
        Ok::<_, RestoreError>(())
    })?;
    Ok(latest)
}

/// Like [`check_keys`], but for one row.
pub(crate) fn check_key(key: &[u8], value: &[u8]) -> Result<RowKey, RestoreError> {
    let is_readable =
        RowHead::parse(value).is_some() && row::decode(Bytes::copy_from_slice(value)).is_ok();
    let row_key = RowKey::parse(key).filter(|_| is_readable);
    row_key.ok_or_else(|| corrupt_row_error(key))
}

pub(crate) fn corrupt_row_error(key: &[u8]) -> RestoreError {
    RestoreError::Corrupt {
        bucket: Bucket::Key,
        reason: format!("{key:02x?}"),
    }
}

/// Checks that the compaction revision rows can be parsed.
pub(crate) fn check_compactions(view: &dyn View) -> Result<(), RestoreError> {
    read_compact_revision(view, SCHEDULED_COMPACT)?;
    read_compact_revision(view, FINISHED_COMPACT)?;
    Ok(())
}

/// Returns the revision that a store opened on `view` would have. Validates the rows as [`check_keys`] does.
pub(crate) fn checked_revision(view: &dyn View) -> Result<i64, RestoreError> {
    let compacted = compacted_revision(view)?;
    let last = check_keys(view)?.max(FIRST_REVISION);
    Ok(last.max(compacted.unwrap_or(NEVER_COMPACTED)))
}

/// Returns the revision of the last compaction, whether or not it has finished.
pub(crate) fn compacted_revision(view: &dyn View) -> Result<Option<i64>, RestoreError> {
    let scheduled = read_compact_revision(view, SCHEDULED_COMPACT)?;
    Ok(scheduled.max(read_compact_revision(view, FINISHED_COMPACT)?))
}

fn read_compact_revision(view: &dyn View, name: &str) -> Result<Option<i64>, RestoreError> {
    let Some(row) = view.get(Bucket::Meta, name.as_bytes())? else {
        return Ok(None);
    };
    let row_key =
        RowKey::parse(&row).ok_or_else(|| RestoreError::malformed_row(Bucket::Meta, name, &row))?;
    Ok(Some(row_key.revision.main))
}
