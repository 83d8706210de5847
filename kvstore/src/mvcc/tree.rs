//! An ordered map from keys to their histories. Adjacent keys are grouped into blocks, and adjacent blocks into
//! *shelves*.
//!
//! The tree does no locking of its own. Long operations run in steps of at most [`SCAN_KEYS`] keys, and each step
//! returns the key at which to resume.

mod branch;

use std::ops::{Bound, ControlFlow};

use self::branch::Branch;
use super::{
    block::Block,
    history::{Generation, History, RowShape},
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
    shelves: Branch<Branch<Block>>,
    alive: usize,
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
        let blocks = self.shelves.children().iter().flat_map(Branch::children);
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
        let (generation, replaced) = match block.names.search(key) {
            Ok(place) => {
                let replaced = block.at(place, at.main);
                (
                    block.change(place, |history| history.put(at, shape)),
                    replaced,
                )
            }
            Err(place) => {
                let generation = Generation::new(at.main);
                self.insert(
                    block_place,
                    place,
                    key,
                    History::created(at, shape(generation)),
                );
                (generation, None)
            }
        };
        self.alive += usize::from(generation.version == 1);
        (generation, replaced)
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
                let deleted = block.change(place, |history| history.delete(at.revision));
                self.alive -= usize::from(deleted);
                return false;
            }
            Ok(place) => {
                let put = block.change(place, |history| history.put(at.revision, |_| shape));
                self.alive += usize::from(put.version == 1);
                return false;
            }
            Err(place) if at.tombstone => (place, History::restored_tombstone(at.revision)),
            Err(place) => {
                let generation = Generation {
                    create: row.create,
                    version: row.version,
                };
                self.alive += 1;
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
            self.alive -= deleted.len() - before;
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
        &self.shelves.children()[shelf].children()[block]
    }

    fn block_mut(&mut self, (shelf, block): Place) -> &mut Block {
        self.shelves.child_mut(shelf).child_mut(block)
    }

    /// Returns the position of the block that covers `key`.
    fn place_of(&self, key: &[u8]) -> Place {
        let shelf = self.shelves.place_of(key);
        (shelf, self.shelves.children()[shelf].place_of(key))
    }

    /// Returns the next block.
    fn next(&self, (shelf, block): Place) -> Option<Place> {
        if block + 1 < self.shelves.children()[shelf].len() {
            Some((shelf, block + 1))
        } else {
            (shelf + 1 < self.shelves.len()).then_some((shelf + 1, 0))
        }
    }

    /// Returns the block's lower bound, which is greater than all keys in earlier blocks and not greater than the
    /// block's first key.
    fn first_key(&self, (shelf, block): Place) -> Box<[u8]> {
        let separator = self.shelves.children()[shelf].separator(block);
        let separator = separator.or_else(|| self.shelves.separator(shelf));
        separator.unwrap_or_default().into()
    }

    /// Inserts a key into block `at`, at index `place`. Returns whether any blocks were added.
    fn insert(&mut self, at: Place, place: usize, key: &[u8], history: History) -> bool {
        let shelf = self.shelves.child_mut(at.0);
        let behind = shelf.child_mut(at.1).add(place, key, history);
        if behind.is_empty() {
            return false;
        }
        for (separator, block) in behind {
            shelf.insert(&separator, block);
        }
        if shelf.len() > SHELF_BLOCKS_MAX {
            let (separator, right) = shelf.split();
            self.shelves.insert(&separator, right);
        }
        true
    }

    /// Merges a small block into its predecessor. An empty block is removed, together with its parent node if it was
    /// the only child. Returns the position of the next block.
    fn merge_small(&mut self, at: Place) -> Option<Place> {
        let shelves = self.shelves.len();
        let shelf = self.shelves.child_mut(at.0);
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
