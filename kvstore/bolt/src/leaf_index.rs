//! Partial reads of long leaves that mix small and large rows.
//!
//! A leaf's checksum covers all of its pages, so it cannot verify a part of the leaf. A [`LeafIndex`] has a checksum
//! for each small value instead. Leaf indexes exist only in the page cache, which leaves the file format unchanged and
//! makes them work for files that bbolt wrote.
//!
//! Invariant: a leaf index is only built from a leaf that was just validated or written, and every value that is read
//! through it is verified against it.

use std::ops::Range;

use bytes::Bytes;

use super::{
    BoltError, corrupt_page,
    disk::Disk,
    node::{Element, Kind, Node, WIDE_PAGES},
    page::{Page, leaf_rows},
    u32_at,
};

/// A leaf is read in full if the requested values make up at least `1 / PARTIAL_READ_DIVISOR` of it. A long leaf of
/// equally large rows has fewer rows than this, so it never gets a leaf index.
const PARTIAL_READ_DIVISOR: usize = 8;
/// Two values are fetched in one read if at most this many bytes lie between them.
const MAX_GAP_BYTES: usize = 4096;

/// The keys of a leaf and the locations of its values.
#[derive(Clone, Debug)]
pub(super) struct LeafIndex {
    /// Has the page ID and the keys of the leaf. Each value is the offset, length and checksum of the real value.
    pub keys: Page,
    leaf_bytes: usize,
}

impl LeafIndex {
    /// Builds the index of a valid leaf, unless the leaf is short or has no small values.
    pub(crate) fn from_leaf(page_id: u64, leaf: &[u8], page_size: usize) -> Option<LeafIndex> {
        let is_small = |value: &Range<usize>| value.len() * PARTIAL_READ_DIVISOR < leaf.len();
        let is_long = leaf.len() > WIDE_PAGES * page_size;
        if !is_long || !leaf_rows(leaf).any(|(_, value)| is_small(&value)) {
            return None;
        }
        let mut index = Node::default();
        for (key, value) in leaf_rows(leaf) {
            // Large values are only ever read with their leaf, and need no checksum of their own.
            let checksum = is_small(&value).then(|| crc32c::crc32c(&leaf[value.clone()]));
            // A leaf is shorter than 4 GiB, so neither cast can truncate.
            let fields = [
                value.start as u32,
                value.len() as u32,
                checksum.unwrap_or(0),
            ];
            index.push(Element {
                key,
                value: fields.map(u32::to_le_bytes).as_flattened(),
                kind: Kind::Row,
            });
        }
        // Copying drops the spare capacity, which the cache would not account for.
        let bytes = Bytes::copy_from_slice(&index.encode_inline());
        Some(LeafIndex {
            keys: Page::inline(page_id, bytes).ok()?,
            leaf_bytes: leaf.len(),
        })
    }

    /// Reads the values of the rows at `positions`, which must be in ascending order. If they are a large part of the
    /// leaf, `load` is called to read all of it.
    pub(crate) fn values(
        &self,
        positions: &[usize],
        disk: &dyn Disk,
        page_size: usize,
        load: impl FnOnce() -> Result<Page, BoltError>,
    ) -> Result<Vec<Bytes>, BoltError> {
        let page_id = self.keys.id;
        let requested_bytes: usize = positions
            .iter()
            .map(|position| self.span(*position).len())
            .sum();
        if requested_bytes * PARTIAL_READ_DIVISOR >= self.leaf_bytes {
            let leaf = load()?;
            let is_same = |position: &usize| leaf.key(*position) == self.keys.key(*position);
            if !leaf.is_leaf || leaf.len() != self.keys.len() || !positions.iter().all(is_same) {
                return Err(corrupt_page(
                    page_id,
                    "the page changed on disk unexpectedly",
                ));
            }
            let values = positions
                .iter()
                .map(|position| leaf.shared_value(*position));
            return Ok(values.collect());
        }
        let mut values = Vec::with_capacity(positions.len());
        let is_near =
            |a: &usize, b: &usize| self.span(*b).start <= self.span(*a).end + MAX_GAP_BYTES;
        for run in positions.chunk_by(is_near) {
            let start = self.span(run[0]).start;
            let end = self.span(run[run.len() - 1]).end;
            let mut bytes = vec![0; end - start];
            disk.read(page_id * page_size as u64 + start as u64, &mut bytes)?;
            let bytes = Bytes::from(bytes);
            for position in run {
                let span = self.span(*position);
                let value = bytes.slice(span.start - start..span.end - start);
                if crc32c::crc32c(&value) != self.field(*position, 2) {
                    return Err(corrupt_page(
                        page_id,
                        "the checksum of a row does not match",
                    ));
                }
                values.push(value);
            }
        }
        Ok(values)
    }

    /// Returns the location of a value within the leaf.
    fn span(&self, position: usize) -> Range<usize> {
        let start = self.field(position, 0) as usize;
        start..start + self.field(position, 1) as usize
    }

    fn field(&self, position: usize, field: usize) -> u32 {
        u32_at(self.keys.row(position).1, field * size_of::<u32>()).unwrap_or_default()
    }
}
