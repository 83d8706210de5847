//! The in-memory key index, which holds every key and its history in key order (etcd: mvcc/index.go, `treeIndex`).
//!
//! A single lock guards the index. No method holds it for more than [`SCAN_KEYS`](super::tree::SCAN_KEYS) keys at a
//! time, so a put only waits microseconds even while a request is counting all keys. Such a scan is still consistent,
//! because it reads at a fixed revision and compaction never passes a pinned revision.
//!
//! Invariant: `floor` is the oldest readable revision. At that revision and all later ones, lookups return the same
//! results as if there had been no compaction. `floor` never rises above a pinned revision, unless the pin belongs to a
//! streamed response whose client is too slow (see `response_pins`).

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
    sync::Arc,
    time::Instant,
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{
    block::Block,
    history::{Generation, PutHead, RowShape},
    interval::KeyInterval,
    packed_keys::KeyRef,
    response_pins::{ResponsePin, ResponsePins},
    revision::{Revision, RowKey},
    tree::Tree,
};

/// The key index.
pub(crate) struct Index {
    tree: RwLock<IndexState>,
    /// See [`Tree::has_gaps`].
    has_gaps: bool,
    pins: Arc<Pins>,
    response_pins: Arc<ResponsePins>,
}

struct IndexState {
    tree: Tree,
    /// The oldest readable revision. Compaction may have removed anything that was superseded at this revision.
    floor: i64,
}

/// The value of `floor` for an index that has never been compacted.
pub(crate) const NO_FLOOR: i64 = 0;

/// The requested revision is older than the oldest readable revision, so the result could be incomplete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BelowFloor;

impl Index {
    /// Creates an index over `tree`.
    pub(crate) fn new(tree: Tree) -> Self {
        Index {
            has_gaps: tree.has_gaps,
            tree: RwLock::new(IndexState {
                tree,
                floor: NO_FLOOR,
            }),
            pins: Arc::default(),
            response_pins: Arc::default(),
        }
    }

    /// Records a put, and returns its generation and the revision of the put that it replaces. `shape` computes the
    /// metadata of the new row.
    pub(crate) fn put(
        &self,
        key: &[u8],
        at_rev: Revision,
        shape: impl FnOnce(Generation) -> RowShape,
    ) -> (Generation, Option<Revision>) {
        self.tree.write().tree.put(key, at_rev, shape)
    }

    /// Deletes every live key in `interval`, in key order. The first deletion is at revision `at_rev`, and each later
    /// one takes the next sub revision. For each key, calls `on_deleted` with the revisions of the deletion and of the
    /// key's last put. The lock is not held during that call.
    pub(crate) fn delete(
        &self,
        interval: KeyInterval<'_>,
        mut at_rev: Revision,
        mut on_deleted: impl FnMut(&[u8], Revision, Revision),
    ) {
        let (first, end) = interval.bounds();
        let mut resume_key: Option<Box<[u8]>> = None;
        loop {
            let mut keys = Vec::new();
            let from = resume_key.as_deref().map_or(first, Bound::Included);
            let mut state = self.tree.write();
            resume_key = state.tree.delete((from, end), at_rev, &mut keys);
            end_step(state, resume_key.is_some());
            for (key, put) in keys {
                on_deleted(&key, at_rev, put);
                at_rev.sub += 1;
            }
            if resume_key.is_none() {
                return;
            }
        }
    }

    /// Returns the revision of the key's current put as of revision `at_rev`, if the key exists then.
    pub(crate) fn lookup(&self, key: &[u8], at_rev: i64) -> Result<Option<Revision>, BelowFloor> {
        let found = self
            .read_lock_at(at_rev)?
            .tree
            .find(key, |block, position| block.at_rev(position, at_rev));
        Ok(found.flatten())
    }

    /// Returns the changes to any of `keys` in the main revisions `first..=last`, in ascending order. Returns `None` if there
    /// are more than `limit` changes, or if a compaction may have removed some.
    pub(crate) fn revisions_changing<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        (first, last): (i64, i64),
        limit: usize,
    ) -> Option<Vec<Revision>> {
        let mut revisions = Vec::new();
        for key in keys {
            self.read_lock_at(first)
                .ok()?
                .tree
                .find(key, |block, position| {
                    let history = block.history(position);
                    let changes = history.row_lengths(Revision::new(first, 0), last);
                    revisions.extend(changes.take(limit + 1).map(|(revision, _)| revision));
                });
            if revisions.len() > limit {
                return None;
            }
        }
        revisions.sort_unstable();
        Some(revisions)
    }

    /// Calls `visit` for each key of `interval` that exists at revision `at_rev`, in key order, until it breaks. The lock
    /// is held during `visit`. A scan that takes the lock several times is consistent only if the caller has pinned
    /// `at_rev` or is the apply thread.
    pub(crate) fn scan(
        &self,
        interval: KeyInterval<'_>,
        at_rev: i64,
        mut visit: impl FnMut(KeyRef<'_>, Revision) -> ControlFlow<()>,
    ) -> Result<(), BelowFloor> {
        self.walk(interval, at_rev, |block, position| {
            match block.at_rev(position, at_rev) {
                Some(revision) => visit(block.names.get(position), revision),
                None => ControlFlow::Continue(()),
            }
        })
    }

    /// Like [`Self::scan`], but passes all indexed metadata for each put. It sees the keys as they were just before the
    /// change `end`, which may be in the middle of a transaction. The revision before that transaction must be pinned.
    pub(crate) fn scan_heads(
        &self,
        interval: KeyInterval<'_>,
        end: Revision,
        mut visit: impl FnMut(KeyRef<'_>, PutHead) -> ControlFlow<()>,
    ) -> Result<(), BelowFloor> {
        self.walk(interval, end.main - 1, |block, position| {
            match block.head_before(position, end) {
                Some(mut head) => {
                    head.generation.take_if(|_| self.has_gaps);
                    visit(block.names.get(position), head)
                }
                None => ControlFlow::Continue(()),
            }
        })
    }

    /// Returns the number of keys that [`Self::scan_heads`] would visit. Skips the parts of the index in which no key
    /// has been created or deleted since `end`. After each step, calls `advance` with the number of entries visited.
    pub(crate) fn count<E: From<BelowFloor>>(
        &self,
        interval: KeyInterval<'_>,
        end: Revision,
        mut advance: impl FnMut(usize) -> Result<(), E>,
    ) -> Result<usize, E> {
        let (first, to) = interval.bounds();
        let mut keys = 0;
        let mut resume_key = None::<Box<[u8]>>;
        loop {
            let from = resume_key.as_deref().map_or(first, Bound::Included);
            let step = self.read_lock_at(end.main - 1)?.tree.count((from, to), end);
            advance(step.work)?;
            keys += step.keys;
            resume_key = step.resume_key;
            if resume_key.is_none() {
                return Ok(keys);
            }
        }
    }

    /// Returns whether a scan of `interval` would visit at most `max_keys` keys. Deleted keys count until they are
    /// compacted.
    pub(crate) fn spans_at_most(&self, interval: KeyInterval<'_>, max_keys: usize) -> bool {
        let mut visited = 0;
        let result = self.walk(interval, i64::MAX, |_, _| {
            visited += 1;
            if visited > max_keys {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        result.is_ok() && visited <= max_keys
    }

    /// Returns whether any key exists at revision `at_rev`. A key deleted at exactly `at_rev` counts only if `include_deleted` is set,
    /// because a compaction at `at_rev` keeps its tombstone. As in etcd, that also applies if `at_rev` created the key again.
    pub(crate) fn retains_any(
        &self,
        at_rev: i64,
        include_deleted: bool,
    ) -> Result<bool, BelowFloor> {
        let mut found = false;
        self.walk(KeyInterval::From(b""), at_rev, |block, position| {
            let exists = block.at_rev(position, at_rev).is_some();
            let is_deleted = || block.history(position).is_deleted_at(at_rev);
            found = if include_deleted {
                exists || is_deleted()
            } else {
                exists && !is_deleted()
            };
            if found {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        })?;
        Ok(found)
    }

    /// Calls `read` with the lock held, for a scan at revision `at_rev` that divides its work into steps itself.
    pub(super) fn with_tree<T>(
        &self,
        at_rev: i64,
        read: impl FnOnce(&Tree) -> T,
    ) -> Result<T, BelowFloor> {
        Ok(read(&self.read_lock_at(at_rev)?.tree))
    }

    fn walk(
        &self,
        interval: KeyInterval<'_>,
        at_rev: i64,
        mut visit: impl FnMut(&Block, usize) -> ControlFlow<()>,
    ) -> Result<(), BelowFloor> {
        let (first, end) = interval.bounds();
        let mut resume_key: Option<Box<[u8]>> = None;
        loop {
            let from = resume_key.as_deref().map_or(first, Bound::Included);
            resume_key = self
                .read_lock_at(at_rev)?
                .tree
                .visit((from, end), &mut visit);
            if resume_key.is_none() {
                return Ok(());
            }
        }
    }

    fn read_lock_at(&self, at_rev: i64) -> Result<RwLockReadGuard<'_, IndexState>, BelowFloor> {
        let state = self.tree.read();
        if at_rev < state.floor {
            return Err(BelowFloor);
        }
        Ok(state)
    }

    /// Returns the revision below which compaction may have removed rows.
    pub(crate) fn floor(&self) -> i64 {
        self.tree.read().floor
    }

    /// Returns the number of keys that exist now.
    pub(crate) fn live_keys(&self) -> usize {
        self.tree.read().tree.live_keys()
    }

    /// Returns the number of keys that have a history.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.tree.read().tree.len()
    }
}

/// Compaction.
impl Index {
    #[cfg(test)]
    pub(crate) fn raise_floor(&self, at_rev: i64) -> bool {
        self.raise_floor_at(at_rev, Instant::now(), true)
    }

    /// Raises the oldest readable revision to `at_rev`, which allows a compaction at `at_rev` to proceed. Returns `false` if a
    /// reader has pinned an older revision. Streamed responses only count while the database `has_headroom` to grow.
    pub(crate) fn raise_floor_at(&self, at_rev: i64, now: Instant, has_headroom: bool) -> bool {
        let pins = self.pins.counts.lock();
        if pins
            .first_key_value()
            .is_some_and(|(pinned, _)| *pinned < at_rev)
        {
            return false;
        }
        // This check cannot miss a streamed response that is just starting. A response creates its pin either while a
        // view already pins the same revision, or before the compaction is scheduled.
        if has_headroom && self.response_pins.pins_any(self.floor()..at_rev, now) {
            return false;
        }
        self.response_pins.log_aborted(self.floor()..at_rev, now);
        let mut state = self.tree.write();
        state.floor = state.floor.max(at_rev);
        true
    }

    /// Removes the history entries that a compaction at `at_rev` discards, starting at key `resume_key`. Stops after `limit`
    /// entries or [`SCAN_KEYS`](super::tree::SCAN_KEYS) keys, and returns the key at which to resume, or `None` when
    /// done. Call [`Self::raise_floor_at`] first.
    pub(crate) fn compact(
        &self,
        at_rev: i64,
        resume_key: Option<Box<[u8]>>,
        limit: usize,
        dropped_rows: &mut Vec<RowKey>,
    ) -> Option<Box<[u8]>> {
        let mut state = self.tree.write();
        debug_assert!(state.floor >= at_rev);
        let resume_key = state.tree.compact(at_rev, resume_key, limit, dropped_rows);
        end_step(state, resume_key.is_some());
        resume_key
    }
}

/// Releases the write lock after one step of a long change. If another step follows, the lock is handed to the waiting
/// threads, because that step would otherwise take it again before they wake up.
fn end_step(state: RwLockWriteGuard<'_, IndexState>, has_next_step: bool) {
    if has_next_step {
        RwLockWriteGuard::unlock_fair(state);
    }
}

/// The revisions that are being read, each with its number of readers.
#[derive(Default)]
struct Pins {
    counts: Mutex<BTreeMap<i64, usize>>,
}

/// A guard that prevents compaction past a revision until it is dropped.
pub(crate) struct Pin {
    pins: Arc<Pins>,
    revision: i64,
}

impl Index {
    /// Calls `load_revision` and pins the revision that it returns. The oldest readable revision cannot advance between the two
    /// steps. It may already be past the pinned revision, in which case scans return [`BelowFloor`].
    pub(crate) fn pin(&self, load_revision: impl FnOnce() -> i64) -> Pin {
        let mut counts = self.pins.counts.lock();
        let revision = load_revision();
        *counts.entry(revision).or_default() += 1;
        Pin {
            pins: self.pins.clone(),
            revision,
        }
    }

    /// Pins revision `revision` for a streamed response. The client controls how long streaming takes, so the pin can expire.
    pub(crate) fn pin_response(&self, revision: i64) -> ResponsePin {
        self.response_pins.pin(revision, Instant::now())
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut counts = self.pins.counts.lock();
        if let Some(count) = counts.get_mut(&self.revision) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.revision);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{history::placeholder_shape, tree::SCAN_KEYS};

    fn index_with_keys(keys: usize) -> Index {
        let index = Index::new(Tree::default());
        for n in 0..keys {
            index.put(&key(n), Revision::new(2 + n as i64, 0), placeholder_shape);
        }
        index
    }

    fn key(n: usize) -> Vec<u8> {
        format!("{n:06}").into_bytes()
    }

    fn keys_at(index: &Index, interval: KeyInterval<'_>, at_rev: i64) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        let result = index.scan(interval, at_rev, |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        });
        assert_eq!(result, Ok(()));
        keys
    }

    #[test]
    fn a_scan_across_lock_acquisitions_visits_each_key_once() {
        let count = 3 * SCAN_KEYS + 1;
        let index = index_with_keys(count);
        for n in [count, 2 * SCAN_KEYS, SCAN_KEYS, 1, 0] {
            let first = key(0);
            let end = key(n);
            let keys = keys_at(&index, KeyInterval::Between(&first, &end), i64::MAX);
            assert_eq!(keys, (0..n).map(key).collect::<Vec<_>>());
        }
        assert_eq!(
            keys_at(&index, KeyInterval::From(b"\0"), i64::MAX).len(),
            count
        );
        assert_eq!(keys_at(&index, KeyInterval::From(b"\0"), 11).len(), 10);
        assert_eq!(
            keys_at(&index, KeyInterval::One(&key(5)), i64::MAX),
            [key(5)]
        );
        assert!(keys_at(&index, KeyInterval::Between(b"9", b"1"), i64::MAX).is_empty());
    }

    #[test]
    fn deletes_assign_sub_revisions_in_key_order() {
        let count = 2 * SCAN_KEYS;
        let index = index_with_keys(count);
        index.delete(
            KeyInterval::One(&key(1)),
            Revision::new(5000, 0),
            |_, _, _| {},
        );
        let mut deleted = Vec::new();
        index.delete(
            KeyInterval::From(b"\0"),
            Revision::new(6000, 3),
            |key, revision, _| deleted.push((key.to_vec(), revision)),
        );
        assert_eq!(deleted.len(), count - 1);
        assert!(
            deleted
                .iter()
                .zip(3..)
                .all(|((_, revision), sub)| *revision == Revision::new(6000, sub))
        );
        assert!(deleted.is_sorted());
        assert_eq!(index.live_keys(), 0);
        assert_eq!(
            keys_at(&index, KeyInterval::From(b"\0"), 5999).len(),
            count - 1
        );
        assert!(keys_at(&index, KeyInterval::From(b"\0"), 6000).is_empty());
    }

    fn compact_all(index: &Index, at_rev: i64, limit: usize) -> Vec<RowKey> {
        let mut dropped_rows = Vec::new();
        let mut resume_key = None;
        loop {
            resume_key = index.compact(at_rev, resume_key, limit, &mut dropped_rows);
            if resume_key.is_none() {
                return dropped_rows;
            }
        }
    }

    #[test]
    fn incremental_compaction_drops_each_revision_once() {
        let count = SCAN_KEYS + 10;
        for limit in [1, 7, usize::MAX] {
            let index = index_with_keys(count);
            for n in 0..count {
                index.put(&key(n), Revision::new(1000, n as u32), placeholder_shape);
            }
            index.delete(
                KeyInterval::One(&key(3)),
                Revision::new(1001, 0),
                |_, _, _| {},
            );
            assert!(index.raise_floor(1002));
            let mut dropped_rows = compact_all(&index, 1002, limit);
            dropped_rows.sort();
            dropped_rows.dedup();
            assert_eq!(dropped_rows.len(), count + 2, "limit {limit}");
            assert_eq!(index.len(), count - 1);
            assert_eq!(
                index.lookup(&key(4), 1002),
                Ok(Some(Revision::new(1000, 4)))
            );
        }
    }

    #[test]
    fn a_pinned_revision_blocks_compaction_and_compacted_reads_are_rejected() {
        let index = index_with_keys(3);
        let pin = index.pin(|| 3);
        let other = index.pin(|| 3);
        assert!(index.raise_floor(3));
        assert!(!index.raise_floor(4));
        drop(pin);
        assert!(!index.raise_floor(4));
        drop(other);
        assert!(index.raise_floor(4));
        assert_eq!(index.lookup(&key(0), 3), Err(BelowFloor));
        assert_eq!(index.lookup(&key(0), 4), Ok(Some(Revision::new(2, 0))));
    }
}
