//! The history of one key: the revisions that changed it, in ascending order (etcd: mvcc/key_index.go, `keyIndex`).
//!
//! Each change is recorded as a *mark*. A tombstone ends a generation and the next put starts a new one, so a flat list
//! of marks holds the same information as etcd's list of generations (etcd: server/storage/mvcc/key_index.go). A key
//! with one row takes 32 bytes, and deleting it takes no more.
//!
//! Invariant: marks are in strictly ascending revision order.

use std::{collections::VecDeque, num::NonZeroU32};

use super::revision::{MAX_SUB, Revision};

/// Maximum number of history entries to search when deriving a put's create revision and version.
const MAX_SEARCH_DEPTH: usize = 64;
/// A key's list of changes is shrunk when its length falls below its capacity divided by this number.
const SHRINK_DIVISOR: usize = 4;
/// When a key's list of changes is full, its capacity grows by its length divided by this number. Doubling would leave
/// a quarter of the memory unused on average.
const GROWTH_DIVISOR: usize = 4;
const MIN_GROWTH: usize = 3;

/// The row metadata that the index keeps for each put, so that a response's length can be computed without reading any
/// rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RowShape {
    /// Length of the row's value, which is the encoded `KeyValue`.
    pub bytes: u32,
    /// Whether the key is attached to a lease in this row.
    pub has_lease: bool,
}

/// One change to the key, packed into 16 bytes: the revision, a tombstone flag, and the `RowShape`. The last field
/// holds the row length plus one, so it is never zero and gives [`Marks`] a niche for its discriminant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Mark([u32; 3], NonZeroU32);

/// Main and sub revisions are never negative, so their top bits are available as flags.
const TOMBSTONE: u32 = MAX_SUB + 1;
const LEASED: u32 = 1 << 31;

impl Mark {
    fn put(revision: Revision, shape: RowShape) -> Mark {
        debug_assert!(revision.main >= 0 && revision.sub <= MAX_SUB);
        let lease = if shape.has_lease { LEASED } else { 0 };
        let words = [
            (revision.main >> 32) as u32 | lease,
            revision.main as u32,
            revision.sub,
        ];
        Mark(words, NonZeroU32::MIN.saturating_add(shape.bytes))
    }

    fn tombstone(revision: Revision) -> Mark {
        let Mark([high, low, sub], bytes) = Mark::put(revision, RowShape::default());
        Mark([high, low, sub | TOMBSTONE], bytes)
    }

    fn is_tombstone(self) -> bool {
        self.0[2] & TOMBSTONE != 0
    }

    fn shape(self) -> RowShape {
        RowShape {
            bytes: self.1.get() - 1,
            has_lease: self.0[0] & LEASED != 0,
        }
    }

    fn main(self) -> i64 {
        i64::from(self.0[0] & !LEASED) << 32 | i64::from(self.0[1])
    }

    fn revision(self) -> Revision {
        Revision::new(self.main(), self.0[2] & !TOMBSTONE)
    }
}

/// The changes in a key's history. Most keys have only one, which is stored without an allocation.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Marks {
    One(Mark),
    #[expect(
        clippy::box_collection,
        reason = "the enum must not be larger than one mark needs"
    )]
    Many(Box<VecDeque<Mark>>),
}

impl Marks {
    fn len(&self) -> usize {
        match self {
            Marks::One(_) => 1,
            Marks::Many(marks) => marks.len(),
        }
    }

    fn get(&self, index: usize) -> Mark {
        match self {
            Marks::One(mark) => *mark,
            Marks::Many(marks) => marks[index],
        }
    }

    fn last(&self) -> Mark {
        self.get(self.len() - 1)
    }

    fn partition_point(&self, is_before: impl Fn(&Mark) -> bool) -> usize {
        if is_before(&self.last()) {
            return self.len();
        }
        match self {
            Marks::One(_) => 0,
            Marks::Many(marks) => marks.partition_point(is_before),
        }
    }
}

/// The lifetime of a key, from its creation to its deletion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Generation {
    /// Main revision of the put that created the key.
    pub create: i64,
    /// Number of puts in this generation, starting at 1.
    pub version: i64,
}

impl Generation {
    /// A sentinel meaning that the key does not exist. No row has this version.
    const NONE: Generation = Generation {
        create: 0,
        version: i64::MIN,
    };

    /// Like `NONE`, but also records the revision of the key's deletion. No row has such a version either.
    fn deleted(revision: Revision) -> Generation {
        Generation {
            create: revision.main,
            version: i64::MIN + 1 + i64::from(revision.sub),
        }
    }

    /// The inverse of [`Self::deleted`].
    fn deleted_at(self) -> Option<Revision> {
        let sub = u32::try_from(self.version.wrapping_sub(i64::MIN + 1)).ok()?;
        Some(Revision::new(self.create, sub))
    }

    /// Creates the generation started by a put at main revision `create`.
    pub(crate) fn new(create: i64) -> Generation {
        Generation { create, version: 1 }
    }
}

/// The metadata that the index holds for a put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PutHead {
    pub revision: Revision,
    /// `None` if the generation can only be determined by reading the row.
    pub generation: Option<Generation>,
    pub shape: RowShape,
}

/// The history of one key; never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct History {
    marks: Marks,
    /// The current generation. It is stored so that a put does not have to search the history for it.
    ///
    /// A deleted key has none, so this field holds its final tombstone instead, which saves a large delete two
    /// allocations per key. It is `NONE` if that tombstone is in `marks`.
    generation: Generation,
}

impl History {
    /// Creates the history of a key that a put has just created.
    pub(crate) fn created(revision: Revision, shape: RowShape) -> Self {
        Self::restored(revision, Generation::new(revision.main), shape)
    }

    /// Creates the history of a key whose first remaining row is a put at `revision`.
    pub(crate) fn restored(revision: Revision, generation: Generation, shape: RowShape) -> Self {
        History {
            marks: Marks::One(Mark::put(revision, shape)),
            generation,
        }
    }

    /// Creates the history of a key whose first remaining row is a tombstone.
    pub(crate) fn restored_tombstone(revision: Revision) -> Self {
        History {
            marks: Marks::One(Mark::tombstone(revision)),
            generation: Generation::NONE,
        }
    }

    /// Returns the creation revision and row metadata if the key has not been modified since it was created.
    pub(crate) fn as_created(&self) -> Option<(Revision, RowShape)> {
        match &self.marks {
            Marks::One(mark) if self.generation == Generation::new(mark.main()) => {
                Some((mark.revision(), mark.shape()))
            }
            _ => None,
        }
    }

    /// Records a put and returns its generation. `shape` is called with that generation and returns the row's metadata,
    /// because the row's length depends on the create revision and version encoded in it.
    pub(crate) fn put(
        &mut self,
        revision: Revision,
        shape: impl FnOnce(Generation) -> RowShape,
    ) -> Generation {
        if self.is_alive() {
            self.generation.version += 1;
        } else {
            self.materialize_final_tombstone();
            self.generation = Generation::new(revision.main);
        }
        self.push(Mark::put(revision, shape(self.generation)));
        self.generation
    }

    /// Records a stored put, and returns whether its generation follows from the earlier rows. etcd would go on counting
    /// rows, so that a version could repeat, and would depend on whether a compaction came before the last restart.
    pub(crate) fn restore_put(
        &mut self,
        revision: Revision,
        generation: Generation,
        shape: RowShape,
    ) -> bool {
        let counted = self.put(revision, |_| shape);
        self.generation = generation;
        counted == generation
    }

    /// Records a tombstone. Returns false and records nothing if the key does not exist.
    pub(crate) fn delete(&mut self, revision: Revision) -> bool {
        let alive = self.is_alive();
        if alive {
            debug_assert!(self.marks.last().revision() < revision);
            self.generation = Generation::deleted(revision);
        }
        alive
    }

    /// Returns whether the key exists now.
    pub(crate) fn is_alive(&self) -> bool {
        self.generation != Generation::NONE && self.generation.deleted_at().is_none()
    }

    /// Returns the revision of the key's current put as of main revision `revision`, or `None` if the key does not exist
    /// then.
    pub(crate) fn at_rev(&self, revision: i64) -> Option<Revision> {
        let mark = self.get(self.count_up_to(revision).checked_sub(1)?);
        (!mark.is_tombstone()).then(|| mark.revision())
    }

    /// Returns whether the key exists just before the change `end`.
    pub(crate) fn exists_before(&self, end: Revision) -> bool {
        let last = self.count_before(end).checked_sub(1);
        last.is_some_and(|index| !self.get(index).is_tombstone())
    }

    /// Returns the indexed metadata of the key's current put just before the change `end`.
    pub(crate) fn head_before(&self, end: Revision) -> Option<PutHead> {
        let index = self.count_before(end).checked_sub(1)?;
        let mark = self.get(index);
        (!mark.is_tombstone()).then(|| PutHead {
            revision: mark.revision(),
            generation: self.generation_at(index),
            shape: mark.shape(),
        })
    }

    /// Derives the generation of the put at index `index` by counting from the end of the history, or from the
    /// preceding tombstone.
    fn generation_at(&self, index: usize) -> Option<Generation> {
        let is_tombstone = |index: &usize| self.get(*index).is_tombstone();
        let later_changes = self.len() - 1 - index;
        if later_changes < MAX_SEARCH_DEPTH
            && !(index + 1..self.len()).any(|index| is_tombstone(&index))
        {
            return Some(Generation {
                version: self.generation.version - later_changes as i64,
                ..self.generation
            });
        }
        let search_range = index.saturating_sub(MAX_SEARCH_DEPTH)..index;
        let tombstone = search_range.rev().find(is_tombstone)?;
        Some(Generation {
            create: self.get(tombstone + 1).main(),
            version: (index - tombstone) as i64,
        })
    }

    /// Returns how many changes a compaction at `revision` removes. It removes every change that a later one at or before
    /// `revision` has replaced, and every tombstone before `revision`.
    ///
    /// A tombstone at exactly `revision` is kept, so that a watch starting at that revision sees it (as in etcd from 3.4.34
    /// and 3.5.16). HashKV ignores that row in order to agree with older members.
    fn superseded_count(&self, revision: i64) -> usize {
        let Some(last) = self.count_up_to(revision).checked_sub(1) else {
            return 0;
        };
        let mark = self.get(last);
        last + usize::from(mark.is_tombstone() && mark.main() < revision)
    }

    /// Iterates over the changes from `from` up to main revision `revision`. Yields each change's revision and, unless it is a
    /// tombstone, the length of its row.
    pub(crate) fn row_lengths(
        &self,
        from: Revision,
        revision: i64,
    ) -> impl Iterator<Item = (Revision, Option<u32>)> {
        (self.count_before(from)..self.count_up_to(revision)).map(|index| {
            let mark = self.get(index);
            (
                mark.revision(),
                (!mark.is_tombstone()).then(|| mark.shape().bytes),
            )
        })
    }

    /// Returns whether main revision `revision` deleted the key, even if it then created the key again.
    pub(crate) fn is_deleted_at(&self, revision: i64) -> bool {
        (self.count_up_to(revision - 1)..self.count_up_to(revision))
            .any(|index| self.get(index).is_tombstone())
    }

    /// Returns whether a compaction at `revision` would remove anything.
    pub(crate) fn is_compactable(&self, revision: i64) -> bool {
        self.superseded_count(revision) > 0
    }

    /// Removes up to `limit` of the changes that a compaction at `revision` discards. Calls `on_removed` with each
    /// change's revision and whether it is a tombstone. Returns `true` if the history is now empty, in which case the
    /// caller must remove the key from the index.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        limit: usize,
        mut on_removed: impl FnMut(Revision, bool),
    ) -> bool {
        let count = self.superseded_count(revision).min(limit);
        if count == 0 {
            return false;
        }
        self.materialize_final_tombstone();
        let mut remove_mark = |mark: Mark| on_removed(mark.revision(), mark.is_tombstone());
        match &mut self.marks {
            Marks::One(mark) => {
                remove_mark(*mark);
                return true;
            }
            Marks::Many(marks) => {
                marks.drain(..count).for_each(remove_mark);
                if marks.len() < marks.capacity() / SHRINK_DIVISOR {
                    marks.shrink_to_fit();
                }
                match marks.len() {
                    0 => return true,
                    1 => self.marks = Marks::One(marks[0]),
                    _ => {}
                }
            }
        }
        false
    }

    /// Returns the tombstone that follows `marks`, if any.
    fn final_tombstone(&self) -> Option<Mark> {
        self.generation.deleted_at().map(Mark::tombstone)
    }

    /// Moves the final tombstone into `marks`, which must happen before they are modified.
    fn materialize_final_tombstone(&mut self) {
        if let Some(tombstone) = self.final_tombstone() {
            self.generation = Generation::NONE;
            self.push(tombstone);
        }
    }

    fn len(&self) -> usize {
        self.marks.len() + usize::from(self.final_tombstone().is_some())
    }

    fn get(&self, index: usize) -> Mark {
        match self.final_tombstone() {
            Some(tombstone) if index == self.marks.len() => tombstone,
            _ => self.marks.get(index),
        }
    }

    /// Returns the number of changes at or before main revision `revision`.
    fn count_up_to(&self, revision: i64) -> usize {
        self.partition_point(|mark| mark.main() <= revision)
    }

    /// Returns the number of changes before revision `end`.
    fn count_before(&self, end: Revision) -> usize {
        self.partition_point(|mark| mark.revision() < end)
    }

    fn partition_point(&self, is_before: impl Fn(&Mark) -> bool) -> usize {
        match self.final_tombstone() {
            Some(tombstone) if is_before(&tombstone) => self.len(),
            _ => self.marks.partition_point(is_before),
        }
    }

    fn push(&mut self, mark: Mark) {
        debug_assert!(self.marks.last().revision() < mark.revision());
        match &mut self.marks {
            Marks::One(first) => {
                self.marks = Marks::Many(Box::new([*first, mark].into()));
            }
            Marks::Many(marks) => {
                if marks.len() == marks.capacity() {
                    marks.reserve_exact(MIN_GROWTH.max(marks.len() / GROWTH_DIVISOR));
                }
                marks.push_back(mark);
            }
        }
    }
}

/// Returns a placeholder shape for a row that the test never reads.
#[cfg(test)]
pub(super) fn placeholder_shape(_: Generation) -> RowShape {
    RowShape::default()
}

#[cfg(test)]
mod tests;
