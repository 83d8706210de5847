//! Compares HashKV with a second implementation that, like etcd, computes it from the rows alone.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Bound, ControlFlow},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::*},
    },
    time::Duration,
};

use kvstore::{
    ApplyError, StoreConfig,
    backend::{Backend, Bucket, memory::MemoryBackend},
    mvcc::KeyValueHash,
    pb::mvccpb::KeyValue,
};
use prost::Message;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use testkit::{request, wait::eventually};

use crate::common::*;

const NEVER_COMPACTED: i64 = -1;

/// A row of bucket `key`.
#[derive(Clone)]
struct Row {
    row_key: Vec<u8>,
    value: Vec<u8>,
}

impl Row {
    fn main(&self) -> i64 {
        i64::from_be_bytes(self.row_key[..8].try_into().unwrap())
    }

    fn is_tombstone(&self) -> bool {
        self.row_key.len() == 18
    }

    fn key(&self) -> Vec<u8> {
        KeyValue::decode(&self.value[..]).unwrap().key.to_vec()
    }
}

/// Returns the rows up to `revision` that a compaction at `revision` retains. `with_tombstones` includes the tombstones
/// written by that revision itself, which stay in the database but are not part of any hash.
fn retained_rows(rows: &[Row], revision: i64, with_tombstones: bool) -> BTreeSet<Vec<u8>> {
    let mut latest_rows = BTreeMap::new();
    for row in rows.iter().filter(|row| row.main() <= revision) {
        latest_rows.insert(row.key(), row);
    }
    latest_rows
        .into_values()
        .filter(|row| !row.is_tombstone() || (with_tombstones && row.main() == revision))
        .map(|row| row.row_key.clone())
        .collect()
}

/// Returns the rows that exist after a compaction at `revision`.
fn rows_after_compaction(rows: &[Row], revision: i64) -> Vec<Row> {
    let retained = retained_rows(rows, revision, true);
    let remaining = rows
        .iter()
        .filter(|row| row.main() > revision || retained.contains(&row.row_key));
    remaining.cloned().collect()
}

/// The hash of the existing rows up to `revision`, after a compaction at `compact_revision`.
fn checksum(
    rows: &[Row],
    compact_revision: i64,
    revision: i64,
    retained: &BTreeSet<Vec<u8>>,
) -> u32 {
    let mut hash = crc32c::crc32c(b"key");
    for row in rows.iter().filter(|row| row.main() <= revision) {
        let superseded = row.main() <= compact_revision
            && !retained.is_empty()
            && !retained.contains(&row.row_key);
        // Older members do not have this row.
        let newer_only = row.main() == compact_revision && row.is_tombstone();
        if !superseded && !newer_only {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &row.row_key), &row.value);
        }
    }
    hash
}

/// Returns the hash that a member reports if it has the full `history` and was last compacted at `compact_revision`.
fn expected_hash(history: &[Row], compact_revision: i64, revision: i64) -> u32 {
    let rows = rows_after_compaction(history, compact_revision);
    checksum(
        &rows,
        compact_revision,
        revision,
        &retained_rows(&rows, revision, false),
    )
}

/// Returns the hash that a compaction at `revision` stores.
fn expected_compaction_hash(history: &[Row], previous: i64, revision: i64) -> u32 {
    let rows = rows_after_compaction(history, previous);
    checksum(
        &rows,
        previous,
        revision,
        &retained_rows(&rows, revision, true),
    )
}

fn rows(backend: &MemoryBackend) -> Vec<Row> {
    let mut rows = Vec::new();
    let full_range = (Bound::Unbounded, Bound::Unbounded);
    let view = backend.view().unwrap();
    view.scan(Bucket::Key, full_range, &mut |row_key, value| {
        rows.push(Row {
            row_key: row_key.to_vec(),
            value: value.to_vec(),
        });
        ControlFlow::Continue(())
    })
    .unwrap();
    rows
}

/// A store whose rows can be inspected, and one with the same history that is never compacted.
struct StorePair {
    subject: TestStore,
    backend: Arc<MemoryBackend>,
    uncompacted: TestStore,
    uncompacted_backend: Arc<MemoryBackend>,
}

impl StorePair {
    fn new() -> StorePair {
        let backend = Arc::default();
        let uncompacted_backend = Arc::default();
        let fast_flush_config = || StoreConfig {
            flush_interval: Duration::from_millis(1),
            ..config()
        };
        StorePair {
            subject: TestStore::with_config(fast_flush_config(), Arc::clone(&backend) as _),
            backend,
            uncompacted: TestStore::with_config(
                fast_flush_config(),
                Arc::clone(&uncompacted_backend) as _,
            ),
            uncompacted_backend,
        }
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        self.uncompacted.put(key, value);
        self.subject.put(key, value)
    }

    fn delete(&mut self, key: &str, end: &str) -> i64 {
        self.uncompacted.delete(key, end);
        self.subject.delete(key, end);
        self.current_revision()
    }

    fn current_revision(&self) -> i64 {
        self.subject.store.reader().revision()
    }

    fn history(&mut self) -> Vec<Row> {
        self.uncompacted.store.flush().unwrap();
        rows(&self.uncompacted_backend)
    }

    fn hash(&self, revision: i64) -> Result<KeyValueHash, ApplyError> {
        self.subject
            .store
            .reader()
            .hash_kv(revision)
            .map(|result| result.0)
    }

    /// Waits until the rows of the last compaction are deleted.
    fn wait_for_compaction(&mut self) {
        let reader = self.subject.store.reader();
        while reader.finished_compaction() < reader.compact_revision() {
            std::thread::yield_now();
        }
        self.subject.store.flush().unwrap();
    }

    /// Checks every readable revision, except those of compactions, which have stored hashes.
    fn check(&mut self) {
        let history = self.history();
        let compact_revision = self.subject.store.reader().compact_revision();
        let current = self.current_revision();
        for revision in (compact_revision + 1).max(1)..=current {
            let expected = KeyValueHash {
                hash: expected_hash(&history, compact_revision, revision),
                compact_revision,
                revision,
            };
            assert_eq!(self.hash(revision), Ok(expected));
        }
        assert_eq!(
            self.hash(0).unwrap().hash,
            expected_hash(&history, compact_revision, current)
        );
    }
}

#[test]
fn a_key_that_is_deleted_and_recreated_in_the_hashed_revision_counts_as_deleted() {
    let mut stores = StorePair::new();
    let compact_revision = stores.put("a", "old");
    stores.subject.compact(compact_revision).unwrap();
    for test_store in [&mut stores.subject, &mut stores.uncompacted] {
        run_txn(
            test_store,
            request::txn([delete("a", "\0"), put("a", "new")]),
        );
    }
    // etcd finds no row to keep, so it also hashes the superseded one.
    let expected = checksum(
        &stores.history(),
        compact_revision,
        stores.current_revision(),
        &BTreeSet::new(),
    );
    assert_eq!(stores.hash(0).unwrap().hash, expected);
}

#[test]
fn every_revision_hashes_correctly_during_and_after_compaction() {
    for seed in 0..30 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut stores = StorePair::new();
        let mut compacted_at = NEVER_COMPACTED;
        for step in 0..60 {
            let key = ["a", "b", "c"][rng.random_range(0..3)];
            match rng.random_range(0..10) {
                0..5 => drop(stores.put(key, &step.to_string())),
                5..8 => drop(stores.delete(key, "")),
                // Deletes everything. A hash then skips no rows.
                8 => drop(stores.delete("a", "z")),
                _ => {
                    let revision =
                        rng.random_range(compacted_at.max(0)..=stores.current_revision());
                    if revision > compacted_at.max(0) {
                        stores.subject.compact(revision).unwrap();
                        compacted_at = revision;
                        stores.check();
                        stores.wait_for_compaction();
                        let history = stores.history();
                        let remaining = rows(&stores.backend);
                        let expected = rows_after_compaction(&history, revision);
                        assert!(
                            remaining
                                .iter()
                                .map(|row| &row.row_key)
                                .eq(expected.iter().map(|row| &row.row_key))
                        );
                    }
                }
            }
        }
        stores.check();
    }
}

#[test]
fn a_tombstone_at_the_compact_revision_is_retained_but_not_hashed() {
    for has_other_keys in [false, true] {
        let mut stores = StorePair::new();
        stores.put("gone", "1");
        if has_other_keys {
            stores.put("stays", "1");
        }
        let revision = stores.delete("gone", "");
        stores.subject.compact(revision).unwrap();
        stores.wait_for_compaction();
        let remaining = rows(&stores.backend);
        assert!(
            remaining
                .iter()
                .any(|row| row.is_tombstone() && row.main() == revision)
        );
        stores.put("later", "1");
        stores.check();
        let without_tombstones: Vec<_> = remaining
            .into_iter()
            .filter(|row| !row.is_tombstone())
            .collect();
        let nothing_retained = BTreeSet::new();
        stores.put("last", "1");
        let later_rows = stores
            .history()
            .into_iter()
            .filter(|row| row.main() > revision);
        let rows: Vec<_> = without_tombstones.into_iter().chain(later_rows).collect();
        assert_eq!(
            stores.hash(0).unwrap().hash,
            checksum(
                &rows,
                revision,
                stores.current_revision(),
                &nothing_retained
            )
        );
    }
}

#[test]
fn a_compaction_does_not_change_the_hash_at_its_revision() {
    let mut stores = StorePair::new();
    for round in 0..5 {
        for key in ["a", "b", "c"] {
            stores.put(key, &round.to_string());
        }
        stores.delete("b", "");
        let revision = stores.put("a", "last");
        stores.put("a", "newer");
        let before = stores.hash(revision).unwrap();
        stores.subject.compact(revision).unwrap();
        stores.wait_for_compaction();
        assert_eq!(stores.hash(revision), Ok(before));
    }
}

#[test]
fn the_last_ten_compactions_keep_their_checksums() {
    let mut stores = StorePair::new();
    let mut compact_revisions = vec![NEVER_COMPACTED];
    for round in 0..13 {
        stores.put("k", &round.to_string());
        stores.put(&format!("k{}", round % 4), "v");
        let revision = if round % 3 == 0 {
            stores.delete("k", "l")
        } else {
            stores.current_revision()
        };
        stores.subject.compact(revision).unwrap();
        // A compaction stores no hash if the previous one is unfinished.
        stores.wait_for_compaction();
        compact_revisions.push(revision);
    }
    let history = stores.history();
    for (n, pair) in compact_revisions.windows(2).enumerate() {
        let previous = pair[0];
        let revision = pair[1];
        let response = stores.hash(revision);
        if n < 3 {
            assert_eq!(response, Err(ApplyError::Compacted), "{revision}");
            continue;
        }
        let expected = KeyValueHash {
            hash: expected_compaction_hash(&history, previous, revision),
            compact_revision: previous,
            revision,
        };
        assert_eq!(response, Ok(expected));
    }
}

#[test]
fn hashes_computed_during_compactions_are_correct() {
    let mut stores = StorePair::new();
    let done = Arc::new(AtomicBool::new(false));
    let hash_count = Arc::new(AtomicUsize::new(0));
    let threads: Vec<_> = (0..2)
        .map(|_| {
            let reader = stores.subject.store.reader();
            let done = done.clone();
            let hashes = hash_count.clone();
            std::thread::spawn(move || {
                let mut responses = Vec::new();
                while !done.load(Acquire) {
                    responses.extend(reader.hash_kv(0).map(|result| result.0));
                    hashes.fetch_add(1, Relaxed);
                }
                responses
            })
        })
        .collect();
    for round in 0.. {
        if round >= 400 && hash_count.load(Relaxed) >= 200 {
            break;
        }
        stores.put(&format!("k{}", round % 7), &round.to_string());
        if round % 11 == 10 {
            stores.delete("k", "l");
        }
        if round % 3 == 2 {
            let revision = stores.current_revision() - round % 2;
            stores.subject.compact(revision).unwrap();
        }
    }
    done.store(true, Release);
    let history = stores.history();
    let mut expected = BTreeMap::new();
    let mut checked = 0;
    for response in threads
        .into_iter()
        .flat_map(|thread| thread.join().unwrap())
    {
        let revisions = (response.compact_revision, response.revision);
        let expected = expected
            .entry(revisions)
            .or_insert_with(|| expected_hash(&history, revisions.0, revisions.1));
        assert_eq!(response.hash, *expected, "{revisions:?}");
        checked += 1;
    }
    assert!(checked > 100, "{checked}");
}

#[test]
fn a_large_store_skips_compaction_hashes_and_hash_kv_is_the_same_after_a_restart() {
    let backend = Arc::new(MemoryBackend::default());
    let mut test_store = TestStore::with_backend(backend.clone());
    test_store.store.hash_compactions_up_to(1 << 20);
    let reader = test_store.store.reader();
    for bytes in [1, 2 << 20] {
        let revision = test_store.put("k", &"v".repeat(bytes));
        test_store.store.flush().unwrap();
        test_store.compact(revision).unwrap();
        eventually("compacted", || reader.finished_compaction() == revision);
        assert_eq!(reader.compaction_hashes().len(), 1);
    }
    let hash = reader.hash_kv(3).unwrap();
    test_store.store.close().unwrap();
    assert_eq!(
        TestStore::with_backend(backend)
            .store
            .reader()
            .hash_kv(3)
            .unwrap(),
        hash
    );
}
