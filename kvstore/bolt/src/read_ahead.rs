//! Read-ahead for the validation of a whole file.
//!
//! Trees are validated in key order, which in an aged file is not the order on disk. The kernel's read-ahead then
//! fetches neighbouring pages that are evicted before they are needed, and every seek waits for the disk. Instead, this
//! module lists all pages from the branches, which are about 1% of a file, and prefetches them in the order of use.
//!
//! Invariant: [`ReadAhead::load`] returns the same as [`PageFile::load`]. A wrong or incomplete list only costs time.
//!
//! Invariant: the planned reads do not overlap.

use std::{collections::VecDeque, ops::Range};

use bytes::Bytes;

use super::{
    BoltError,
    file::{MAX_DEPTH, PageFile},
    freelist::Freelist,
    page::{Header, Page},
};

/// How far the prefetching runs ahead of the reads.
const WINDOW_BYTES: u64 = 8 << 20;
/// Adjacent pages are coalesced into reads of about this size.
const READ_BYTES: u64 = 256 << 10;
/// Maximum length that is assumed for a leaf. Longer ones are read on their own.
const MAX_LEAF_BYTES: u64 = 2 << 20;
/// Linux may truncate a longer hint to the device's read-ahead size, which defaults to this value.
const HINT_BYTES: u64 = 128 << 10;

/// Reads the pages of the trees given to [`Self::plan`], which are expected to be loaded in preorder.
pub(super) struct ReadAhead<'f> {
    file: &'f PageFile,
    /// The first page of every branch and leaf, in the order of use. This takes at most 8 bytes per page of the file.
    order: Vec<u64>,
    /// The same page IDs as a set.
    starts: Freelist,
    /// Number of entries of `order` that have been prefetched, and that have been loaded.
    prefetched: usize,
    loaded: usize,
    /// The runs of pages that have been prefetched but not read, and their total length.
    window: VecDeque<Range<u64>>,
    window_pages: u64,
    /// The last run that was read. Its content is empty if the read failed.
    current: (Range<u64>, Bytes),
    /// Number of pages that have been read, and that have turned out to be in use.
    read_pages: u64,
    used_pages: u64,
}

impl<'f> ReadAhead<'f> {
    pub(crate) fn new(file: &'f PageFile, high_water: u64) -> Self {
        ReadAhead {
            file,
            order: Vec::new(),
            starts: Freelist::all_free(high_water),
            prefetched: 0,
            loaded: 0,
            window: VecDeque::new(),
            window_pages: 0,
            current: Default::default(),
            read_pages: 0,
            used_pages: 0,
        }
    }

    /// Adds a tree to the plan. Stops at the first sign of corruption, which the validation will report.
    pub(crate) fn plan(&mut self, root: u64) {
        self.plan_subtree(root, 0, &mut None);
    }

    /// Lists a subtree. `height` is the depth of the leaves, once the first one has been read.
    fn plan_subtree(
        &mut self,
        page_id: u64,
        depth: usize,
        height: &mut Option<usize>,
    ) -> Option<()> {
        if depth > MAX_DEPTH || !self.starts.is_free(page_id) {
            return None;
        }
        self.starts.mark_used(page_id, 1);
        self.order.push(page_id);
        if *height == Some(depth) {
            return Some(());
        }
        // Bypass the cache, which would otherwise fill up with branches that no request needs.
        let page = self.file.load(page_id, self.starts.high_water()).ok()?;
        if page.is_leaf {
            return (*height.get_or_insert(depth) == depth).then_some(());
        }
        for index in 0..page.len() {
            // After the first child, it is known whether the others are branches.
            if index == 1 && *height != Some(depth + 1) {
                let children = (1..page.len()).map(|index| page.child(index));
                for child in children.filter(|child| self.starts.is_free(*child)) {
                    self.prefetch(child..child + 1);
                }
            }
            self.plan_subtree(page.child(index), depth + 1, height)?;
        }
        Some(())
    }

    /// Returns the percentage of the planned branches and leaves that have been loaded.
    pub(crate) fn percent(&self) -> usize {
        self.loaded * 100 / self.order.len().max(1)
    }

    /// Reads and validates a page.
    pub(crate) fn load(&mut self, page_id: u64) -> Result<Page, BoltError> {
        let page_size = self.file.page_size;
        let high_water = self.starts.high_water();
        if self.order.get(self.loaded) != Some(&page_id) || page_id < 2 {
            return self.file.load(page_id, high_water);
        }
        if !self.current.0.contains(&page_id) {
            self.read_next();
        }
        self.loaded += 1;
        let (run, bytes) = &self.current;
        if run.contains(&page_id) && !bytes.is_empty() {
            let start = (page_id - run.start) as usize * page_size;
            let header = Header::parse(page_id, &bytes[start..], page_size, high_water)?;
            self.used_pages += header.pages;
            let end = start + header.pages as usize * page_size;
            if end <= bytes.len() {
                return Page::parse(page_id, header, bytes.slice(start..end));
            }
            self.prefetch(run.end..page_id + header.pages);
        }
        self.file.load(page_id, high_water)
    }

    /// Refills the window and reads its first run.
    fn read_next(&mut self) {
        let page_size = self.file.page_size as u64;
        while self.window_pages * page_size < WINDOW_BYTES
            && let Some(&first) = self.order.get(self.prefetched)
        {
            let mut end = first;
            while (end - first) * page_size < READ_BYTES
                && self.order.get(self.prefetched) == Some(&end)
            {
                end = self.likely_end(end);
                self.prefetched += 1;
            }
            self.prefetch(first..end);
            self.window.push_back(first..end);
            self.window_pages += end - first;
        }
        let run = self.window.pop_front().unwrap_or_default();
        let pages = run.end - run.start;
        self.window_pages -= pages;
        self.read_pages += pages;
        let mut bytes = vec![0; (pages * page_size) as usize];
        if self
            .file
            .disk
            .read(run.start * page_size, &mut bytes)
            .is_err()
        {
            // The unreadable sector may be in a free page. Reading each page on its own will tell.
            bytes.clear();
        }
        self.current = (run, bytes.into());
    }

    /// Estimates where a page ends, which is only recorded in its header. It cannot extend past the start of the next
    /// page, but free pages may lie in between. While free pages make up most of what has been read, this assumes the
    /// average length.
    fn likely_end(&self, page_id: u64) -> u64 {
        let mut pages = MAX_LEAF_BYTES / self.file.page_size as u64;
        if self.read_pages > 2 * self.used_pages {
            pages = pages.min(self.used_pages.div_ceil(self.loaded.max(1) as u64));
        }
        let next = self.starts.next_start(page_id + 1);
        next.unwrap_or(self.starts.high_water())
            .min(page_id + pages.max(1))
    }

    fn prefetch(&self, pages: Range<u64>) {
        let page_size = self.file.page_size as u64;
        let start = pages.start * page_size;
        let end = pages.end * page_size;
        for offset in (start..end).step_by(HINT_BYTES as usize) {
            self.file
                .disk
                .prefetch(offset, HINT_BYTES.min(end - offset));
        }
    }
}
