//! Partial reads of long leaves that mix small and large rows.
//!
//! A leaf's checksum covers all of its pages, so it cannot verify a part of the leaf. An [`Outline`] has a checksum for
//! each small value instead. Outlines exist only in the page cache, which leaves the file format unchanged and makes
//! them work for files that bbolt wrote.
//!
//! Invariant: an outline is only built from a leaf that was just validated or written, and every value that is read
//! through it is verified against it.

use std::ops::Range;

use bytes::Bytes;

use super::{
    BoltError, damaged,
    disk::Disk,
    node::{Element, Kind, Node, WIDE_PAGES},
    page::{Page, leaf_rows},
    u32_at,
};

/// A leaf is read in full if the requested values make up at least `1 / PARTIAL_SHARE` of it. A long leaf of equally
/// large rows has fewer rows than this, so it never gets an outline.
const PARTIAL_SHARE: usize = 8;
/// Two values are fetched in one read if at most this many bytes lie between them.
const GAP_BYTES_MAX: usize = 4096;

/// The keys of a leaf and the locations of its values.
#[derive(Clone, Debug)]
pub(super) struct Outline {
    /// Has the page number and the keys of the leaf. Each value is the offset, length and checksum of the real value.
    pub index: Page,
    leaf_bytes: usize,
}

impl Outline {
    /// Builds the outline of a valid leaf, unless the leaf is short or has no small values.
    pub(crate) fn of(number: u64, leaf: &[u8], page_size: usize) -> Option<Outline> {
        let is_small = |value: &Range<usize>| value.len() * PARTIAL_SHARE < leaf.len();
        let is_long = leaf.len() > WIDE_PAGES * page_size;
        if !is_long || !leaf_rows(leaf).any(|(_, value)| is_small(&value)) {
            return None;
        }
        let mut index = Node::default();
        for (key, value) in leaf_rows(leaf) {
            // Large values are only ever read with their leaf, and need no checksum of their own.
            let sum = is_small(&value).then(|| crc32c::crc32c(&leaf[value.clone()]));
            // A leaf is shorter than 4 GiB, so neither cast can truncate.
            let fields = [value.start as u32, value.len() as u32, sum.unwrap_or(0)];
            index.push(Element {
                key,
                value: fields.map(u32::to_le_bytes).as_flattened(),
                kind: Kind::Row,
            });
        }
        // Copying drops the spare capacity, which the cache would not account for.
        let image = Bytes::copy_from_slice(&index.render_inline());
        Some(Outline {
            index: Page::inline(number, image).ok()?,
            leaf_bytes: leaf.len(),
        })
    }

    /// Reads the values of the rows at `places`, which must be in ascending order. If they are a large part of the
    /// leaf, `load` is called to read all of it.
    pub(crate) fn values(
        &self,
        places: &[usize],
        (disk, page_size): (&dyn Disk, usize),
        load: impl FnOnce() -> Result<Page, BoltError>,
    ) -> Result<Vec<Bytes>, BoltError> {
        let number = self.index.number;
        let wanted: usize = places.iter().map(|place| self.span(*place).len()).sum();
        if wanted * PARTIAL_SHARE >= self.leaf_bytes {
            let leaf = load()?;
            let is_same = |place: &usize| leaf.key(*place) == self.index.key(*place);
            if !leaf.is_leaf || leaf.len() != self.index.len() || !places.iter().all(is_same) {
                return Err(damaged(number, "the page changed on disk unexpectedly"));
            }
            let values = places.iter().map(|place| leaf.shared_value(*place));
            return Ok(values.collect());
        }
        let mut values = Vec::with_capacity(places.len());
        let is_near =
            |a: &usize, b: &usize| self.span(*b).start <= self.span(*a).end + GAP_BYTES_MAX;
        for run in places.chunk_by(is_near) {
            let from = self.span(run[0]).start;
            let to = self.span(run[run.len() - 1]).end;
            let mut bytes = vec![0; to - from];
            disk.read(number * page_size as u64 + from as u64, &mut bytes)?;
            let bytes = Bytes::from(bytes);
            for place in run {
                let span = self.span(*place);
                let value = bytes.slice(span.start - from..span.end - from);
                if crc32c::crc32c(&value) != self.field(*place, 2) {
                    return Err(damaged(number, "the checksum of a row does not match"));
                }
                values.push(value);
            }
        }
        Ok(values)
    }

    /// Returns the location of a value within the leaf.
    fn span(&self, place: usize) -> Range<usize> {
        let from = self.field(place, 0) as usize;
        from..from + self.field(place, 1) as usize
    }

    fn field(&self, place: usize, field: usize) -> u32 {
        u32_at(self.index.row(place).1, field * size_of::<u32>()).unwrap_or_default()
    }
}
