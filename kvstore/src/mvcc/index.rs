//! The in-memory key index, which holds every key and its history in key order (etcd: mvcc/index.go, `treeIndex`).
//!
//! A single lock guards the index. No method holds it for more than [`SCAN_KEYS`](super::tree::SCAN_KEYS) keys at a
//! time, so a put only waits microseconds even while a request is counting all keys. Such a scan is still consistent,
//! because it reads at a fixed revision and compaction never passes a pinned revision.
//!
//! Invariant: `floor` is the oldest readable revision. At that revision and all later ones, lookups return the same
//! results as if there had been no compaction. `floor` never rises above a pinned revision, unless the pin belongs to a
//! streamed response whose client is too slow (see `answer_pins`).

use std::{
    collections::BTreeMap,
    ops::{Bound, ControlFlow},
    sync::Arc,
    time::Instant,
};

use parking_lot::{Mutex, RwLock, RwLockReadGuard};

use super::{
    answer_pins::{AnswerPin, AnswerPins},
    block::Block,
    history::{Generation, PutHead, RowShape},
    interval::KeyInterval,
    names::NameRef,
    revision::{Revision, RowKey},
    tree::Tree,
};

/// The key index.
pub(crate) struct Index {
    tree: RwLock<IndexState>,
    pins: Arc<Pins>,
    answers: Arc<AnswerPins>,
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
            tree: RwLock::new(IndexState {
                tree,
                floor: NO_FLOOR,
            }),
            pins: Arc::default(),
            answers: Arc::default(),
        }
    }

    /// Records a put, and returns its generation and the revision of the put that it replaces. `shape` computes the
    /// metadata of the new row.
    pub(crate) fn put(
        &self,
        key: &[u8],
        at: Revision,
        shape: impl FnOnce(Generation) -> RowShape,
    ) -> (Generation, Option<Revision>) {
        self.tree.write().tree.put(key, at, shape)
    }

    /// Deletes every live key in `interval`, in key order. The first deletion is at revision `at`, and each later one
    /// takes the next sub revision. For each key, calls `deleted` with the revisions of the deletion and of the key's
    /// last put. The lock is not held during that call.
    pub(crate) fn delete(
        &self,
        interval: KeyInterval<'_>,
        mut at: Revision,
        mut deleted: impl FnMut(&[u8], Revision, Revision),
    ) {
        let (first, end) = interval.bounds();
        let mut resume: Option<Box<[u8]>> = None;
        loop {
            let mut keys = Vec::new();
            let from = resume.as_deref().map_or(first, Bound::Included);
            resume = self.tree.write().tree.delete((from, end), at, &mut keys);
            for (key, put) in keys {
                deleted(&key, at, put);
                at.sub += 1;
            }
            if resume.is_none() {
                return;
            }
        }
    }

    /// Returns the revision of the key's current put as of revision `at`, if the key exists then.
    pub(crate) fn lookup(&self, key: &[u8], at: i64) -> Result<Option<Revision>, BelowFloor> {
        let found = self
            .at(at)?
            .tree
            .find(key, |block, place| block.at(place, at));
        Ok(found.flatten())
    }

    /// Calls `visit` for each key of `interval` that exists at revision `at`, in key order, until it breaks. The lock
    /// is held during `visit`. A scan that takes the lock several times is consistent only if the caller has pinned
    /// `at` or is the apply thread.
    pub(crate) fn scan(
        &self,
        interval: KeyInterval<'_>,
        at: i64,
        mut visit: impl FnMut(NameRef<'_>, Revision) -> ControlFlow<()>,
    ) -> Result<(), BelowFloor> {
        self.walk(interval, at, |block, place| match block.at(place, at) {
            Some(revision) => visit(block.names.get(place), revision),
            None => ControlFlow::Continue(()),
        })
    }

    /// Like [`Self::scan`], but passes all indexed metadata for each put. It sees the keys as they were just before the
    /// change `end`, which may be in the middle of a transaction. The revision before that transaction must be pinned.
    pub(crate) fn scan_heads(
        &self,
        interval: KeyInterval<'_>,
        end: Revision,
        mut visit: impl FnMut(NameRef<'_>, PutHead) -> ControlFlow<()>,
    ) -> Result<(), BelowFloor> {
        self.walk(interval, end.main - 1, |block, place| {
            match block.head_before(place, end) {
                Some(head) => visit(block.names.get(place), head),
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
        let mut resume = None::<Box<[u8]>>;
        loop {
            let from = resume.as_deref().map_or(first, Bound::Included);
            let step = self.at(end.main - 1)?.tree.count((from, to), end);
            advance(step.work)?;
            keys = keys + step.keys;
            resume = step.resume;
            if resume.is_none() {
                return Ok(keys);
            }
        }
    }

    /// Returns whether a scan of `interval` would visit at most `keys` keys. Deleted keys count until they are
    /// compacted.
    pub(crate) fn spans_at_most(&self, interval: KeyInterval<'_>, keys: usize) -> bool {
        let mut seen = 0;
        let walked = self.walk(interval, i64::MAX, |_, _| {
            seen += 1;
            match seen > keys {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        });
        walked.is_ok() && seen <= keys
    }

    /// Returns whether any key exists at revision `at`. A key deleted at exactly `at` counts only if `or_ends` is set,
    /// because a compaction at `at` keeps its tombstone. As in etcd, that also applies if `at` created the key again.
    pub(crate) fn keeps_any(&self, at: i64, or_ends: bool) -> Result<bool, BelowFloor> {
        let mut any = false;
        self.walk(KeyInterval::From(b""), at, |block, place| {
            let exists = block.at(place, at).is_some();
            let ends = || block.history(place).ends_at(at);
            any = if or_ends {
                exists || ends()
            } else {
                exists && !ends()
            };
            match any {
                true => ControlFlow::Break(()),
                false => ControlFlow::Continue(()),
            }
        })?;
        Ok(any)
    }

    /// Calls `read` with the lock held, for a scan at revision `at` that divides its work into steps itself.
    pub(super) fn step<T>(&self, at: i64, read: impl FnOnce(&Tree) -> T) -> Result<T, BelowFloor> {
        Ok(read(&self.at(at)?.tree))
    }

    fn walk(
        &self,
        interval: KeyInterval<'_>,
        at: i64,
        mut visit: impl FnMut(&Block, usize) -> ControlFlow<()>,
    ) -> Result<(), BelowFloor> {
        let (first, end) = interval.bounds();
        let mut resume: Option<Box<[u8]>> = None;
        loop {
            let from = resume.as_deref().map_or(first, Bound::Included);
            resume = self.at(at)?.tree.visit((from, end), &mut visit);
            if resume.is_none() {
                return Ok(());
            }
        }
    }

    fn at(&self, at: i64) -> Result<RwLockReadGuard<'_, IndexState>, BelowFloor> {
        let guarded = self.tree.read();
        if at < guarded.floor {
            return Err(BelowFloor);
        }
        Ok(guarded)
    }

    /// Returns the revision below which compaction may have removed rows.
    pub(crate) fn floor(&self) -> i64 {
        self.tree.read().floor
    }

    /// Returns the number of keys that exist now.
    pub(crate) fn alive(&self) -> usize {
        self.tree.read().tree.alive()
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
    pub(crate) fn raise_floor(&self, at: i64) -> bool {
        self.raise_floor_at(at, Instant::now(), true)
    }

    /// Raises the oldest readable revision to `at`, which allows a compaction at `at` to proceed. Returns `false` if a
    /// reader has pinned an older revision. Streamed responses only count while the database `has_room` to grow.
    pub(crate) fn raise_floor_at(&self, at: i64, now: Instant, has_room: bool) -> bool {
        let pins = self.pins.held.lock();
        if pins
            .first_key_value()
            .is_some_and(|(pinned, _)| *pinned < at)
        {
            return false;
        }
        // This check cannot miss a streamed response that is just starting. A response creates its pin either while a
        // view already pins the same revision, or before the compaction is scheduled.
        if has_room && self.answers.holds_any(self.floor()..at, now) {
            return false;
        }
        self.answers.log_passed(self.floor()..at, now);
        let mut guarded = self.tree.write();
        guarded.floor = guarded.floor.max(at);
        true
    }

    /// Removes the history entries that a compaction at `at` discards, starting at key `resume`. Stops after `limit`
    /// entries or [`SCAN_KEYS`](super::tree::SCAN_KEYS) keys, and returns the key at which to resume, or `None` when
    /// done. Call [`Self::raise_floor_at`] first.
    pub(crate) fn compact(
        &self,
        at: i64,
        resume: Option<Box<[u8]>>,
        limit: usize,
        dropped: &mut Vec<RowKey>,
    ) -> Option<Box<[u8]>> {
        let mut guarded = self.tree.write();
        debug_assert!(guarded.floor >= at);
        guarded.tree.compact(at, resume, limit, dropped)
    }
}

/// The revisions that are being read, each with its number of readers.
#[derive(Default)]
struct Pins {
    held: Mutex<BTreeMap<i64, usize>>,
}

/// A guard that prevents compaction past a revision until it is dropped.
pub(crate) struct Pin {
    pins: Arc<Pins>,
    at: i64,
}

impl Index {
    /// Calls `at` and pins the revision that it returns. The oldest readable revision cannot advance between the two
    /// steps. It may already be past the pinned revision, in which case scans return [`BelowFloor`].
    pub(crate) fn pin(&self, at: impl FnOnce() -> i64) -> Pin {
        let mut held = self.pins.held.lock();
        let at = at();
        *held.entry(at).or_default() += 1;
        Pin {
            pins: self.pins.clone(),
            at,
        }
    }

    /// Pins revision `at` for a streamed response. The client controls how long streaming takes, so the pin can expire.
    pub(crate) fn pin_answer(&self, at: i64) -> AnswerPin {
        self.answers.pin(at, Instant::now())
    }
}

impl Drop for Pin {
    fn drop(&mut self) {
        let mut held = self.pins.held.lock();
        if let Some(count) = held.get_mut(&self.at) {
            *count -= 1;
            if *count == 0 {
                held.remove(&self.at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::{history::any_row, tree::SCAN_KEYS};

    fn index_of(keys: usize) -> Index {
        let index = Index::new(Tree::default());
        for n in 0..keys {
            index.put(&key(n), Revision::new(2 + n as i64, 0), any_row);
        }
        index
    }

    fn key(n: usize) -> Vec<u8> {
        format!("{n:06}").into_bytes()
    }

    fn keys_at(index: &Index, interval: KeyInterval<'_>, at: i64) -> Vec<Vec<u8>> {
        let mut keys = Vec::new();
        let seen = index.scan(interval, at, |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        });
        assert_eq!(seen, Ok(()));
        keys
    }

    #[test]
    fn scans_over_many_holds_see_each_key_once() {
        let count = 3 * SCAN_KEYS + 1;
        let index = index_of(count);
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
    fn deletes_number_their_changes_in_key_order() {
        let count = 2 * SCAN_KEYS;
        let index = index_of(count);
        index.delete(
            KeyInterval::One(&key(1)),
            Revision::new(5000, 0),
            |_, _, _| {},
        );
        let mut seen = Vec::new();
        index.delete(
            KeyInterval::From(b"\0"),
            Revision::new(6000, 3),
            |key, at, _| seen.push((key.to_vec(), at)),
        );
        assert_eq!(seen.len(), count - 1);
        assert!(
            seen.iter()
                .zip(3..)
                .all(|((_, at), sub)| *at == Revision::new(6000, sub))
        );
        assert!(seen.is_sorted());
        assert_eq!(index.alive(), 0);
        assert_eq!(
            keys_at(&index, KeyInterval::From(b"\0"), 5999).len(),
            count - 1
        );
        assert!(keys_at(&index, KeyInterval::From(b"\0"), 6000).is_empty());
    }

    fn compact_all(index: &Index, at: i64, limit: usize) -> Vec<RowKey> {
        let mut dropped = Vec::new();
        let mut resume = None;
        loop {
            resume = index.compact(at, resume, limit, &mut dropped);
            if resume.is_none() {
                return dropped;
            }
        }
    }

    #[test]
    fn compaction_in_steps_takes_everything_once() {
        let count = SCAN_KEYS + 10;
        for limit in [1, 7, usize::MAX] {
            let index = index_of(count);
            for n in 0..count {
                index.put(&key(n), Revision::new(1000, n as u32), any_row);
            }
            index.delete(
                KeyInterval::One(&key(3)),
                Revision::new(1001, 0),
                |_, _, _| {},
            );
            assert!(index.raise_floor(1002));
            let mut dropped = compact_all(&index, 1002, limit);
            dropped.sort();
            dropped.dedup();
            assert_eq!(dropped.len(), count + 2, "limit {limit}");
            assert_eq!(index.len(), count - 1);
            assert_eq!(
                index.lookup(&key(4), 1002),
                Ok(Some(Revision::new(1000, 4)))
            );
        }
    }

    #[test]
    fn a_pin_holds_compaction_back_and_the_floor_refuses_reads_below() {
        let index = index_of(3);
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
