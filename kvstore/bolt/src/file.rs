//! Reads pages from the open database file, on behalf of both readers and the writer.
//!
//! Branch pages are cached. Leaf pages are not, because the row cache in `kvstore` holds the same rows in less memory.
//! Scans read several neighbouring leaves at once.
//!
//! Invariant: a page stays in the cache only while a transaction can still read it. After that, its page number may be
//! reused for other content.
//!
//! Invariant: every read ends inside a page that the reading transaction can see. Defragmentation may truncate the file
//! right after the last such page, even if the transaction's high-water mark is greater.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;

use super::{
    BoltError, damaged,
    disk::Disk,
    meta::read_metas,
    page::{Header, Page},
};
use crate::cache::Cache;

/// Maximum number of pages that a long scan fetches in one read.
const AHEAD_PAGES_MAX: u64 = 64;
/// Leaves are fetched in one read if their page numbers differ by at most this much.
const GAP_PAGES_MAX: u64 = 4;
/// Maximum tree depth. Even with only two children per branch, a deeper tree would not fit on any disk.
pub(super) const DEPTH_MAX: usize = 40;

/// The pages of a database file.
pub(super) struct PageFile {
    pub disk: Box<dyn Disk>,
    pub page_size: usize,
    pub cache: Cache<u64, Page>,
}

impl PageFile {
    /// Opens the file. `cache_bytes` limits the size of the page cache.
    pub(crate) fn new(disk: impl Disk, cache_bytes: usize) -> Result<PageFile, BoltError> {
        let (newest, _) = read_metas(|at, buffer| disk.read(at, buffer))?;
        Ok(PageFile {
            disk: Box::new(disk),
            page_size: newest.page_size as usize,
            cache: Cache::new(cache_bytes),
        })
    }

    /// Reads a page, using the cache for branches. `high_water` is the file length in pages as the transaction sees it.
    pub(crate) fn page(&self, number: u64, high_water: u64) -> Result<Page, BoltError> {
        if let Some(page) = self.cache.get(number) {
            return Ok(page);
        }
        let page = self.load(number, high_water)?;
        if !page.is_leaf {
            self.cache.insert(number, page.clone());
        }
        Ok(page)
    }

    /// Reads a page from the disk.
    pub(crate) fn load(&self, number: u64, high_water: u64) -> Result<Page, BoltError> {
        // Pages 0 and 1 are the meta pages.
        if number < 2 || number >= high_water {
            return Err(damaged(number, "the page does not exist"));
        }
        let at = number * self.page_size as u64;
        let mut bytes = vec![0; self.page_size];
        self.disk.read(at, &mut bytes)?;
        let header = Header::parse(number, &bytes, self.page_size, high_water)?;
        if header.pages > 1 {
            // `Header::parse` has already bounded the length.
            bytes.resize(header.pages as usize * self.page_size, 0);
            let (first, rest) = (at + self.page_size as u64, &mut bytes[self.page_size..]);
            self.disk.read(first, rest)?;
        }
        Page::parse(number, header, bytes.into())
    }

    /// Loads the first of the branch's children in `places`. Following children within `ahead` pages of it are loaded
    /// in the same read.
    pub(crate) fn load_children(
        &self,
        branch: &Page,
        places: Range<usize>,
        ahead: u64,
        high_water: u64,
    ) -> Result<VecDeque<Page>, BoltError> {
        let first = branch.child(places.start);
        let mut numbers = vec![first];
        for place in places.skip(1) {
            let (before, next) = (numbers[numbers.len() - 1], branch.child(place));
            let is_near = next > before && next - before <= GAP_PAGES_MAX;
            if !is_near || next >= (first + ahead).min(high_water) {
                break;
            }
            numbers.push(next);
        }
        let last = numbers[numbers.len() - 1];
        if numbers.len() == 1 || first < 2 {
            return Ok([self.load(first, high_water)?].into());
        }
        // Only the first page of the last leaf is known to exist. If that leaf is longer, it is loaded separately below.
        let mut bytes = vec![0; (last + 1 - first) as usize * self.page_size];
        self.disk.read(first * self.page_size as u64, &mut bytes)?;
        let bytes = Bytes::from(bytes);
        let mut pages = VecDeque::with_capacity(numbers.len());
        for number in numbers {
            let from = (number - first) as usize * self.page_size;
            let header = Header::parse(number, &bytes[from..], self.page_size, high_water)?;
            let to = from + header.pages as usize * self.page_size;
            pages.push_back(if to <= bytes.len() {
                Page::parse(number, header, bytes.slice(from..to))?
            } else {
                self.load(number, high_water)?
            });
        }
        Ok(pages)
    }
}

/// A cursor over the leaves of a tree, in ascending key order.
pub(super) struct Leaves<'f> {
    file: &'f PageFile,
    high_water: u64,
    /// The branches above the current leaf, each with the index of its next child.
    branches: Vec<(Page, usize)>,
    /// Number of branches above a leaf.
    height: usize,
    ready: VecDeque<Page>,
    ahead: u64,
    /// Read-ahead stops at the leaf that covers this key.
    last: Option<&'f [u8]>,
}

impl<'f> Leaves<'f> {
    /// Creates a cursor over the tree rooted at page `root`, starting at the leaf that covers the key `from`. `last` is
    /// the last key that the caller needs.
    pub(crate) fn new(
        file: &'f PageFile,
        root: u64,
        high_water: u64,
        (from, last): (Option<&[u8]>, Option<&'f [u8]>),
    ) -> Result<Self, BoltError> {
        let mut branches = Vec::new();
        let mut page = file.page(root, high_water)?;
        while !page.is_leaf {
            if branches.len() == DEPTH_MAX || page.len() == 0 {
                return Err(damaged(
                    page.number,
                    "the tree is too deep, or ends in a branch",
                ));
            }
            let place = from.map_or(0, |key| page.child_of(key));
            let child = page.child(place);
            branches.push((page, place + 1));
            page = file.page(child, high_water)?;
        }
        Ok(Leaves {
            file,
            high_water,
            height: branches.len(),
            branches,
            ready: [page].into(),
            ahead: 1,
            last,
        })
    }

    /// Returns the next leaf.
    pub(crate) fn next(&mut self) -> Result<Option<Page>, BoltError> {
        if let Some(page) = self.ready.pop_front() {
            return Ok(Some(page));
        }
        while let Some(level) = self.branches.len().checked_sub(1) {
            let (branch, next) = &mut self.branches[level];
            if *next == branch.len() {
                self.branches.pop();
                continue;
            }
            if level + 1 < self.height {
                let child = self.file.page(branch.child(*next), self.high_water)?;
                *next += 1;
                if child.is_leaf {
                    return Err(damaged(child.number, "a leaf in place of a branch"));
                }
                self.branches.push((child, 0));
                continue;
            }
            // Double the read-ahead each time, so that a short scan reads little more than it needs.
            self.ahead = (self.ahead * 2).min(AHEAD_PAGES_MAX);
            let end = self
                .last
                .map_or(branch.len(), |key| branch.child_of(key) + 1);
            let leaves =
                self.file
                    .load_children(branch, *next..end, self.ahead, self.high_water)?;
            *next += leaves.len();
            if let Some(page) = leaves.iter().find(|page| !page.is_leaf) {
                return Err(damaged(page.number, "a branch in place of a leaf"));
            }
            self.ready = leaves;
            return Ok(self.ready.pop_front());
        }
        Ok(None)
    }
}
