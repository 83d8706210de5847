//! Reads pages from the open database file, on behalf of both readers and the writer.
//!
//! Branch pages are cached. Leaves have a separate cache, which only lookups of scattered rows use.
//! A long leaf that has small rows is cached as a [`LeafIndex`], so that those rows can be read on their own. Scans
//! read several neighbouring leaves at once.
//!
//! Invariant: a page or its leaf index stays in a cache only while a transaction can still read the page. After that,
//! its page ID may be reused for other content.
//!
//! Invariant: every read ends inside a page that the reading transaction can see. Defragmentation may truncate the file
//! right after the last such page, even if the transaction's high-water mark is greater.

use std::{
    collections::VecDeque,
    ops::{Bound, Range},
};

use bytes::Bytes;

use super::{
    BoltError, corrupt_page,
    disk::Disk,
    leaf_cache::LeafCache,
    leaf_index::LeafIndex,
    meta::read_metas,
    page::{Header, Page},
};
use crate::cache::Cache;

/// Maximum number of pages that a long scan fetches in one read.
pub(super) const MAX_READ_AHEAD_PAGES: u64 = 64;
/// Leaves are fetched in one read if their page IDs differ by at most this much.
const MAX_GAP_PAGES: u64 = 4;
/// Maximum tree depth. Even with only two children per branch, a deeper tree would not fit on any disk.
pub(super) const MAX_DEPTH: usize = 40;

/// A page, or the index of a leaf whose values have not been read yet.
#[derive(Clone, Debug)]
pub(super) enum PageOrLeafIndex {
    Page(Page),
    LeafIndex(LeafIndex),
}

impl PageOrLeafIndex {
    /// Returns a page with the same ID, type and keys. Its values are only meaningful for [`PageOrLeafIndex::Page`].
    pub(crate) fn keys(&self) -> &Page {
        match self {
            PageOrLeafIndex::Page(page) => page,
            PageOrLeafIndex::LeafIndex(leaf_index) => &leaf_index.keys,
        }
    }
}

impl From<Page> for PageOrLeafIndex {
    fn from(page: Page) -> Self {
        PageOrLeafIndex::Page(page)
    }
}

impl AsRef<[u8]> for PageOrLeafIndex {
    fn as_ref(&self) -> &[u8] {
        self.keys().as_ref()
    }
}

/// The pages of a database file.
pub(super) struct PageFile {
    pub disk: Box<dyn Disk>,
    pub page_size: usize,
    pub cache: Cache<u64, PageOrLeafIndex>,
    pub leaves: LeafCache,
}

impl PageFile {
    /// Opens the file. `cache_bytes` limits the size of both caches, which get half each.
    pub(crate) fn new(disk: impl Disk, cache_bytes: usize) -> Result<PageFile, BoltError> {
        let (newest, _) = read_metas(|offset, buffer| disk.read(offset, buffer))?;
        let page_size = newest.page_size as usize;
        Ok(PageFile {
            disk: Box::new(disk),
            page_size,
            cache: Cache::new(cache_bytes / 2),
            leaves: LeafCache::new(cache_bytes / 2, page_size),
        })
    }

    /// Removes a page from the caches.
    pub(crate) fn forget(&self, page_id: u64) {
        self.cache.remove(page_id);
        self.leaves.remove(page_id);
    }

    /// Reads a page, using the cache for branches. `high_water` is the file length in pages as the transaction sees it.
    pub(crate) fn page(&self, page_id: u64, high_water: u64) -> Result<Page, BoltError> {
        match self.fetch(page_id, high_water)? {
            PageOrLeafIndex::Page(page) => Ok(page),
            PageOrLeafIndex::LeafIndex(_) => self.load(page_id, high_water),
        }
    }

    /// Like [`Self::page`], but returns the index of a leaf if it is cached.
    pub(crate) fn fetch(
        &self,
        page_id: u64,
        high_water: u64,
    ) -> Result<PageOrLeafIndex, BoltError> {
        if let Some(cached) = self.cache.get(page_id) {
            return Ok(cached);
        }
        let page = self.load(page_id, high_water)?;
        if page.is_leaf {
            self.cache_leaf_index(&page);
        } else {
            self.cache.insert(page_id, page.clone().into());
        }
        Ok(page.into())
    }

    /// Like [`Self::fetch`], but also uses the cache of leaves.
    pub(crate) fn fetch_scattered(
        &self,
        page_id: u64,
        high_water: u64,
        may_evict: bool,
    ) -> Result<PageOrLeafIndex, BoltError> {
        if let Some(leaf) = self.leaves.get(page_id) {
            return Ok(leaf.into());
        }
        let node = self.fetch(page_id, high_water)?;
        if let PageOrLeafIndex::Page(page) = &node
            && page.is_leaf
        {
            self.leaves.insert(page, may_evict);
        }
        Ok(node)
    }

    /// Caches the index of a leaf, if it needs one.
    pub(crate) fn cache_leaf_index(&self, leaf: &Page) {
        if let Some(leaf_index) = LeafIndex::from_leaf(leaf.id, leaf.as_ref(), self.page_size) {
            self.cache
                .insert(leaf.id, PageOrLeafIndex::LeafIndex(leaf_index));
        }
    }

    /// Reads the values at `indexes` of the leaf that `leaf_index` describes. `indexes` must be in ascending order.
    pub(crate) fn values(
        &self,
        leaf_index: &LeafIndex,
        indexes: &[usize],
        high_water: u64,
    ) -> Result<Vec<Bytes>, BoltError> {
        let load = || self.load(leaf_index.keys.id, high_water);
        leaf_index.values(indexes, &*self.disk, self.page_size, load)
    }

    /// Reads a page from the disk.
    pub(crate) fn load(&self, page_id: u64, high_water: u64) -> Result<Page, BoltError> {
        // Pages 0 and 1 are the meta pages.
        if page_id < 2 || page_id >= high_water {
            return Err(corrupt_page(page_id, "the page does not exist"));
        }
        let offset = page_id * self.page_size as u64;
        let mut bytes = vec![0; self.page_size];
        self.disk.read(offset, &mut bytes)?;
        let header = Header::parse(page_id, &bytes, self.page_size, high_water)?;
        if header.pages > 1 {
            // `Header::parse` has already bounded the length.
            bytes.resize(header.pages as usize * self.page_size, 0);
            let overflow_offset = offset + self.page_size as u64;
            let rest = &mut bytes[self.page_size..];
            self.disk.read(overflow_offset, rest)?;
        }
        Page::parse(page_id, header, bytes.into())
    }

    /// Loads the first of the branch's children in `indexes`. Following children within `read_ahead` pages of it are loaded
    /// in the same read.
    pub(crate) fn load_children(
        &self,
        branch: &Page,
        indexes: Range<usize>,
        read_ahead: u64,
        high_water: u64,
    ) -> Result<VecDeque<Page>, BoltError> {
        let first = indexes.start;
        let rest = indexes.skip(1);
        self.read_children(branch, first, rest, read_ahead, high_water, Self::load)
    }

    /// Like [`Self::load_children`], but for the child at index `first` and those at `rest`, which need not be
    /// consecutive. Uses the cache for children that are read on their own, which includes every long leaf.
    pub(crate) fn fetch_children(
        &self,
        branch: &Page,
        first: usize,
        rest: impl Iterator<Item = usize>,
        read_ahead: u64,
        high_water: u64,
    ) -> Result<VecDeque<PageOrLeafIndex>, BoltError> {
        self.read_children(branch, first, rest, read_ahead, high_water, Self::fetch)
    }

    fn read_children<T: From<Page>>(
        &self,
        branch: &Page,
        first: usize,
        rest: impl Iterator<Item = usize>,
        read_ahead: u64,
        high_water: u64,
        read_one: fn(&Self, u64, u64) -> Result<T, BoltError>,
    ) -> Result<VecDeque<T>, BoltError> {
        let first = branch.child(first);
        let mut page_ids = vec![first];
        for index in rest {
            let previous = page_ids[page_ids.len() - 1];
            let next = branch.child(index);
            let is_near = next > previous && next - previous <= MAX_GAP_PAGES;
            if !is_near || next >= (first + read_ahead).min(high_water) {
                break;
            }
            page_ids.push(next);
        }
        let last = page_ids[page_ids.len() - 1];
        if page_ids.len() == 1 || first < 2 {
            return Ok([read_one(self, first, high_water)?].into());
        }
        // Only the first page of the last leaf is known to exist. If that leaf is longer, it is loaded separately below.
        let mut bytes = vec![0; (last + 1 - first) as usize * self.page_size];
        self.disk.read(first * self.page_size as u64, &mut bytes)?;
        let bytes = Bytes::from(bytes);
        let mut pages = VecDeque::with_capacity(page_ids.len());
        for page_id in page_ids {
            let start = (page_id - first) as usize * self.page_size;
            let header = Header::parse(page_id, &bytes[start..], self.page_size, high_water)?;
            let end = start + header.pages as usize * self.page_size;
            pages.push_back(if end <= bytes.len() {
                Page::parse(page_id, header, bytes.slice(start..end))?.into()
            } else {
                read_one(self, page_id, high_water)?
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
    ready: VecDeque<PageOrLeafIndex>,
    read_ahead: u64,
    /// Leaves whose first key is past this bound are not read.
    to: Bound<&'f [u8]>,
}

impl<'f> Leaves<'f> {
    /// Creates a cursor over the tree rooted at page `root`, starting at the leaf that covers the key `from`. It stops
    /// after the last leaf whose first key is within the bound `to`.
    pub(crate) fn new(
        file: &'f PageFile,
        root: u64,
        high_water: u64,
        (from, to): (Option<&[u8]>, Bound<&'f [u8]>),
    ) -> Result<Self, BoltError> {
        let mut branches = Vec::new();
        let mut node = file.fetch(root, high_water)?;
        let leaf = loop {
            let page = match node {
                PageOrLeafIndex::Page(page) if !page.is_leaf => page,
                leaf => break leaf,
            };
            if branches.len() == MAX_DEPTH || page.len() == 0 {
                return Err(corrupt_page(
                    page.id,
                    "the B+tree is too deep, or ends in a branch page",
                ));
            }
            let index = from.map_or(0, |key| page.child_index(key));
            let child = page.child(index);
            branches.push((page, index + 1));
            node = file.fetch(child, high_water)?;
        };
        Ok(Leaves {
            file,
            high_water,
            height: branches.len(),
            branches,
            ready: [leaf].into(),
            read_ahead: 1,
            to,
        })
    }

    /// Returns the next leaf.
    pub(crate) fn next(&mut self) -> Result<Option<PageOrLeafIndex>, BoltError> {
        if let Some(page) = self.ready.pop_front() {
            return Ok(Some(page));
        }
        while let Some(level) = self.branches.len().checked_sub(1) {
            let (branch, next) = &mut self.branches[level];
            let end = branch.index_range(Bound::Unbounded, self.to).end;
            if *next >= end {
                self.branches.pop();
                continue;
            }
            if level + 1 < self.height {
                let child = self.file.page(branch.child(*next), self.high_water)?;
                *next += 1;
                if child.is_leaf {
                    return Err(corrupt_page(
                        child.id,
                        "expected a branch page, found a leaf page",
                    ));
                }
                self.branches.push((child, 0));
                continue;
            }
            // Double the read-ahead each time, so that a short scan reads little more than it needs.
            self.read_ahead = (self.read_ahead * 2).min(MAX_READ_AHEAD_PAGES);
            let file = self.file;
            let rest = *next + 1..end;
            let leaves =
                file.fetch_children(branch, *next, rest, self.read_ahead, self.high_water)?;
            *next += leaves.len();
            if let Some(page) = leaves
                .iter()
                .map(PageOrLeafIndex::keys)
                .find(|page| !page.is_leaf)
            {
                return Err(corrupt_page(
                    page.id,
                    "expected a leaf page, found a branch page",
                ));
            }
            self.ready = leaves;
            return Ok(self.ready.pop_front());
        }
        Ok(None)
    }
}
