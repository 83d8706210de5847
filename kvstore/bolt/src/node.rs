//! Pages that are being built: the elements of a leaf or branch are collected, packed and rendered.
//!
//! Our pages end with a marker and a CRC-32C of the bytes before, which bbolt ignores. They also have a gap between their
//! elements and their first key. The gap shows in the first 32 bytes, so a disk cannot lose it without the header. Flags
//! cannot serve: bbolt refuses unknown flags of a page, and copies those of a row into its own pages.
//!
//! Invariant: the elements of a node ascend. A [`Packer`] returns a branch with a single child only if it got no other.

use super::{BRANCH, ELEMENT, IS_BUCKET, LEAF, PAGE_HEADER};

/// Bytes at the end of a page: a marker and the checksum of everything before it.
pub(super) const TRAILER: usize = 8;
/// Shows that a checksum follows. In pages of Go, these bytes are zeros or part of a row.
pub(super) const MARKER: u32 = u32::from_le_bytes(*b"c32c");
/// Bytes between the elements and the first key of a page with a checksum. bbolt reads over a gap, and never writes one.
pub(super) const GAP: usize = 1;

/// Most pages of a wide leaf. Large rows are packed into wide leaves, because they would waste much of a single page.
const WIDE_PAGES: usize = 4;
/// Leaves become wide if the average row is larger than this share of a page.
const WIDE_SHARE: usize = 6;
/// A leaf may leave this share of a page empty for each row. That is bbolt's average with two large rows in a leaf.
const ROW_WASTE_SHARE: usize = 4;
/// A leaf may always leave this share of itself empty.
const LEAF_WASTE_SHARE: usize = 32;
/// A row of so many pages has a leaf of its own. It wastes little, and a read of a neighbour need not load it.
const ALONE_PAGES: usize = 48;

/// An element of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Element<'a> {
    pub key: &'a [u8],
    /// Empty for a child.
    pub value: &'a [u8],
    pub kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// A row of a leaf.
    Row,
    /// A row of the bucket list.
    Bucket,
    /// A child of a branch, with its page number.
    Child(u64),
}

/// The elements of a page that is not written yet: rows or children, never both.
#[derive(Debug, Default)]
pub(super) struct Node {
    heads: Vec<Head>,
    /// The keys, each followed by its value.
    data: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
struct Head {
    /// Offset of the key in `data`.
    at: usize,
    key_len: usize,
    value_len: usize,
    kind: Kind,
}

impl Node {
    pub(crate) fn len(&self) -> usize {
        self.heads.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.heads.is_empty()
    }

    /// Bytes of the page up to the end of its last element.
    pub(crate) fn bytes(&self) -> usize {
        PAGE_HEADER + self.heads.len() * ELEMENT + self.data.len()
    }

    /// Number of pages of `page_size` that the node needs.
    pub(crate) fn pages(&self, page_size: usize) -> usize {
        (self.bytes() + GAP + TRAILER).div_ceil(page_size)
    }

    /// Whether the end of its last page is so empty that the node should take another row.
    fn is_wasteful(&self, page_size: usize) -> bool {
        let all = self.pages(page_size) * page_size;
        let waste = all - self.bytes();
        waste * LEAF_WASTE_SHARE > all && waste * ROW_WASTE_SHARE > self.len() * page_size
    }

    pub(crate) fn is_branch(&self) -> bool {
        let first = self.heads.first();
        first.is_some_and(|head| matches!(head.kind, Kind::Child(_)))
    }

    /// Whether a bucket with this root is stored inline, within the bucket list. As in bbolt, that is so up to a
    /// quarter of a page (bucket.go, `inlineable`).
    pub(crate) fn is_inline(&self, page_size: usize) -> bool {
        !self.is_branch() && self.bytes() <= page_size / 4
    }

    pub(crate) fn push(&mut self, element: Element<'_>) {
        self.heads.push(Head {
            at: self.data.len(),
            key_len: element.key.len(),
            value_len: element.value.len(),
            kind: element.kind,
        });
        self.data.extend_from_slice(element.key);
        self.data.extend_from_slice(element.value);
    }

    pub(crate) fn element(&self, place: usize) -> Element<'_> {
        let head = self.heads[place];
        let (key, rest) = self.data[head.at..].split_at(head.key_len);
        Element {
            key,
            value: &rest[..head.value_len],
            kind: head.kind,
        }
    }

    pub(crate) fn elements(
        &self,
    ) -> impl DoubleEndedIterator<Item = Element<'_>> + ExactSizeIterator {
        (0..self.len()).map(|place| self.element(place))
    }

    /// The first key; empty if there is none.
    pub(crate) fn first_key(&self) -> &[u8] {
        self.heads
            .first()
            .map_or(&[][..], |head| &self.data[..head.key_len])
    }

    /// Appends the elements of `other`, whose keys must be greater.
    pub(crate) fn append(&mut self, other: &Node) {
        other.elements().for_each(|element| self.push(element));
    }

    /// Removes the elements from `place` on and returns them.
    fn split_off(&mut self, place: usize) -> Node {
        let mut rest = Node::default();
        (place..self.len()).for_each(|place| rest.push(self.element(place)));
        if let Some(head) = self.heads.get(place) {
            self.data.truncate(head.at);
            self.heads.truncate(place);
        }
        rest
    }

    /// The page of an inline bucket. The checksum of the page around it covers it.
    pub(crate) fn render_inline(&self) -> Vec<u8> {
        let mut image = Vec::new();
        self.render(0, 0, 0, &mut image);
        image
    }

    /// Appends the rendered page to `out`, without padding. A node without elements is a leaf.
    fn render(&self, number: u64, overflow: usize, gap: usize, out: &mut Vec<u8>) {
        let kind = if self.is_branch() { BRANCH } else { LEAF };
        // The packer limits both numbers.
        header(out, number, kind, self.len() as u16, overflow as u32);
        let elements = self.len() * ELEMENT;
        for (place, head) in self.heads.iter().enumerate() {
            // Offsets are relative to the element itself.
            let distance = (elements - place * ELEMENT + gap + head.at) as u32;
            let (key_len, value_len) = (head.key_len as u32, head.value_len as u32);
            let fields = match head.kind {
                Kind::Row => [0, distance, key_len, value_len],
                Kind::Bucket => [IS_BUCKET, distance, key_len, value_len],
                Kind::Child(page) => [distance, key_len, page as u32, (page >> 32) as u32],
            };
            for field in fields {
                out.extend(field.to_le_bytes());
            }
        }
        out.resize(out.len() + gap, 0);
        out.extend_from_slice(&self.data);
    }

    /// Appends the rendered page to `out`, padded to whole pages and with its checksum.
    pub(crate) fn render_pages(&self, number: u64, page_size: usize, out: &mut Vec<u8>) {
        let (start, pages) = (out.len(), self.pages(page_size));
        self.render(number, pages - 1, GAP, out);
        out.resize(start + pages * page_size, 0);
        seal(&mut out[start..]);
    }
}

/// Writes the marker and the checksum into the last bytes of a page.
pub(super) fn seal(page: &mut [u8]) {
    let (marker, sum) = (page.len() - TRAILER, page.len() - TRAILER / 2);
    page[marker..sum].copy_from_slice(&MARKER.to_le_bytes());
    let crc = crc32c::crc32c(&page[..sum]);
    page[sum..].copy_from_slice(&crc.to_le_bytes());
}

pub(super) fn header(page: &mut Vec<u8>, number: u64, kind: u16, count: u16, overflow: u32) {
    page.extend(number.to_le_bytes());
    page.extend(kind.to_le_bytes());
    page.extend(count.to_le_bytes());
    page.extend(overflow.to_le_bytes());
}

/// Distributes ascending elements over nodes that each fill a page. Large rows share several pages, until little of the
/// last one is empty. That takes five rows at most.
#[derive(Debug)]
pub(super) struct Packer {
    page_size: usize,
    /// A full node. It is held back until the next one is full, because the last two are balanced.
    full: Option<Node>,
    filling: Node,
}

impl Packer {
    pub(crate) fn new(page_size: usize) -> Packer {
        Packer {
            page_size,
            full: None,
            filling: Node::default(),
        }
    }

    /// Adds an element. Returns a node when it is complete. `may_grow` says whether a leaf may grow from one number of
    /// pages to another.
    pub(crate) fn push(
        &mut self,
        element: Element<'_>,
        may_grow: impl FnOnce(usize, usize) -> bool,
    ) -> Option<Node> {
        let complete = if self.has_room(&element, may_grow) {
            None
        } else {
            let full = std::mem::take(&mut self.filling);
            self.full.replace(full)
        };
        self.filling.push(element);
        complete
    }

    fn has_room(&self, element: &Element<'_>, may_grow: impl FnOnce(usize, usize) -> bool) -> bool {
        let (node, page_size) = (&self.filling, self.page_size);
        let is_leaf = !matches!(element.kind, Kind::Child(_));
        // A branch has at least two children, however long their keys are.
        if node.len() < if is_leaf { 1 } else { 2 } {
            return true;
        }
        if node.len() == usize::from(u16::MAX) - 1 {
            return false;
        }
        let added = ELEMENT + element.key.len() + element.value.len();
        let bytes = node.bytes() + added;
        if bytes + GAP + TRAILER <= page_size {
            return true;
        }
        if !is_leaf || node.bytes().max(added) >= ALONE_PAGES * page_size {
            return false;
        }
        let pages = node.pages(page_size);
        let grown = (bytes + GAP + TRAILER).div_ceil(page_size);
        let average = (bytes - PAGE_HEADER) / (node.len() + 1);
        let is_wide = average * WIDE_SHARE > page_size && grown <= WIDE_PAGES;
        grown == pages || ((is_wide || node.is_wasteful(page_size)) && may_grow(pages, grown))
    }

    /// The remaining nodes, at most two. They are balanced, unless `grows` says that more rows will soon follow the
    /// last one.
    pub(crate) fn finish(mut self, grows: bool) -> impl Iterator<Item = Node> {
        if let Some(full) = &mut self.full {
            let is_branch = full.is_branch();
            let is_lonely = is_branch && self.filling.len() == 1;
            // The halves of a wide leaf could need more pages.
            let may_balance = !grows && (is_branch || full.pages(self.page_size) == 1);
            if is_lonely || (may_balance && self.filling.bytes() * 2 < full.bytes()) {
                full.append(&self.filling);
                self.filling = halve(full, is_branch);
            }
        }
        let last = Some(self.filling).filter(|node| !node.is_empty());
        self.full.into_iter().chain(last)
    }
}

/// Splits off the second half, measured in bytes. Both halves of a branch keep at least two children; otherwise the
/// branch is not split.
fn halve(node: &mut Node, is_branch: bool) -> Node {
    let least = if is_branch { 2 } else { 1 };
    if node.len() < 2 * least {
        return Node::default();
    }
    let half = node.data.len() / 2;
    let middle = node.heads.partition_point(|head| head.at < half);
    node.split_off(middle.clamp(least, node.len() - least))
}
