//! Index blocks. A block stores a run of adjacent keys and their histories in a small number of allocations.
//!
//! A key that has not been modified since its creation takes 16 bytes in addition to its name. Every other key has a
//! [`History`].
//!
//! Invariant: `records[n]` belongs to the nth key; each element of `histories` belongs to exactly one record.

use std::borrow::Cow;

use super::{
    history::{Generation, History, PutHead, RowShape},
    live_count::LiveCount,
    packed_keys::{PackedKeys, common_prefix_len, insert},
    revision::{Revision, RowKey},
};

/// Maximum number of keys in a block. On average, an insertion shifts half of them.
pub(crate) const MAX_BLOCK_KEYS: usize = 128;
/// Maximum total length of the key names in a block that has more than one key.
const MAX_BLOCK_BYTES: usize = 8 << 10;

/// A run of adjacent keys in the index.
#[derive(Debug, Default)]
pub(crate) struct Block {
    pub names: PackedKeys,
    /// The tree records creations and deletions here. The block only adjusts it when keys move between blocks.
    pub live: LiveCount,
    records: Vec<Record>,
    histories: Vec<History>,
}

/// The per-key data of a block. For a key that has not been modified since its creation, it holds the creation revision
/// and the row length (the second field). For any other key, it holds the index of the key's [`History`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(C, packed(4))]
struct Record(u64, u32);

impl Record {
    const INDIRECT: u64 = 1 << 63;
    const LEASED: u64 = 1 << 62;
    const SUB_SHIFT: u32 = 47;
    const MAX_SUB: u32 = (1 << 15) - 1;
    const MAX_MAIN: i64 = (1 << Self::SUB_SHIFT) - 1;

    fn indirect(index: usize) -> Record {
        Record(Self::INDIRECT | index as u64, 0)
    }

    /// Creates the inline record for an unmodified key. Returns `None` if the revision does not fit.
    fn inline(revision: Revision, shape: RowShape) -> Option<Record> {
        let fits = (0..=Self::MAX_MAIN).contains(&revision.main) && revision.sub <= Self::MAX_SUB;
        let lease = if shape.has_lease { Self::LEASED } else { 0 };
        let sub = u64::from(revision.sub) << Self::SUB_SHIFT;
        fits.then_some(Record(lease | sub | revision.main as u64, shape.bytes))
    }

    /// Returns `Ok` with the index of the key's history. For a key that has not been modified since its creation,
    /// returns `Err` with its creation revision and row metadata.
    fn decode(self) -> Result<usize, (Revision, RowShape)> {
        if self.0 & Self::INDIRECT != 0 {
            return Ok((self.0 & !Self::INDIRECT) as usize);
        }
        let main = self.0 as i64 & Self::MAX_MAIN;
        let sub = (self.0 >> Self::SUB_SHIFT) as u32 & Self::MAX_SUB;
        let shape = RowShape {
            bytes: self.1,
            has_lease: self.0 & Self::LEASED != 0,
        };
        Err((Revision::new(main, sub), shape))
    }
}

impl Block {
    /// Returns the number of keys.
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns the revision of the key's current put as of main revision `revision`, if the key exists then.
    pub(crate) fn at_rev(&self, position: usize, revision: i64) -> Option<Revision> {
        match self.records[position].decode() {
            Ok(index) => self.histories[index].at_rev(revision),
            Err((created, _)) => (created.main <= revision).then_some(created),
        }
    }

    /// Returns whether the key exists just before the change `end`.
    pub(crate) fn exists_before(&self, position: usize, end: Revision) -> bool {
        match self.records[position].decode() {
            Ok(index) => self.histories[index].exists_before(end),
            Err((created, _)) => created < end,
        }
    }

    /// Returns the indexed metadata of the key's current put just before the change `end`.
    pub(crate) fn head_before(&self, position: usize, end: Revision) -> Option<PutHead> {
        match self.records[position].decode() {
            Ok(index) => self.histories[index].head_before(end),
            Err((created, shape)) => (created < end).then_some(PutHead {
                revision: created,
                generation: Some(Generation::new(created.main)),
                shape,
            }),
        }
    }

    pub(crate) fn history(&self, position: usize) -> Cow<'_, History> {
        match self.records[position].decode() {
            Ok(index) => Cow::Borrowed(&self.histories[index]),
            Err((created, shape)) => Cow::Owned(History::created(created, shape)),
        }
    }

    /// Applies `change` to the history of a key.
    pub(crate) fn update_history<T>(
        &mut self,
        position: usize,
        change: impl FnOnce(&mut History) -> T,
    ) -> T {
        match self.records[position].decode() {
            Ok(index) => change(&mut self.histories[index]),
            Err((created, shape)) => {
                let mut history = History::created(created, shape);
                let outcome = change(&mut history);
                self.records[position] = self.store_history(history);
                outcome
            }
        }
    }

    fn store_history(&mut self, history: History) -> Record {
        let created = history.as_created();
        let record = created.and_then(|(revision, shape)| Record::inline(revision, shape));
        record.unwrap_or_else(|| {
            let index = self.histories.len();
            insert(&mut self.histories, index, history);
            Record::indirect(index)
        })
    }

    fn take_history(&mut self, position: usize) -> History {
        match self.records[position].decode() {
            Ok(index) => {
                let placeholder = History::restored_tombstone(Revision::default());
                std::mem::replace(&mut self.histories[index], placeholder)
            }
            Err((created, shape)) => History::created(created, shape),
        }
    }
}

/// Adding and removing keys.
impl Block {
    /// Inserts a key. If that makes the block too large, the upper keys move to new blocks, which are returned. Each
    /// new block comes with a separator key, which is greater than all keys before that block and not greater than its
    /// first key.
    pub(crate) fn add(
        &mut self,
        position: usize,
        key: &[u8],
        history: History,
    ) -> Vec<(Vec<u8>, Block)> {
        self.insert(position, key, history);
        let mut new_blocks = Vec::new();
        if self.is_too_large() {
            // When appending, split at the end, so that keys inserted in ascending order produce full blocks.
            let is_append = position + 1 == self.len();
            let split_at = if is_append {
                position
            } else {
                self.names.middle()
            };
            self.split(split_at, &mut new_blocks);
        }
        new_blocks
    }

    fn insert(&mut self, position: usize, key: &[u8], history: History) {
        self.names.insert(position, key);
        let record = self.store_history(history);
        insert(&mut self.records, position, record);
    }

    fn is_too_large(&self) -> bool {
        self.len() > MAX_BLOCK_KEYS || (self.len() > 1 && self.names.bytes() > MAX_BLOCK_BYTES)
    }

    fn split(&mut self, split_at: usize, new_blocks: &mut Vec<(Vec<u8>, Block)>) {
        let mut right = self.take(split_at..self.len());
        *self = self.take(0..split_at);
        let last_key = self.names.get(split_at - 1).to_vec();
        let mut separator = right.names.get(0).to_vec();
        separator.truncate(common_prefix_len(&last_key, &separator) + 1);
        // One half may still be too large because of a long key.
        for block in [&mut *self, &mut right] {
            if block.is_too_large() {
                block.split(block.names.middle(), new_blocks);
            }
        }
        new_blocks.push((separator, right));
    }

    /// Moves the keys at the given indexes into a new block with no spare capacity. This block's histories for those
    /// keys are invalid afterwards.
    fn take(&mut self, positions: impl Iterator<Item = usize> + Clone) -> Block {
        let names = self.names.select(positions.clone());
        let mut block = Block {
            records: Vec::with_capacity(names.len()),
            histories: Vec::new(),
            live: LiveCount {
                keys: 0,
                ..self.live
            },
            names,
        };
        for position in positions {
            let history = self.take_history(position);
            block.live.keys += usize::from(history.is_alive());
            let record = block.store_history(history);
            block.records.push(record);
        }
        block
    }

    /// Returns whether merging this block with `next` would give a block that is well below the size limits.
    pub(crate) fn can_merge_with(&self, next: &Block) -> bool {
        self.len() + next.len() <= MAX_BLOCK_KEYS / 2
            && self.names.uncompressed_bytes() + next.names.uncompressed_bytes()
                <= MAX_BLOCK_BYTES / 2
    }

    /// Appends the keys of the next block.
    pub(crate) fn append(&mut self, mut next: Block) {
        self.live = self.live.merge(next.live);
        for position in 0..next.len() {
            let key = next.names.get(position).to_vec();
            self.insert(self.len(), &key, next.take_history(position));
        }
    }

    /// Removes up to `limit` of the history entries that a compaction at `revision` supersedes, starting with the key at
    /// index `from`. If more remain, returns the key at which to resume.
    pub(crate) fn compact(
        &mut self,
        from: usize,
        revision: i64,
        limit: usize,
        dropped_rows: &mut Vec<RowKey>,
    ) -> Option<Box<[u8]>> {
        // Keys that have not been modified since their creation have nothing to compact.
        if self.histories.is_empty() {
            return None;
        }
        let end = dropped_rows.len().saturating_add(limit);
        let mut removed_positions = Vec::new();
        let mut can_inline = false;
        let mut resume_key = None;
        for position in from..self.len() {
            let Ok(index) = self.records[position].decode() else {
                continue;
            };
            let history = &mut self.histories[index];
            if !history.is_compactable(revision) {
                continue;
            }
            let remaining = end - dropped_rows.len();
            let is_empty = history.compact(revision, remaining, |revision, tombstone| {
                dropped_rows.push(RowKey {
                    revision,
                    tombstone,
                });
            });
            if is_empty {
                removed_positions.push(position);
            } else if history.is_compactable(revision) {
                resume_key = Some(self.names.get(position).to_vec().into());
                break;
            } else {
                can_inline |= history.as_created().is_some();
            }
        }
        if !removed_positions.is_empty() || can_inline {
            let is_retained = |position: &usize| removed_positions.binary_search(position).is_err();
            *self = self.take((0..self.len()).filter(is_retained));
        }
        resume_key
    }
}
