//! An ordered map from keys to their histories. Adjacent keys are grouped into blocks, and adjacent blocks into
//! *shelves*. Each block and each shelf has a [`LiveCount`].
//!
//! The tree does no locking of its own. Long operations run in steps of at most [`SCAN_KEYS`] keys, and each step
//! returns the key at which to resume.

mod branch;

use std::ops::{Bound, ControlFlow};

use self::branch::Branch;
use super::{
    block::{BLOCK_KEYS_MAX, Block},
    history::{Generation, History, RowShape},
    live_count::LiveCount,
    revision::{Revision, RowKey},
    row::RowHead,
};

/// Maximum number of keys visited per step. A step holds the index lock for about 10 µs, during which a put may have to
/// wait.
pub(crate) const SCAN_KEYS: usize = 256;

/// Maximum number of blocks in a shelf.
const SHELF_BLOCKS_MAX: usize = 128;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// All keys with their histories.
#[derive(Default)]
pub(crate) struct Tree {
    shelves: Branch<Shelf>,
    alive: usize,
}

/// A run of adjacent blocks.
#[derive(Default)]
struct Shelf {
    blocks: Branch<Block>,
    live: LiveCount,
}

impl Shelf {
    fn new(blocks: Branch<Block>) -> Shelf {
        let counts = blocks.children().iter().map(|block| block.live);
        let live = counts.fold(LiveCount::default(), LiveCount::merge);
        Shelf { blocks, live }
    }
}

/// The result of one step of [`Tree::count`].
#[derive(Default)]
pub(crate) struct CountStep {
    pub keys: usize,
    /// Number of keys, blocks and shelves that were visited.
    pub work: usize,
    /// The key at which to resume, unless the count is complete.
    pub resume: Option<Box<[u8]>>,
}

/// A block's position, as (shelf index, index within the shelf).
type Place = (usize, usize);

impl Tree {
    /// Returns the number of keys that exist now.
    pub(crate) fn alive(&self) -> usize {
        self.alive
    }

    /// Returns the number of keys that have a history.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        let shelves = self.shelves.children().iter();
        let blocks = shelves.flat_map(|shelf| shelf.blocks.children());
        blocks.map(Block::len).sum()
    }

    /// If the key has a history, calls `look` with its block and its index in that block.
    pub(crate) fn find<T>(&self, key: &[u8], look: impl FnOnce(&Block, usize) -> T) -> Option<T> {
        let block = self.block(self.place_of(key));
        let place = block.names.search(key).ok()?;
        Some(look(block, place))
    }

    /// Records a put, and returns its generation and the revision of the put that it replaces. `shape` computes the
    /// metadata of the new row.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        at: Revision,
        shape: impl FnOnce(Generation) -> RowShape,
    ) -> (Generation, Option<Revision>) {
        let block_place = self.place_of(key);
        let block = self.block_mut(block_place);
        match block.names.search(key) {
            Ok(place) => {
                let replaced = block.at(place, at.main);
                let generation = block.change(place, |history| history.put(at, shape));
                if replaced.is_none() {
                    self.record(block_place, at.main, 1);
                }
                (generation, replaced)
            }
            Err(place) => {
                let generation = Generation::new(at.main);
                self.record(block_place, at.main, 1);
                self.insert(
                    block_place,
                    place,
                    key,
                    History::created(at, shape(generation)),
                );
                (generation, None)
            }
        }
    }

    /// Inserts rows read from the backend, which must be sorted by key. Across all calls, each key's rows must arrive
    /// in revision order.
    pub(crate) fn restore<'r>(&mut self, rows: impl Iterator<Item = (RowKey, RowHead<'r>)>) {
        let mut block = (0, 0);
        // The first key of the next block. It starts out empty, which forces a block lookup for the first row.
        let mut end = Some(Box::default());
        for (at, row) in rows {
            if end.as_deref().is_some_and(|end| row.key >= end) {
                block = self.place_of(row.key);
                end = self.next(block).map(|next| self.first_key(next));
            }
            if self.restore_row(block, at, &row) {
                end = Some(Box::default());
            }
        }
    }

    /// Inserts a row whose key belongs in the given block. Returns whether any blocks were added.
    fn restore_row(&mut self, block_place: Place, at: RowKey, row: &RowHead<'_>) -> bool {
        let shape = RowShape {
            bytes: row.bytes,
            has_lease: row.lease != 0,
        };
        let block = self.block_mut(block_place);
        let (place, history) = match block.names.search(row.key) {
            // Like etcd, ignore a tombstone that directly follows another.
            Ok(place) if at.tombstone => {
                if block.change(place, |history| history.delete(at.revision)) {
                    self.record(block_place, at.revision.main, -1);
                }
                return false;
            }
            Ok(place) => {
                let is_created = block.at(place, at.revision.main).is_none();
                block.change(place, |history| history.put(at.revision, |_| shape));
                if is_created {
                    self.record(block_place, at.revision.main, 1);
                }
                return false;
            }
            Err(place) if at.tombstone => (place, History::restored_tombstone(at.revision)),
            Err(place) => {
                let generation = Generation {
                    create: row.create,
                    version: row.version,
                };
                self.record(block_place, at.revision.main, 1);
                let history = History::restored(at.revision, generation, shape);
                (place, history)
            }
        };
        self.insert(block_place, place, row.key, history)
    }

    /// Visits keys in order until `visit` breaks or [`SCAN_KEYS`] keys have been seen. Returns the key at which to
    /// resume.
    pub(crate) fn visit(
        &self,
        (from, to): Bounds<'_>,
        visit: &mut impl FnMut(&Block, usize) -> ControlFlow<()>,
    ) -> Option<Box<[u8]>> {
        let mut at = self.place_of(start(from));
        let mut seen = 0;
        loop {
            let block = self.block(at);
            if seen > 0 && seen + block.len() > SCAN_KEYS {
                return Some(self.first_key(at));
            }
            seen += block.len();
            let places = block.names.places(from, to);
            let ends_here = places.end < block.len();
            for place in places {
                if visit(block, place).is_break() {
                    return None;
                }
            }
            if ends_here {
                return None;
            }
            at = self.next(at)?;
        }
    }

    /// Counts the keys that exist just before the change `end`, until about [`SCAN_KEYS`] keys, blocks and shelves have
    /// been visited. A block or shelf is not entered if it lies within the bounds and its count is valid for `end`.
    pub(crate) fn count(&self, (from, to): Bounds<'_>, end: Revision) -> CountStep {
        let first = self.place_of(start(from));
        let last = match to {
            Bound::Included(key) | Bound::Excluded(key) => self.place_of(key),
            Bound::Unbounded => (self.shelves.len(), 0),
        };
        let mut step = CountStep::default();
        let mut next = Some(first);
        while let Some(at) = next.filter(|at| *at <= last) {
            if step.work + BLOCK_KEYS_MAX > SCAN_KEYS {
                step.resume = Some(self.first_key(at));
                break;
            }
            let shelf = &self.shelves.children()[at.0];
            let block = self.block(at);
            // Only the first and the last block can have keys outside the bounds.
            let part = (at == first || at == last).then(|| block.names.places(from, to));
            let part = part.filter(|places| places.len() < block.len());
            let covers_shelf = part.is_none() && at.1 == 0 && at.0 < last.0;
            next = self.next(at);
            let (keys, work) = if covers_shelf && let Some(keys) = shelf.live.before(end) {
                next = self.next((at.0, shelf.blocks.len() - 1));
                (keys, 1)
            } else if part.is_none()
                && let Some(keys) = block.live.before(end)
            {
                (keys, 1)
            } else {
                let places = part.unwrap_or(0..block.len());
                let work = places.len().max(1);
                let live = places.filter(|place| block.exists_before(*place, end));
                (live.count(), work)
            };
            step.keys += keys;
            step.work += work;
        }
        step
    }

    /// Deletes live keys and appends them to `deleted`, each with the revision of its last put. The first deletion has
    /// revision `first`, and each later one takes the next sub revision. Visits at most [`SCAN_KEYS`] keys and returns
    /// the key at which to resume.
    pub(crate) fn delete(
        &mut self,
        (from, to): Bounds<'_>,
        first: Revision,
        deleted: &mut Vec<(Vec<u8>, Revision)>,
    ) -> Option<Box<[u8]>> {
        let mut at = self.place_of(start(from));
        let mut seen = 0;
        loop {
            let block = self.block_mut(at);
            if seen > 0 && seen + block.len() > SCAN_KEYS {
                return Some(self.first_key(at));
            }
            seen += block.len();
            let places = block.names.places(from, to);
            let ends_here = places.end < block.len();
            let before = deleted.len();
            for place in places {
                let at = Revision::new(first.main, first.sub + deleted.len() as u32);
                if let Some(put) = block.at(place, at.main) {
                    block.change(place, |history| history.delete(at));
                    deleted.push((block.names.get(place).to_vec(), put));
                }
            }
            if deleted.len() > before {
                self.record(at, first.main, -((deleted.len() - before) as isize));
            }
            if ends_here {
                return None;
            }
            at = self.next(at)?;
        }
    }

    /// Removes the history entries that a compaction at `revision` discards, starting at key `resume`. Stops after
    /// `limit` entries or [`SCAN_KEYS`] keys, and returns the key at which to resume.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        resume: Option<Box<[u8]>>,
        limit: usize,
        dropped: &mut Vec<RowKey>,
    ) -> Option<Box<[u8]>> {
        let end = dropped.len().saturating_add(limit);
        let resume = resume.unwrap_or_default();
        let mut at = self.place_of(&resume);
        let mut seen = 0;
        loop {
            let block = self.block_mut(at);
            if seen > 0 && (seen + block.len() > SCAN_KEYS || dropped.len() == end) {
                return Some(self.first_key(at));
            }
            // An empty block counts as one key, so that the loop is bounded.
            seen += block.len().max(1);
            // Only the first block can have keys before `resume`.
            let from = block.names.search(&resume).unwrap_or_else(|place| place);
            let rest = block.compact(from, revision, end - dropped.len(), dropped);
            if rest.is_some() {
                return rest;
            }
            at = self.merge_small(at)?;
        }
    }
}

/// Block lookup and maintenance. The tree always has at least one block.
impl Tree {
    fn block(&self, (shelf, block): Place) -> &Block {
        &self.shelves.children()[shelf].blocks.children()[block]
    }

    fn block_mut(&mut self, (shelf, block): Place) -> &mut Block {
        self.shelves.child_mut(shelf).blocks.child_mut(block)
    }

    /// Records that a block gains or loses live keys at main revision `at`. For a new key, call this before
    /// [`Self::insert`], which may split the block.
    fn record(&mut self, (shelf, block): Place, at: i64, change: isize) {
        let shelf = self.shelves.child_mut(shelf);
        shelf.blocks.child_mut(block).live.record(at, change);
        shelf.live.record(at, change);
        self.alive = self.alive.wrapping_add_signed(change);
    }

    /// Returns the position of the block that covers `key`.
    fn place_of(&self, key: &[u8]) -> Place {
        let shelf = self.shelves.place_of(key);
        (shelf, self.shelves.children()[shelf].blocks.place_of(key))
    }

    /// Returns the next block.
    fn next(&self, (shelf, block): Place) -> Option<Place> {
        if block + 1 < self.shelves.children()[shelf].blocks.len() {
            Some((shelf, block + 1))
        } else {
            (shelf + 1 < self.shelves.len()).then_some((shelf + 1, 0))
        }
    }

    /// Returns the block's lower bound, which is greater than all keys in earlier blocks and not greater than the
    /// block's first key.
    fn first_key(&self, (shelf, block): Place) -> Box<[u8]> {
        let separator = self.shelves.children()[shelf].blocks.separator(block);
        let separator = separator.or_else(|| self.shelves.separator(shelf));
        separator.unwrap_or_default().into()
    }

    /// Inserts a key into block `at`, at index `place`. Returns whether any blocks were added.
    fn insert(&mut self, at: Place, place: usize, key: &[u8], history: History) -> bool {
        let shelf = &mut self.shelves.child_mut(at.0).blocks;
        let behind = shelf.child_mut(at.1).add(place, key, history);
        if behind.is_empty() {
            return false;
        }
        for (separator, block) in behind {
            shelf.insert(&separator, block);
        }
        if shelf.len() > SHELF_BLOCKS_MAX {
            let (separator, right) = shelf.split();
            let left = Shelf::new(std::mem::take(shelf));
            *self.shelves.child_mut(at.0) = left;
            self.shelves.insert(&separator, Shelf::new(right));
        }
        true
    }

    /// Merges a small block into its predecessor. An empty block is removed, together with its parent node if it was
    /// the only child. Returns the position of the next block.
    fn merge_small(&mut self, at: Place) -> Option<Place> {
        let shelves = self.shelves.len();
        let shelf = &mut self.shelves.child_mut(at.0).blocks;
        let (before, block) = shelf.children().split_at(at.1);
        let is_joined = block[0].len() == 0 && shelf.len() > 1
            || before
                .last()
                .is_some_and(|before| before.has_room_for(&block[0]));
        if is_joined {
            let block = shelf.remove(at.1);
            if block.len() > 0 {
                shelf.child_mut(at.1 - 1).append(block);
            }
        } else if block[0].len() == 0 && shelves > 1 {
            self.shelves.remove(at.0);
            return (at.0 < self.shelves.len()).then_some((at.0, 0));
        } else {
            return self.next(at);
        }
        match at.1.checked_sub(1) {
            Some(before) => self.next((at.0, before)),
            // The first block was removed, so the next block now has its position.
            None => Some(at),
        }
    }
}

fn start(from: Bound<&[u8]>) -> &[u8] {
    match from {
        Bound::Included(key) | Bound::Excluded(key) => key,
        Bound::Unbounded => &[],
    }
}

#[cfg(test)]
mod tests;
