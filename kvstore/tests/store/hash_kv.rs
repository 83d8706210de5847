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
use rand::{Rng, SeedableRng, rngs::SmallRng};
use testkit::{request, wait::eventually};

use crate::common::*;

const NEVER: i64 = -1;

/// A row of bucket `key`.
#[derive(Clone)]
struct Row {
    at: Vec<u8>,
    value: Vec<u8>,
}

impl Row {
    fn main(&self) -> i64 {
        i64::from_be_bytes(self.at[..8].try_into().unwrap())
    }

    fn tombstone(&self) -> bool {
        self.at.len() == 18
    }

    fn key(&self) -> Vec<u8> {
        KeyValue::decode(&self.value[..]).unwrap().key.to_vec()
    }
}

/// The rows up to `at` that a compaction at `at` keeps. `with_tombstones` includes the tombstones written by `at`
/// itself: they stay in the database, but no hash includes them.
fn kept(rows: &[Row], at: i64, with_tombstones: bool) -> BTreeSet<Vec<u8>> {
    let mut last = BTreeMap::new();
    for row in rows.iter().filter(|row| row.main() <= at) {
        last.insert(row.key(), row);
    }
    last.into_values()
        .filter(|row| !row.tombstone() || (with_tombstones && row.main() == at))
        .map(|row| row.at.clone())
        .collect()
}

/// The rows that exist after a compaction at `at`.
fn compacted(rows: &[Row], at: i64) -> Vec<Row> {
    let kept = kept(rows, at, true);
    let left = rows
        .iter()
        .filter(|row| row.main() > at || kept.contains(&row.at));
    left.cloned().collect()
}

/// The hash of the existing rows up to `revision`, after a compaction at `compact`.
fn checksum(rows: &[Row], compact: i64, revision: i64, keep: &BTreeSet<Vec<u8>>) -> u32 {
    let mut hash = crc32c::crc32c(b"key");
    for row in rows.iter().filter(|row| row.main() <= revision) {
        let superseded = row.main() <= compact && !keep.is_empty() && !keep.contains(&row.at);
        // Older members do not have this row.
        let newer_only = row.main() == compact && row.tombstone();
        if !superseded && !newer_only {
            hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &row.at), &row.value);
        }
    }
    hash
}

/// The hash that a member returns if it has the whole `history` and was last compacted at `compact`.
fn answered(history: &[Row], compact: i64, revision: i64) -> u32 {
    let rows = compacted(history, compact);
    checksum(&rows, compact, revision, &kept(&rows, revision, false))
}

/// The hash that a compaction at `at` stores.
fn stored(history: &[Row], previous: i64, at: i64) -> u32 {
    let rows = compacted(history, previous);
    checksum(&rows, previous, at, &kept(&rows, at, true))
}

fn rows(backend: &MemoryBackend) -> Vec<Row> {
    let mut rows = Vec::new();
    let whole = (Bound::Unbounded, Bound::Unbounded);
    let view = backend.view().unwrap();
    view.scan(Bucket::Key, whole, &mut |at, value| {
        rows.push(Row {
            at: at.to_vec(),
            value: value.to_vec(),
        });
        ControlFlow::Continue(())
    })
    .unwrap();
    rows
}

/// A store whose rows can be inspected, and one with the same history that is never compacted.
struct Twins {
    log: Log,
    backend: Arc<MemoryBackend>,
    whole: Log,
    whole_backend: Arc<MemoryBackend>,
}

impl Twins {
    fn new() -> Twins {
        let backend = Arc::default();
        let whole_backend = Arc::default();
        let quick = || StoreConfig {
            flush_interval: Duration::from_millis(1),
            ..config()
        };
        Twins {
            log: Log::with(quick(), Arc::clone(&backend) as _),
            backend,
            whole: Log::with(quick(), Arc::clone(&whole_backend) as _),
            whole_backend,
        }
    }

    fn put(&mut self, key: &str, value: &str) -> i64 {
        self.whole.put(key, value);
        self.log.put(key, value)
    }

    fn delete(&mut self, key: &str, end: &str) -> i64 {
        self.whole.delete(key, end);
        self.log.delete(key, end);
        self.current()
    }

    fn current(&self) -> i64 {
        self.log.store.reader().revision()
    }

    fn history(&mut self) -> Vec<Row> {
        self.whole.store.flush().unwrap();
        rows(&self.whole_backend)
    }

    fn hash(&self, revision: i64) -> Result<KeyValueHash, ApplyError> {
        self.log.store.reader().hash_kv(revision).map(|both| both.0)
    }

    /// Waits until the rows of the last compaction are deleted.
    fn finish(&mut self) {
        let reader = self.log.store.reader();
        while reader.finished_compaction() < reader.compact_revision() {
            std::thread::yield_now();
        }
        self.log.store.flush().unwrap();
    }

    /// Checks every readable revision, except those of compactions, which have stored hashes.
    fn check(&mut self) {
        let history = self.history();
        let compact = self.log.store.reader().compact_revision();
        let current = self.current();
        for revision in (compact + 1).max(1)..=current {
            let expected = KeyValueHash {
                hash: answered(&history, compact, revision),
                compact_revision: compact,
                revision,
            };
            assert_eq!(self.hash(revision), Ok(expected));
        }
        assert_eq!(
            self.hash(0).unwrap().hash,
            answered(&history, compact, current)
        );
    }
}

#[test]
fn a_key_that_is_deleted_and_recreated_in_the_hashed_revision_counts_as_deleted() {
    let mut twins = Twins::new();
    let compact = twins.put("a", "old");
    twins.log.compact(compact).unwrap();
    for log in [&mut twins.log, &mut twins.whole] {
        run_txn(log, request::txn([delete("a", "\0"), put("a", "new")]));
    }
    // etcd finds no row to keep, so it also hashes the superseded one.
    let expected = checksum(&twins.history(), compact, twins.current(), &BTreeSet::new());
    assert_eq!(twins.hash(0).unwrap().hash, expected);
}

#[test]
fn every_revision_has_the_checksum_of_its_rows_while_and_after_they_are_compacted() {
    for seed in 0..30 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mut twins = Twins::new();
        let mut compacted_at = NEVER;
        for step in 0..60 {
            let key = ["a", "b", "c"][random.random_range(0..3)];
            match random.random_range(0..10) {
                0..5 => drop(twins.put(key, &step.to_string())),
                5..8 => drop(twins.delete(key, "")),
                // Deletes everything. A hash then skips no rows.
                8 => drop(twins.delete("a", "z")),
                _ => {
                    let at = random.random_range(compacted_at.max(0)..=twins.current());
                    if at > compacted_at.max(0) {
                        twins.log.compact(at).unwrap();
                        compacted_at = at;
                        twins.check();
                        twins.finish();
                        let history = twins.history();
                        let left = rows(&twins.backend);
                        let expected = compacted(&history, at);
                        assert!(
                            left.iter()
                                .map(|row| &row.at)
                                .eq(expected.iter().map(|row| &row.at))
                        );
                    }
                }
            }
        }
        twins.check();
    }
}

#[test]
fn a_tombstone_at_the_compaction_stays_in_the_database_but_in_no_hash() {
    for others in [false, true] {
        let mut twins = Twins::new();
        twins.put("gone", "1");
        if others {
            twins.put("stays", "1");
        }
        let at = twins.delete("gone", "");
        twins.log.compact(at).unwrap();
        twins.finish();
        let left = rows(&twins.backend);
        assert!(left.iter().any(|row| row.tombstone() && row.main() == at));
        twins.put("later", "1");
        twins.check();
        let without: Vec<_> = left.into_iter().filter(|row| !row.tombstone()).collect();
        let none = BTreeSet::new();
        twins.put("last", "1");
        let later = twins.history().into_iter().filter(|row| row.main() > at);
        let rows: Vec<_> = without.into_iter().chain(later).collect();
        assert_eq!(
            twins.hash(0).unwrap().hash,
            checksum(&rows, at, twins.current(), &none)
        );
    }
}

#[test]
fn a_compaction_leaves_the_checksum_at_its_revision_as_it_was() {
    let mut twins = Twins::new();
    for round in 0..5 {
        for key in ["a", "b", "c"] {
            twins.put(key, &round.to_string());
        }
        twins.delete("b", "");
        let at = twins.put("a", "last");
        twins.put("a", "newer");
        let before = twins.hash(at).unwrap();
        twins.log.compact(at).unwrap();
        twins.finish();
        assert_eq!(twins.hash(at), Ok(before));
    }
}

#[test]
fn the_last_ten_compactions_keep_their_checksums() {
    let mut twins = Twins::new();
    let mut points = vec![NEVER];
    for round in 0..13 {
        twins.put("k", &round.to_string());
        twins.put(&format!("k{}", round % 4), "v");
        let at = if round % 3 == 0 {
            twins.delete("k", "l")
        } else {
            twins.current()
        };
        twins.log.compact(at).unwrap();
        // A compaction stores no hash if the previous one is unfinished.
        twins.finish();
        points.push(at);
    }
    let history = twins.history();
    for (n, pair) in points.windows(2).enumerate() {
        let previous = pair[0];
        let at = pair[1];
        let answer = twins.hash(at);
        if n < 3 {
            assert_eq!(answer, Err(ApplyError::Compacted), "{at}");
            continue;
        }
        let expected = KeyValueHash {
            hash: stored(&history, previous, at),
            compact_revision: previous,
            revision: at,
        };
        assert_eq!(answer, Ok(expected));
    }
}

#[test]
fn hashes_computed_during_compactions_are_right() {
    let mut twins = Twins::new();
    let done = Arc::new(AtomicBool::new(false));
    let hashes = Arc::new(AtomicUsize::new(0));
    let askers: Vec<_> = (0..2)
        .map(|_| {
            let reader = twins.log.store.reader();
            let done = done.clone();
            let hashes = hashes.clone();
            std::thread::spawn(move || {
                let mut answers = Vec::new();
                while !done.load(Acquire) {
                    answers.extend(reader.hash_kv(0).map(|both| both.0));
                    hashes.fetch_add(1, Relaxed);
                }
                answers
            })
        })
        .collect();
    for round in 0.. {
        if round >= 400 && hashes.load(Relaxed) >= 200 {
            break;
        }
        twins.put(&format!("k{}", round % 7), &round.to_string());
        if round % 11 == 10 {
            twins.delete("k", "l");
        }
        if round % 3 == 2 {
            let at = twins.current() - round % 2;
            twins.log.compact(at).unwrap();
        }
    }
    done.store(true, Release);
    let history = twins.history();
    let mut expected = BTreeMap::new();
    let mut checked = 0;
    for answer in askers.into_iter().flat_map(|asker| asker.join().unwrap()) {
        let of = (answer.compact_revision, answer.revision);
        let expected = expected
            .entry(of)
            .or_insert_with(|| answered(&history, of.0, of.1));
        assert_eq!(answer.hash, *expected, "{of:?}");
        checked += 1;
    }
    assert!(checked > 100, "{checked}");
}

#[test]
fn a_large_store_hashes_a_compacted_revision_as_after_a_restart() {
    let backend = Arc::new(MemoryBackend::default());
    let mut log = Log::on(backend.clone());
    log.store.hash_compactions_up_to(1 << 20);
    let reader = log.store.reader();
    for bytes in [1, 2 << 20] {
        let revision = log.put("k", &"v".repeat(bytes));
        log.store.flush().unwrap();
        log.compact(revision).unwrap();
        eventually("compacted", || reader.finished_compaction() == revision);
        assert_eq!(reader.compaction_hashes().len(), 1);
    }
    let hash = reader.hash_kv(3).unwrap();
    log.store.close().unwrap();
    assert_eq!(Log::on(backend).store.reader().hash_kv(3).unwrap(), hash);
}
