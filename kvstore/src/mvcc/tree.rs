//! An ordered map from keys to their histories. Adjacent keys are grouped into blocks, and adjacent blocks into inner
//! nodes. Each block and each inner node has a [`LiveCount`].
//!
//! The tree does no locking of its own. Long operations run in steps of at most [`SCAN_KEYS`] keys, and each step
//! returns the key at which to resume.

mod branch;

use std::ops::{Bound, ControlFlow};

use self::branch::Branch;
use super::{
    block::{Block, MAX_BLOCK_KEYS},
    history::{Generation, History, RowShape},
    live_count::LiveCount,
    revision::{Revision, RowKey},
    row::RowHead,
};

/// Maximum number of keys visited per step. A step holds the index lock for about 10 µs, during which a put may have to
/// wait.
pub(crate) const SCAN_KEYS: usize = 256;

/// Maximum number of blocks in an inner node.
const MAX_INNER_NODE_BLOCKS: usize = 128;

type Bounds<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// All keys with their histories.
#[derive(Default)]
pub(crate) struct Tree {
    inner_nodes: Branch<InnerNode>,
    live_keys: usize,
    /// Whether a stored version differs from the count of its key's rows, as after a salvage. The versions of earlier
    /// puts then cannot be derived from the index.
    pub has_gaps: bool,
}

/// A run of adjacent blocks.
#[derive(Default)]
struct InnerNode {
    blocks: Branch<Block>,
    live: LiveCount,
}

impl InnerNode {
    fn new(blocks: Branch<Block>) -> InnerNode {
        let counts = blocks.children().iter().map(|block| block.live);
        let live = counts.fold(LiveCount::default(), LiveCount::merge);
        InnerNode { blocks, live }
    }
}

/// The result of one step of [`Tree::count`].
#[derive(Default)]
pub(crate) struct CountStep {
    pub keys: usize,
    /// Number of keys, blocks and inner nodes that were visited.
    pub work: usize,
    /// The key at which to resume, unless the count is complete.
    pub resume_key: Option<Box<[u8]>>,
}

/// A block's position, as (index of the inner node, index within that node).
type BlockPos = (usize, usize);

impl Tree {
    /// Returns the number of keys that exist now.
    pub(crate) fn live_keys(&self) -> usize {
        self.live_keys
    }

    /// Returns the number of keys that have a history.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        let inner_nodes = self.inner_nodes.children().iter();
        let blocks = inner_nodes.flat_map(|inner_node| inner_node.blocks.children());
        blocks.map(Block::len).sum()
    }

    /// If the key has a history, calls `inspect` with its block and its index in that block.
    pub(crate) fn find<T>(
        &self,
        key: &[u8],
        inspect: impl FnOnce(&Block, usize) -> T,
    ) -> Option<T> {
        let block = self.block(self.locate_block(key));
        let key_index = block.names.search(key).ok()?;
        Some(inspect(block, key_index))
    }

    /// Records a put, and returns its generation and the revision of the put that it replaces. `shape` computes the
    /// metadata of the new row.
    pub(crate) fn put(
        &mut self,
        key: &[u8],
        revision: Revision,
        shape: impl FnOnce(Generation) -> RowShape,
    ) -> (Generation, Option<Revision>) {
        let block_pos = self.locate_block(key);
        let block = self.block_mut(block_pos);
        match block.names.search(key) {
            Ok(key_index) => {
                let replaced = block.at_rev(key_index, revision.main);
                let generation =
                    block.update_history(key_index, |history| history.put(revision, shape));
                if replaced.is_none() {
                    self.record_live_change(block_pos, revision.main, 1);
                }
                (generation, replaced)
            }
            Err(key_index) => {
                let generation = Generation::new(revision.main);
                self.record_live_change(block_pos, revision.main, 1);
                self.insert(
                    block_pos,
                    key_index,
                    key,
                    History::created(revision, shape(generation)),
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
        for (row_key, row) in rows {
            if end.as_deref().is_some_and(|end| row.key >= end) {
                block = self.locate_block(row.key);
                end = self.next_block(block).map(|next| self.first_key(next));
            }
            if self.restore_row(block, row_key, &row) {
                end = Some(Box::default());
            }
        }
    }

    /// Inserts a row whose key belongs in the given block. Returns whether any blocks were added.
    fn restore_row(&mut self, block_pos: BlockPos, row_key: RowKey, row: &RowHead<'_>) -> bool {
        let shape = RowShape {
            bytes: row.bytes,
            has_lease: row.lease != 0,
        };
        let generation = Generation {
            create: row.create,
            version: row.version,
        };
        let block = self.block_mut(block_pos);
        let (key_index, history) = match block.names.search(row.key) {
            // Like etcd, ignore a tombstone that directly follows another.
            Ok(key_index) if row_key.tombstone => {
                if block.update_history(key_index, |history| history.delete(row_key.revision)) {
                    self.record_live_change(block_pos, row_key.revision.main, -1);
                }
                return false;
            }
            Ok(key_index) => {
                let is_created = block.at_rev(key_index, row_key.revision.main).is_none();
                let is_consecutive = block.update_history(key_index, |history| {
                    history.restore_put(row_key.revision, generation, shape)
                });
                self.has_gaps |= !is_consecutive;
                if is_created {
                    self.record_live_change(block_pos, row_key.revision.main, 1);
                }
                return false;
            }
            Err(key_index) if row_key.tombstone => {
                (key_index, History::restored_tombstone(row_key.revision))
            }
            Err(key_index) => {
                self.record_live_change(block_pos, row_key.revision.main, 1);
                let history = History::restored(row_key.revision, generation, shape);
                (key_index, history)
            }
        };
        self.insert(block_pos, key_index, row.key, history)
    }

    /// Visits keys in order until `visit` breaks or [`SCAN_KEYS`] keys have been seen. Returns the key at which to
    /// resume.
    pub(crate) fn visit(
        &self,
        (from, to): Bounds<'_>,
        visit: &mut impl FnMut(&Block, usize) -> ControlFlow<()>,
    ) -> Option<Box<[u8]>> {
        let mut block_pos = self.locate_block(start_key(from));
        let mut visited = 0;
        loop {
            let block = self.block(block_pos);
            if visited > 0 && visited + block.len() > SCAN_KEYS {
                return Some(self.first_key(block_pos));
            }
            visited += block.len();
            let key_indexes = block.names.index_range(from, to);
            let is_last_block = key_indexes.end < block.len();
            for key_index in key_indexes {
                if visit(block, key_index).is_break() {
                    return None;
                }
            }
            if is_last_block {
                return None;
            }
            block_pos = self.next_block(block_pos)?;
        }
    }

    /// Counts the keys that exist just before the change `end`, until about [`SCAN_KEYS`] keys, blocks and inner nodes
    /// have been visited. A block or inner node is not entered if it lies within the bounds and its count is valid for
    /// `end`.
    pub(crate) fn count(&self, (from, to): Bounds<'_>, end: Revision) -> CountStep {
        let first = self.locate_block(start_key(from));
        let last = match to {
            Bound::Included(key) | Bound::Excluded(key) => self.locate_block(key),
            Bound::Unbounded => (self.inner_nodes.len(), 0),
        };
        let mut step = CountStep::default();
        let mut next = Some(first);
        while let Some(block_pos) = next.filter(|block_pos| *block_pos <= last) {
            if step.work + MAX_BLOCK_KEYS > SCAN_KEYS {
                step.resume_key = Some(self.first_key(block_pos));
                break;
            }
            let inner_node = &self.inner_nodes.children()[block_pos.0];
            let block = self.block(block_pos);
            // Only the first and the last block can have keys outside the bounds.
            let partial_range = (block_pos == first || block_pos == last)
                .then(|| block.names.index_range(from, to));
            let partial_range = partial_range.filter(|key_indexes| key_indexes.len() < block.len());
            let covers_inner_node =
                partial_range.is_none() && block_pos.1 == 0 && block_pos.0 < last.0;
            next = self.next_block(block_pos);
            let (keys, work) =
                if covers_inner_node && let Some(keys) = inner_node.live.count_before(end) {
                    next = self.next_block((block_pos.0, inner_node.blocks.len() - 1));
                    (keys, 1)
                } else if partial_range.is_none()
                    && let Some(keys) = block.live.count_before(end)
                {
                    (keys, 1)
                } else {
                    let key_indexes = partial_range.unwrap_or(0..block.len());
                    let work = key_indexes.len().max(1);
                    let live = key_indexes.filter(|key_index| block.exists_before(*key_index, end));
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
        let mut block_pos = self.locate_block(start_key(from));
        let mut visited = 0;
        loop {
            let block = self.block_mut(block_pos);
            if visited > 0 && visited + block.len() > SCAN_KEYS {
                return Some(self.first_key(block_pos));
            }
            visited += block.len();
            let key_indexes = block.names.index_range(from, to);
            let is_last_block = key_indexes.end < block.len();
            let before = deleted.len();
            for key_index in key_indexes {
                let revision = Revision::new(first.main, first.sub + deleted.len() as u32);
                if let Some(put) = block.at_rev(key_index, revision.main) {
                    block.update_history(key_index, |history| history.delete(revision));
                    deleted.push((block.names.get(key_index).to_vec(), put));
                }
            }
            if deleted.len() > before {
                self.record_live_change(
                    block_pos,
                    first.main,
                    -((deleted.len() - before) as isize),
                );
            }
            if is_last_block {
                return None;
            }
            block_pos = self.next_block(block_pos)?;
        }
    }

    /// Removes the history entries that a compaction at `revision` discards, starting at key `resume_key`. Stops after
    /// `limit` entries or [`SCAN_KEYS`] keys, and returns the key at which to resume.
    pub(crate) fn compact(
        &mut self,
        revision: i64,
        resume_key: Option<Box<[u8]>>,
        limit: usize,
        dropped_rows: &mut Vec<RowKey>,
    ) -> Option<Box<[u8]>> {
        let end = dropped_rows.len().saturating_add(limit);
        let resume_key = resume_key.unwrap_or_default();
        let mut block_pos = self.locate_block(&resume_key);
        let mut visited = 0;
        loop {
            let block = self.block_mut(block_pos);
            if visited > 0 && (visited + block.len() > SCAN_KEYS || dropped_rows.len() == end) {
                return Some(self.first_key(block_pos));
            }
            // An empty block counts as one key, so that the loop is bounded.
            visited += block.len().max(1);
            // Only the first block can have keys before `resume_key`.
            let from = block
                .names
                .search(&resume_key)
                .unwrap_or_else(|key_index| key_index);
            let stopped_key = block.compact(from, revision, end - dropped_rows.len(), dropped_rows);
            if stopped_key.is_some() {
                return stopped_key;
            }
            block_pos = self.merge_small(block_pos)?;
        }
    }
}

/// Block lookup and maintenance. The tree always has at least one block.
impl Tree {
    fn block(&self, (node_index, block): BlockPos) -> &Block {
        &self.inner_nodes.children()[node_index].blocks.children()[block]
    }

    fn block_mut(&mut self, (node_index, block): BlockPos) -> &mut Block {
        self.inner_nodes
            .child_mut(node_index)
            .blocks
            .child_mut(block)
    }

    /// Records that a block gains or loses live keys at main revision `revision`. For a new key, call this before
    /// [`Self::insert`], which may split the block.
    fn record_live_change(&mut self, (node_index, block): BlockPos, revision: i64, delta: isize) {
        let inner_node = self.inner_nodes.child_mut(node_index);
        inner_node
            .blocks
            .child_mut(block)
            .live
            .record(revision, delta);
        inner_node.live.record(revision, delta);
        self.live_keys = self.live_keys.wrapping_add_signed(delta);
    }

    /// Returns the position of the block that covers `key`.
    fn locate_block(&self, key: &[u8]) -> BlockPos {
        let node_index = self.inner_nodes.child_index(key);
        (
            node_index,
            self.inner_nodes.children()[node_index]
                .blocks
                .child_index(key),
        )
    }

    /// Returns the next block.
    fn next_block(&self, (node_index, block): BlockPos) -> Option<BlockPos> {
        if block + 1 < self.inner_nodes.children()[node_index].blocks.len() {
            Some((node_index, block + 1))
        } else {
            (node_index + 1 < self.inner_nodes.len()).then_some((node_index + 1, 0))
        }
    }

    /// Returns the block's lower bound, which is greater than all keys in earlier blocks and not greater than the
    /// block's first key.
    fn first_key(&self, (node_index, block): BlockPos) -> Box<[u8]> {
        let separator = self.inner_nodes.children()[node_index]
            .blocks
            .separator(block);
        let separator = separator.or_else(|| self.inner_nodes.separator(node_index));
        separator.unwrap_or_default().into()
    }

    /// Inserts a key into block `block_pos`, at index `key_index`. Returns whether any blocks were added.
    fn insert(
        &mut self,
        block_pos: BlockPos,
        key_index: usize,
        key: &[u8],
        history: History,
    ) -> bool {
        let blocks = &mut self.inner_nodes.child_mut(block_pos.0).blocks;
        let new_blocks = blocks.child_mut(block_pos.1).add(key_index, key, history);
        if new_blocks.is_empty() {
            return false;
        }
        for (separator, block) in new_blocks {
            blocks.insert(&separator, block);
        }
        if blocks.len() > MAX_INNER_NODE_BLOCKS {
            let (separator, right) = blocks.split();
            let left = InnerNode::new(std::mem::take(blocks));
            *self.inner_nodes.child_mut(block_pos.0) = left;
            self.inner_nodes.insert(&separator, InnerNode::new(right));
        }
        true
    }

    /// Merges a small block into its predecessor. An empty block is removed, together with its parent node if it was
    /// the only child. Returns the position of the next block.
    fn merge_small(&mut self, block_pos: BlockPos) -> Option<BlockPos> {
        let inner_node_count = self.inner_nodes.len();
        let blocks = &mut self.inner_nodes.child_mut(block_pos.0).blocks;
        let (preceding, block) = blocks.children().split_at(block_pos.1);
        let should_merge = block[0].len() == 0 && blocks.len() > 1
            || preceding
                .last()
                .is_some_and(|previous| previous.can_merge_with(&block[0]));
        if should_merge {
            let block = blocks.remove(block_pos.1);
            if block.len() > 0 {
                blocks.child_mut(block_pos.1 - 1).append(block);
            }
        } else if block[0].len() == 0 && inner_node_count > 1 {
            self.inner_nodes.remove(block_pos.0);
            return (block_pos.0 < self.inner_nodes.len()).then_some((block_pos.0, 0));
        } else {
            return self.next_block(block_pos);
        }
        match block_pos.1.checked_sub(1) {
            Some(previous) => self.next_block((block_pos.0, previous)),
            // The first block was removed, so the next block now has its position.
            None => Some(block_pos),
        }
    }
}

fn start_key(from: Bound<&[u8]>) -> &[u8] {
    match from {
        Bound::Included(key) | Bound::Excluded(key) => key,
        Bound::Unbounded => &[],
    }
}

#[cfg(test)]
mod tests;
