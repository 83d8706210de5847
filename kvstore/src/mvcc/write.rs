//! Write transactions. The puts and deletes of a transaction share one main revision.
//!
//! A transaction only modifies memory: the index, the pending rows and the batch for the backend. Keys are attached to
//! and detached from leases as they change (etcd: server/storage/mvcc/kvstore_txn.go, `storeTxnWrite`).
//!
//! Invariant: changes receive consecutive sub revisions starting at 0. A transaction without changes does not increment
//! the revision.

use std::sync::Arc;

use parking_lot::RwLock;

use super::{
    history::{Generation, RowShape},
    interval::KeyInterval,
    keyspace::Keyspace,
    pending::{Appender, PendingRow},
    revision::{Revision, RowKey},
    row::{self, Put, Row},
    tombstones::Tombstones,
    view::ReadView,
};
use crate::{
    backend::{Batch, Bucket},
    lease::Leases,
};

/// After this many consecutive deletions in a transaction, the following ones are packed into [`Tombstones`]. Packing
/// does not pay off for fewer, because each run takes a separate pass over the backend's tree.
const MAX_UNPACKED_DELETES: u32 = 1024;

/// The apply thread's private write state, which runs ahead of what readers see.
#[derive(Default)]
pub(crate) struct Writer {
    pub appender: Appender,
    /// Main revision of the last transaction with a change.
    pub current: i64,
    /// Revision of the last compaction.
    pub compacted: i64,
    /// Packed tombstones that have not been passed to the backend yet. They must be committed together with the batch.
    pub tombstones: Vec<Arc<Tombstones>>,
    /// The run that the open transaction is filling.
    pub open_run: Option<Tombstones>,
    /// Number of deletions in the open transaction since its last put.
    pub consecutive_deletes: u32,
}

/// Counts of the changes made by transactions, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Changes {
    pub puts: u32,
    pub deletes: u32,
    pub put_bytes: u64,
    /// Transactions with more than one change.
    pub txns: u32,
}

impl Changes {
    /// Adds the changes of one transaction.
    pub(crate) fn add(&mut self, txn: Changes) {
        self.puts += txn.puts;
        self.deletes += txn.deletes;
        self.put_bytes += txn.put_bytes;
        self.txns += u32::from(txn.puts + txn.deletes > 1);
    }
}

/// An open transaction.
pub(crate) struct WriteTxn<'a> {
    pub keyspace: &'a Keyspace,
    pub writer: &'a mut Writer,
    pub leases: &'a RwLock<Leases>,
    /// The backend batch to which the transaction's rows are added.
    pub batch: &'a mut Batch,
    pub changes: Changes,
}

impl WriteTxn<'_> {
    /// Returns the current revision. After the first change, this is the transaction's own revision.
    pub(crate) fn revision(&self) -> i64 {
        self.writer.current + i64::from(self.change_count() > 0)
    }

    /// Returns a view that includes this transaction's changes. It needs no pin, because a compaction can only start
    /// after the apply thread has scheduled it.
    pub(crate) fn view(&self) -> ReadView<'_> {
        ReadView::new(self.keyspace, self.revision(), self.writer.compacted)
    }

    /// Writes `key`.
    pub(crate) fn put(&mut self, key: &[u8], value: &[u8], lease: i64) {
        self.finish_deletes();
        let row_key = RowKey {
            revision: self.next_revision(),
            tombstone: false,
        };
        let put = |generation: Generation| Put {
            key,
            value,
            create: generation.create,
            version: generation.version,
            lease,
        };
        let shape = |generation| RowShape {
            // The length fits, because the backend rejects rows larger than 512 MiB.
            bytes: put(generation).len(row_key.revision.main) as u32,
            has_lease: lease != 0,
        };
        let (generation, replaced) = self.keyspace.index.put(key, row_key.revision, shape);
        self.changes.puts += 1;
        self.changes.put_bytes += row::put_size(key, value) as u64;
        self.attach(key, lease, generation.version > 1);
        self.append_row(row_key, Row::put(row_key, &put(generation)), replaced);
    }

    /// Deletes the existing keys in `interval` and returns how many there were.
    pub(crate) fn delete(&mut self, interval: KeyInterval<'_>) -> usize {
        let first = self.next_revision();
        let keyspace = self.keyspace;
        let before = self.changes.deletes;
        keyspace
            .index
            .delete(interval, first, |key, revision, put| {
                self.changes.deletes += 1;
                self.attach(key, 0, true);
                self.writer.consecutive_deletes += 1;
                if self.writer.consecutive_deletes > MAX_UNPACKED_DELETES {
                    // A packed tombstone does not record the put, so the flush thread cannot evict it.
                    keyspace.cache.remove(put);
                    self.pack(revision, key);
                    return;
                }
                let row_key = RowKey {
                    revision,
                    tombstone: true,
                };
                self.append_row(row_key, Row::tombstone(row_key, key), Some(put));
            });
        (self.changes.deletes - before) as usize
    }

    /// Ends the transaction and returns what it changed.
    pub(crate) fn finish(mut self) -> Changes {
        self.finish_deletes();
        self.writer.current = self.revision();
        self.changes
    }

    fn change_count(&self) -> u32 {
        self.changes.puts + self.changes.deletes
    }

    /// Returns the revision that the next change gets.
    pub(crate) fn next_revision(&self) -> Revision {
        Revision::new(self.writer.current + 1, self.change_count())
    }

    fn attach(&self, key: &[u8], lease: i64, existed: bool) {
        let old = if existed {
            self.leases.read().lease_of(key)
        } else {
            0
        };
        if old != lease {
            self.leases.write().set_lease(key, lease);
        }
    }

    fn pack(&mut self, revision: Revision, key: &[u8]) {
        let open_run = &mut self.writer.open_run;
        let run = open_run.get_or_insert_with(|| Tombstones::new(revision));
        run.push(revision, key);
        if run.is_full() {
            self.finish_run();
        }
    }

    /// Ends a series of consecutive deletions, so that its rows precede those of the next change.
    fn finish_deletes(&mut self) {
        if std::mem::take(&mut self.writer.consecutive_deletes) > MAX_UNPACKED_DELETES {
            self.finish_run();
        }
    }

    fn finish_run(&mut self) {
        if let Some(mut run) = self.writer.open_run.take() {
            run.shrink_to_fit();
            let run = Arc::new(run);
            (self.writer.appender).push_tombstones(&self.keyspace.read_states, run.clone());
            self.writer.tombstones.push(run);
        }
    }

    fn append_row(&mut self, key: RowKey, row: Row, replaced: Option<Revision>) {
        let value = row.value.clone();
        let pending = PendingRow {
            key,
            value,
            replaced,
        };
        (self.writer.appender).push(&self.keyspace.read_states, pending);
        self.batch.put(Bucket::Key, row.key, row.value);
    }
}
