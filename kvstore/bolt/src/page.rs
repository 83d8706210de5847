//! A page as stored on disk: a leaf or branch together with its overflow pages, held in one allocation.
//!
//! A page is validated once, when it is read from disk. After that, its elements are accessed as slices of the page.
//!
//! Invariant: the elements of a [`Page`] are within its bounds, do not overlap, and are stored in ascending key order.

use std::{
    cmp::Ordering,
    ops::{Bound, Range},
};

use bytes::Bytes;

use super::{
    BRANCH_PAGE_FLAG, BUCKET_LEAF_FLAG, BoltError, ELEMENT_SIZE, KEY_BYTES_MAX, LEAF_PAGE_FLAG,
    PAGE_HEADER_SIZE, VALUE_BYTES_MAX, corrupt_page,
    node::{Element, GAP_SIZE, Kind, MARKER, TRAILER_SIZE, write_checksum},
    u16_at, u32_at, u64_at,
};

/// Maximum page length in bytes: enough for the maximum number of elements plus one row of the maximum size.
const MAX_BYTES: u64 = VALUE_BYTES_MAX as u64 + (4 << 20);

/// A leaf or branch with its overflow pages.
#[derive(Clone, Debug)]
pub(super) struct Page {
    pub id: u64,
    pub is_leaf: bool,
    count: usize,
    bytes: Bytes,
}

/// The header of a page.
pub(super) struct Header {
    is_leaf: bool,
    count: usize,
    /// Number of pages, overflow included.
    pub pages: u64,
}

impl Header {
    /// Parses the header of page `page_id` in a file of `high_water` pages.
    pub(crate) fn parse(
        page_id: u64,
        bytes: &[u8],
        page_size: usize,
        high_water: u64,
    ) -> Result<Header, BoltError> {
        let (Some(id), Some(flags), Some(count), Some(overflow)) = (
            u64_at(bytes, 0),
            u16_at(bytes, 8),
            u16_at(bytes, 10),
            u32_at(bytes, 12),
        ) else {
            return Err(corrupt_page(page_id, "the page is truncated"));
        };
        if id != page_id {
            return Err(corrupt_page(
                page_id,
                "the page header has the wrong page number",
            ));
        }
        if flags != LEAF_PAGE_FLAG && flags != BRANCH_PAGE_FLAG {
            return Err(corrupt_page(
                page_id,
                "the page is neither a branch nor a leaf",
            ));
        }
        let pages = 1 + u64::from(overflow);
        if pages > high_water.saturating_sub(page_id) {
            return Err(corrupt_page(
                page_id,
                "the page extends past the end of the file",
            ));
        }
        if pages * page_size as u64 > MAX_BYTES {
            return Err(corrupt_page(page_id, "the page exceeds the maximum size"));
        }
        Ok(Header {
            is_leaf: flags == LEAF_PAGE_FLAG,
            count: usize::from(count),
            pages,
        })
    }
}

impl Page {
    /// Checks and wraps the bytes of a page, overflow included.
    pub(crate) fn parse(page_id: u64, header: Header, bytes: Bytes) -> Result<Page, BoltError> {
        let page = Page {
            id: page_id,
            is_leaf: header.is_leaf,
            count: header.count,
            bytes,
        };
        page.verify_checksum()?;
        page.validate()
    }

    /// Parses the page of an inline bucket, which is embedded in an element of page `page_id`.
    pub(crate) fn inline(page_id: u64, bytes: Bytes) -> Result<Page, BoltError> {
        // An inline page has no meaningful page ID and no overflow pages.
        let (Some(LEAF_PAGE_FLAG), Some(count)) = (u16_at(&bytes, 8), u16_at(&bytes, 10)) else {
            return Err(corrupt_page(page_id, "an inline bucket is not a leaf"));
        };
        let page = Page {
            id: page_id,
            is_leaf: true,
            count: usize::from(count),
            bytes,
        };
        page.validate()
    }

    /// Verifies the page's checksum, if it has one. Pages written by bbolt have none. Earlier versions of this crate
    /// wrote a checksum without the gap after the element headers that now signals it.
    fn verify_checksum(&self) -> Result<(), BoltError> {
        let Some(trailer_offset) = self.bytes.len().checked_sub(TRAILER_SIZE) else {
            return Ok(());
        };
        let has_gap = self.count > 0
            && self.extent(0).0 == PAGE_HEADER_SIZE + self.count * ELEMENT_SIZE + GAP_SIZE;
        let has_marker = u32_at(&self.bytes, trailer_offset) == Some(MARKER)
            && self.used_len() <= trailer_offset;
        match (has_gap, has_marker) {
            (false, false) => return Ok(()),
            (true, false) => return Err(corrupt_page(self.id, "its checksum is missing")),
            (_, true) => {}
        }
        let (content, checksum) = self.bytes.split_at(self.bytes.len() - 4);
        if u32_at(checksum, 0) != Some(crc32c::crc32c(content)) {
            return Err(corrupt_page(self.id, "its checksum does not match"));
        }
        Ok(())
    }

    fn validate(self) -> Result<Page, BoltError> {
        let corrupt = |reason| Err(corrupt_page(self.id, reason));
        let mut end = PAGE_HEADER_SIZE + self.count * ELEMENT_SIZE;
        if end > self.bytes.len() {
            return corrupt("the element list extends past the end of the page");
        }
        let mut previous_key: &[u8] = &[];
        for index in 0..self.count {
            let (key_offset, key_len, value_len) = self.extent(index);
            // Reject overlapping rows, which could make a small page appear to hold gigabytes of data.
            if key_offset < end {
                return corrupt("records in the page overlap");
            }
            if key_len == 0 || key_len > KEY_BYTES_MAX || value_len > VALUE_BYTES_MAX {
                return corrupt("a key is empty, or a record is too long");
            }
            end = key_offset + key_len + value_len;
            if end > self.bytes.len() {
                return corrupt("a record extends past the end of the page");
            }
            let key = &self.bytes[key_offset..key_offset + key_len];
            if compare(key, previous_key).is_le() {
                return corrupt("the page's keys are out of order");
            }
            previous_key = key;
        }
        Ok(self)
    }

    fn extent(&self, index: usize) -> (usize, usize, usize) {
        extent(&self.bytes, self.is_leaf, index)
    }

    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// Returns the number of pages of size `page_size` that this page spans.
    pub(crate) fn pages(&self, page_size: usize) -> u64 {
        (self.bytes.len() / page_size) as u64
    }

    /// Returns the end offset of the last element. Until the page has been validated, this may be out of bounds.
    fn used_len(&self) -> usize {
        match self.count.checked_sub(1) {
            Some(last) => {
                let (key_offset, key_len, value_len) = self.extent(last);
                key_offset + key_len + value_len
            }
            None => PAGE_HEADER_SIZE,
        }
    }

    pub(crate) fn key(&self, index: usize) -> &[u8] {
        let (key_offset, key_len, _) = self.extent(index);
        &self.bytes[key_offset..key_offset + key_len]
    }

    /// Returns the key without copying it. The result keeps the entire page in memory.
    pub(crate) fn shared_key(&self, index: usize) -> Bytes {
        let (key_offset, key_len, _) = self.extent(index);
        self.bytes.slice(key_offset..key_offset + key_len)
    }

    /// Returns the value without copying it. The result keeps the entire page in memory.
    pub(crate) fn shared_value(&self, index: usize) -> Bytes {
        let (key_offset, key_len, value_len) = self.extent(index);
        self.bytes
            .slice(key_offset + key_len..key_offset + key_len + value_len)
    }

    /// Returns the page ID of a child.
    pub(crate) fn child(&self, index: usize) -> u64 {
        u64_at(&self.bytes, PAGE_HEADER_SIZE + index * ELEMENT_SIZE + 8).unwrap_or_default()
    }

    /// Returns the key and value of a row.
    pub(crate) fn row(&self, index: usize) -> (&[u8], &[u8]) {
        let (key_offset, key_len, value_len) = self.extent(index);
        self.bytes[key_offset..key_offset + key_len + value_len].split_at(key_len)
    }

    /// Returns the bytes of the page up to the end of its last element.
    pub(crate) fn used_bytes(&self) -> &[u8] {
        &self.bytes[..self.used_len()]
    }

    /// Appends a copy of the page with a new page ID. `children` lists the child pointers to update, as (index, new
    /// page ID). The copy has the same length, so a page written by bbolt only gains a checksum if there is space for
    /// one.
    pub(crate) fn copy_to(&self, page_id: u64, children: &[(usize, u64)], out: &mut Vec<u8>) {
        let start = out.len();
        out.extend_from_slice(self.used_bytes());
        out.resize(start + self.bytes.len(), 0);
        let copy = &mut out[start..];
        copy[..8].copy_from_slice(&page_id.to_le_bytes());
        for (index, child) in children {
            copy[PAGE_HEADER_SIZE + index * ELEMENT_SIZE + 8..][..8]
                .copy_from_slice(&child.to_le_bytes());
        }
        if self.used_len() + TRAILER_SIZE <= copy.len() {
            write_checksum(copy);
        }
    }

    pub(crate) fn element(&self, index: usize) -> Element<'_> {
        let (key, value) = self.row(index);
        let flags =
            u32_at(&self.bytes, PAGE_HEADER_SIZE + index * ELEMENT_SIZE).unwrap_or_default();
        let kind = if self.is_leaf && flags & BUCKET_LEAF_FLAG != 0 {
            Kind::Bucket
        } else if self.is_leaf {
            Kind::Row
        } else {
            Kind::Child(self.child(index))
        };
        Element { key, value, kind }
    }

    pub(crate) fn elements(
        &self,
    ) -> impl DoubleEndedIterator<Item = Element<'_>> + ExactSizeIterator {
        (0..self.count).map(|index| self.element(index))
    }

    /// Binary-searches for a key. Returns `Ok` with its index, or `Err` with the index where it would be inserted.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let mut low = 0;
        let mut high = self.count;
        while low < high {
            let middle = low + (high - low) / 2;
            match compare(self.key(middle), key) {
                Ordering::Less => low = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => high = middle,
            }
        }
        Err(low)
    }

    /// Returns the indexes of the elements whose keys are within the bounds.
    pub(crate) fn index_range(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Range<usize> {
        let lower_bound = |key| self.search(key).unwrap_or_else(|index| index);
        let upper_bound = |key| {
            self.search(key)
                .map_or_else(|index| index, |index| index + 1)
        };
        let start = match from {
            Bound::Unbounded => 0,
            Bound::Included(key) => lower_bound(key),
            Bound::Excluded(key) => upper_bound(key),
        };
        let end = match to {
            Bound::Unbounded => self.count,
            Bound::Included(key) => upper_bound(key),
            Bound::Excluded(key) => lower_bound(key),
        };
        start..end
    }

    /// Returns the index of the child that covers `key`. Keys that sort before the first child belong to the first
    /// child.
    pub(crate) fn child_index(&self, key: &[u8]) -> usize {
        self.search(key)
            .unwrap_or_else(|index| index.saturating_sub(1))
    }
}

/// Compares two keys. For etcd's revisions, which are 17 bytes long, this is much faster than a call to `memcmp`.
#[inline]
pub(super) fn compare(a: &[u8], b: &[u8]) -> Ordering {
    match (a.split_first_chunk(), b.split_first_chunk()) {
        (Some((a, [a_last])), Some((b, [b_last]))) => {
            (u128::from_be_bytes(*a), a_last).cmp(&(u128::from_be_bytes(*b), b_last))
        }
        _ => a.cmp(b),
    }
}

/// Returns an element's key offset, key length and value length. All three are below 2^33.
#[inline]
fn extent(page: &[u8], is_leaf: bool, index: usize) -> (usize, usize, usize) {
    let element_offset = PAGE_HEADER_SIZE + index * ELEMENT_SIZE;
    let field = |offset| u32_at(page, element_offset + offset).unwrap_or_default() as usize;
    if is_leaf {
        (element_offset + field(4), field(8), field(12))
    } else {
        (element_offset + field(0), field(4), 0)
    }
}

/// Returns the key of each row in the bytes of a valid leaf, and the location of its value.
pub(super) fn leaf_rows(leaf: &[u8]) -> impl Iterator<Item = (&[u8], Range<usize>)> {
    let count = usize::from(u16_at(leaf, 10).unwrap_or_default());
    (0..count).map(|index| {
        let (key_offset, key_len, value_len) = extent(leaf, true, index);
        (
            &leaf[key_offset..key_offset + key_len],
            key_offset + key_len..key_offset + key_len + value_len,
        )
    })
}

impl AsRef<[u8]> for Page {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
