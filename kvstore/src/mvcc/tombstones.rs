//! Prefix-compressed tombstones, which keep a large delete small in memory until it is committed.
//!
//! An ordinary row takes about 400 bytes on its way through the write buffer and a commit. A tombstone is fully
//! described by its key and its position in the transaction, so its row can be built whenever it is needed.
//!
//! Invariant: [`Tombstones::rows`] yields exactly the rows that [`Row::tombstone`] builds for the pushed keys.

use super::{
    packed_keys::common_prefix_len,
    revision::{ROW_KEY_LEN, Revision, RowKey},
    row::Row,
};
use crate::{
    backend::{Batch, Bucket},
    fields::field_len,
};

/// A run is full once its rows have this many bytes. A commit expands one run at a time.
const MAX_ROW_BYTES: usize = 512 << 10;

/// A run of tombstones with consecutive sub revisions.
pub(crate) struct Tombstones {
    first: Revision,
    /// For each key, the length of the prefix that it shares with the previous key, and the length of the remainder.
    lengths: Vec<(u32, u32)>,
    /// The remainders, concatenated.
    suffixes: Vec<u8>,
    last_key: Vec<u8>,
    row_bytes: usize,
}

impl Tombstones {
    /// Creates an empty run that starts at revision `first`.
    pub(crate) fn new(first: Revision) -> Self {
        Tombstones {
            first,
            lengths: Vec::new(),
            suffixes: Vec::new(),
            last_key: Vec::new(),
            row_bytes: 0,
        }
    }

    /// Appends the deletion of `key` at revision `revision`, which must directly follow the previous one.
    pub(crate) fn push(&mut self, revision: Revision, key: &[u8]) {
        assert_eq!(revision, self.revision(self.len()));
        let shared = common_prefix_len(&self.last_key, key);
        let suffix = &key[shared..];
        // The lengths fit, because the backend rejects rows larger than 512 MiB.
        self.lengths.push((shared as u32, suffix.len() as u32));
        self.suffixes.extend_from_slice(suffix);
        self.last_key.truncate(shared);
        self.last_key.extend_from_slice(suffix);
        self.row_bytes += ROW_KEY_LEN + 1 + field_len(key.len());
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.lengths.shrink_to_fit();
        self.suffixes.shrink_to_fit();
    }

    /// Returns the revision of the tombstone with this index.
    pub(crate) fn revision(&self, index: usize) -> Revision {
        Revision::new(self.first.main, self.first.sub + index as u32)
    }

    pub(crate) fn len(&self) -> usize {
        self.lengths.len()
    }

    /// Returns the total size of the rows in the backend.
    pub(crate) fn row_bytes(&self) -> usize {
        self.row_bytes
    }

    pub(crate) fn is_full(&self) -> bool {
        self.row_bytes >= MAX_ROW_BYTES
    }

    /// Builds the rows from `start` onwards, in revision order.
    pub(crate) fn rows(&self, start: Revision) -> impl Iterator<Item = (RowKey, Row)> {
        let mut key = Vec::new();
        let mut offset = 0;
        let lengths = self.lengths.iter().enumerate();
        lengths.filter_map(move |(index, &(shared, suffix_len))| {
            key.truncate(shared as usize);
            key.extend_from_slice(&self.suffixes[offset..][..suffix_len as usize]);
            offset += suffix_len as usize;
            let row_key = RowKey {
                revision: self.revision(index),
                tombstone: true,
            };
            (row_key.revision >= start).then(|| (row_key, Row::tombstone(row_key, &key)))
        })
    }

    /// Builds the batch that writes the rows.
    pub(crate) fn to_batch(&self) -> Batch {
        let ops = Vec::with_capacity(self.len());
        let mut batch = Batch { ops };
        for (_, row) in self.rows(self.first) {
            batch.put(Bucket::Key, row.key, row.value);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn packed_tombstones_expand_to_ordinary_tombstone_rows(keys in vec(vec(0u8..2, 1..12), 0..40), first in 0u32..5000) {
            let mut run = Tombstones::new(Revision::new(9, first));
            let mut expected = Batch::default();
            for (key, sub) in keys.iter().zip(first..) {
                let revision = Revision::new(9, sub);
                run.push(revision, key);
                let row = Row::tombstone(RowKey { revision, tombstone: true }, key);
                expected.put(Bucket::Key, row.key, row.value);
            }
            prop_assert_eq!(run.row_bytes(), expected.bytes());
            prop_assert_eq!(run.to_batch(), expected);
        }
    }
}
