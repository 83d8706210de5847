//! Pages under construction. This module collects the elements of leaves and branches, packs them into nodes, and
//! serializes the nodes.
//!
//! Pages written by this crate end with a marker and a CRC-32C of the preceding bytes, both of which bbolt ignores. To
//! signal that a checksum is present, these pages also have a gap between the element headers and the first key. The
//! gap can be detected from the first 32 bytes of the page, so a disk cannot lose this signal without also losing the
//! page header. A flag could not serve as the signal, because bbolt rejects unknown page flags and copies row flags
//! into the pages that it writes.
//!
//! Invariant: a node's elements are in ascending key order. A [`Packer`] only returns a branch with a single child if
//! that child was its only input.

use super::{BRANCH_PAGE_FLAG, BUCKET_LEAF_FLAG, ELEMENT_SIZE, LEAF_PAGE_FLAG, PAGE_HEADER_SIZE};

/// Size of the page trailer, which holds a marker and the checksum of all preceding bytes.
pub(super) const TRAILER_SIZE: usize = 8;
/// The marker that precedes a page's checksum. In pages written by bbolt, the bytes at that position are zeros or part
/// of a row.
pub(super) const MARKER: u32 = u32::from_le_bytes(*b"c32c");
/// Size of the gap between the element headers and the first key in a checksummed page. bbolt tolerates such a gap, but
/// never writes one.
pub(super) const GAP_SIZE: usize = 1;

/// Maximum number of pages in a wide (multi-page) leaf. Large rows are packed into wide leaves, because they would
/// leave much of a single page unused.
pub(super) const WIDE_PAGES: usize = 4;
/// Wide leaves are used if the average row is larger than the page size divided by this number.
const WIDE_ROW_DIVISOR: usize = 6;
/// A leaf is only widened while more than `1 / SLACK_DIVISOR` of it is unused. Deleting one row rewrites its whole
/// leaf, so a wider leaf must save enough space to pay for that.
const SLACK_DIVISOR: usize = 8;
/// For each row that it holds, a leaf may leave `1 / ROW_WASTE_DIVISOR` of a page unused. That matches bbolt's average
/// for a leaf with two large rows.
const ROW_WASTE_DIVISOR: usize = 4;
/// Regardless of its number of rows, a leaf may leave `1 / LEAF_WASTE_DIVISOR` of its size unused.
const LEAF_WASTE_DIVISOR: usize = 32;
/// A row of at least this many pages gets its own leaf. That wastes little space, and reads of adjacent rows do not
/// have to load it.
pub(super) const DEDICATED_LEAF_PAGES: usize = 48;

/// An element of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Element<'a> {
    pub key: &'a [u8],
    /// Empty for a branch element.
    pub value: &'a [u8],
    pub kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A row of a leaf.
    Row,
    /// A row of the bucket list.
    Bucket,
    /// A child of a branch, with its page ID.
    Child(u64),
}

/// The elements of a page that has not been written yet. They are either all rows (for a leaf) or all child pointers
/// (for a branch).
#[derive(Debug, Default)]
pub(super) struct Node {
    headers: Vec<ElementHeader>,
    /// The keys, each followed by its value.
    data: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct ElementHeader {
    /// Offset of the key in `data`.
    offset: usize,
    key_len: usize,
    value_len: usize,
    kind: Kind,
}

impl Node {
    pub(crate) fn len(&self) -> usize {
        self.headers.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.headers.is_empty()
    }

    /// Returns the size of the page in bytes, up to the end of its last element.
    pub(crate) fn size(&self) -> usize {
        PAGE_HEADER_SIZE + self.headers.len() * ELEMENT_SIZE + self.data.len()
    }

    /// Returns the number of pages of `page_size` that the node needs.
    pub(crate) fn pages(&self, page_size: usize) -> usize {
        (self.size() + GAP_SIZE + TRAILER_SIZE).div_ceil(page_size)
    }

    /// Returns whether so much of the last page is unused that the node should take another row.
    fn is_wasteful(&self, page_size: usize) -> bool {
        let total = self.pages(page_size) * page_size;
        let waste = total - self.size();
        waste * LEAF_WASTE_DIVISOR > total && waste * ROW_WASTE_DIVISOR > self.len() * page_size
    }

    pub(crate) fn is_branch(&self) -> bool {
        let first = self.headers.first();
        first.is_some_and(|header| matches!(header.kind, Kind::Child(_)))
    }

    /// Returns whether a bucket with this root is stored inline in the bucket list. As in bbolt, this applies to
    /// buckets of up to a quarter of a page (bucket.go, `inlineable`).
    pub(crate) fn is_inline(&self, page_size: usize) -> bool {
        !self.is_branch() && self.size() <= page_size / 4
    }

    pub(crate) fn push(&mut self, element: Element<'_>) {
        self.headers.push(ElementHeader {
            offset: self.data.len(),
            key_len: element.key.len(),
            value_len: element.value.len(),
            kind: element.kind,
        });
        self.data.extend_from_slice(element.key);
        self.data.extend_from_slice(element.value);
    }

    pub(crate) fn element(&self, index: usize) -> Element<'_> {
        let header = self.headers[index];
        let (key, rest) = self.data[header.offset..].split_at(header.key_len);
        Element {
            key,
            value: &rest[..header.value_len],
            kind: header.kind,
        }
    }

    pub(crate) fn elements(
        &self,
    ) -> impl DoubleEndedIterator<Item = Element<'_>> + ExactSizeIterator {
        (0..self.len()).map(|index| self.element(index))
    }

    /// Returns the first key, or an empty slice if the node is empty.
    pub(crate) fn first_key(&self) -> &[u8] {
        self.headers
            .first()
            .map_or(&[][..], |header| &self.data[..header.key_len])
    }

    /// Appends the elements of `other`, whose keys must be greater.
    pub(crate) fn append(&mut self, other: &Node) {
        other.elements().for_each(|element| self.push(element));
    }

    /// Removes and returns the elements from index `index` onwards.
    fn split_off(&mut self, index: usize) -> Node {
        let mut rest = Node::default();
        (index..self.len()).for_each(|index| rest.push(self.element(index)));
        if let Some(header) = self.headers.get(index) {
            self.data.truncate(header.offset);
            self.headers.truncate(index);
        }
        rest
    }

    /// Serializes the page of an inline bucket. It is covered by the checksum of the enclosing page.
    pub(crate) fn encode_inline(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(0, 0, 0, &mut bytes);
        bytes
    }

    /// Appends the serialized page to `out`, without padding. A node without elements is a leaf.
    fn encode(&self, page_id: u64, overflow: usize, gap: usize, out: &mut Vec<u8>) {
        let flags = if self.is_branch() {
            BRANCH_PAGE_FLAG
        } else {
            LEAF_PAGE_FLAG
        };
        // `Packer` limits the size of a node, so neither cast can truncate.
        write_page_header(out, page_id, flags, self.len() as u16, overflow as u32);
        let headers_len = self.len() * ELEMENT_SIZE;
        for (index, header) in self.headers.iter().enumerate() {
            // Offsets are relative to the element itself.
            let distance = (headers_len - index * ELEMENT_SIZE + gap + header.offset) as u32;
            let key_len = header.key_len as u32;
            let value_len = header.value_len as u32;
            let fields = match header.kind {
                Kind::Row => [0, distance, key_len, value_len],
                Kind::Bucket => [BUCKET_LEAF_FLAG, distance, key_len, value_len],
                Kind::Child(page) => [distance, key_len, page as u32, (page >> 32) as u32],
            };
            for field in fields {
                out.extend(field.to_le_bytes());
            }
        }
        out.resize(out.len() + gap, 0);
        out.extend_from_slice(&self.data);
    }

    /// Appends the serialized page to `out`, padded to whole pages and with its checksum.
    pub(crate) fn encode_pages(&self, page_id: u64, page_size: usize, out: &mut Vec<u8>) {
        let start = out.len();
        let pages = self.pages(page_size);
        self.encode(page_id, pages - 1, GAP_SIZE, out);
        out.resize(start + pages * page_size, 0);
        write_checksum(&mut out[start..]);
    }
}

/// Writes the marker and the checksum into the last bytes of a page.
pub(super) fn write_checksum(page: &mut [u8]) {
    let marker_offset = page.len() - TRAILER_SIZE;
    let checksum_offset = page.len() - TRAILER_SIZE / 2;
    page[marker_offset..checksum_offset].copy_from_slice(&MARKER.to_le_bytes());
    let crc = crc32c::crc32c(&page[..checksum_offset]);
    page[checksum_offset..].copy_from_slice(&crc.to_le_bytes());
}

pub(super) fn write_page_header(
    page: &mut Vec<u8>,
    page_id: u64,
    flags: u16,
    count: u16,
    overflow: u32,
) {
    page.extend(page_id.to_le_bytes());
    page.extend(flags.to_le_bytes());
    page.extend(count.to_le_bytes());
    page.extend(overflow.to_le_bytes());
}

/// Packs sorted elements into nodes that each fill a page. A node with large rows grows over several pages until its
/// last page is nearly full, which takes at most five rows.
#[derive(Debug)]
pub(super) struct Packer {
    page_size: usize,
    /// The most recent full node. It is held back until the next node is full too, so that `finish` can balance the
    /// sizes of the last two nodes.
    full: Option<Node>,
    current: Node,
    /// Whether to widen leaves however little space that saves. See [`SLACK_DIVISOR`].
    pub is_dense: bool,
}

impl Packer {
    pub(crate) fn new(page_size: usize, is_dense: bool) -> Packer {
        Packer {
            page_size,
            full: None,
            current: Node::default(),
            is_dense,
        }
    }

    /// Adds an element, and returns a node if one is complete. `may_grow(from, to)` decides whether a leaf may grow
    /// from `from` pages to `to` pages.
    pub(crate) fn push(
        &mut self,
        element: Element<'_>,
        may_grow: impl FnOnce(usize, usize) -> bool,
    ) -> Option<Node> {
        let completed_node = if self.can_add(&element, may_grow) {
            None
        } else {
            let full = std::mem::take(&mut self.current);
            self.full.replace(full)
        };
        self.current.push(element);
        completed_node
    }

    fn can_add(&self, element: &Element<'_>, may_grow: impl FnOnce(usize, usize) -> bool) -> bool {
        let node = &self.current;
        let page_size = self.page_size;
        let is_leaf = !matches!(element.kind, Kind::Child(_));
        // A branch has at least two children, however long their keys are.
        if node.len() < if is_leaf { 1 } else { 2 } {
            return true;
        }
        if node.len() == usize::from(u16::MAX) - 1 {
            return false;
        }
        let added_bytes = ELEMENT_SIZE + element.key.len() + element.value.len();
        let bytes = node.size() + added_bytes;
        if bytes + GAP_SIZE + TRAILER_SIZE <= page_size {
            return true;
        }
        if !is_leaf || node.size().max(added_bytes) >= DEDICATED_LEAF_PAGES * page_size {
            return false;
        }
        let pages = node.pages(page_size);
        let grown_pages = (bytes + GAP_SIZE + TRAILER_SIZE).div_ceil(page_size);
        let average = (bytes - PAGE_HEADER_SIZE) / (node.len() + 1);
        let has_slack = (pages * page_size - node.size()) * SLACK_DIVISOR > pages * page_size;
        let is_wide = (self.is_dense || has_slack)
            && average * WIDE_ROW_DIVISOR > page_size
            && grown_pages <= WIDE_PAGES;
        grown_pages == pages
            || ((is_wide || node.is_wasteful(page_size)) && may_grow(pages, grown_pages))
    }

    /// Returns the remaining nodes, of which there are at most two. They are balanced against each other unless `expects_appends`
    /// indicates that more rows will soon be appended.
    pub(crate) fn finish(mut self, expects_appends: bool) -> impl Iterator<Item = Node> {
        if let Some(full) = &mut self.full {
            let is_branch = full.is_branch();
            let has_single_child = is_branch && self.current.len() == 1;
            // Splitting a wide leaf in half could increase the number of pages.
            let may_balance = !expects_appends && (is_branch || full.pages(self.page_size) == 1);
            if has_single_child || (may_balance && self.current.size() * 2 < full.size()) {
                full.append(&self.current);
                self.current = split_in_half(full, is_branch);
            }
        }
        let last = Some(self.current).filter(|node| !node.is_empty());
        self.full.into_iter().chain(last)
    }
}

/// Splits off the second half, measured in bytes. Both halves of a branch keep at least two children; otherwise the
/// branch is not split.
fn split_in_half(node: &mut Node, is_branch: bool) -> Node {
    let min_len = if is_branch { 2 } else { 1 };
    if node.len() < 2 * min_len {
        return Node::default();
    }
    let half = node.data.len() / 2;
    let middle = node.headers.partition_point(|header| header.offset < half);
    node.split_off(middle.clamp(min_len, node.len() - min_len))
}
