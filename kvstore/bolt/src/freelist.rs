//! The freelist: the free pages of a file, as a bitmap.
//!
//! Runs of pages are allocated first-fit. A rollback releases everything that the commit allocated.
//!
//! Invariant: no page is allocated twice. Between commits, the last page below the high-water mark is in use.

use std::{collections::BTreeMap, ops::Range};

const WORD_BITS: u64 = u64::BITS as u64;

/// The free pages of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Freelist {
    /// One bit per page, set if the page is free.
    free: Vec<u64>,
    free_pages: u64,
    /// Length of the file in pages; greater page IDs are unused.
    high_water: u64,
    /// One bit per page, set if a leaf or branch that is currently in use starts there.
    starts: Vec<u64>,
    /// Search hints for the current commit. Maps a number of pages to the lowest page at which a free run of that
    /// length may start.
    search_hints: BTreeMap<u64, u64>,
    /// Runs of pages allocated since [`Self::begin`].
    allocated: Vec<(u64, u64)>,
    /// `high_water` at [`Self::begin`].
    high_water_before: u64,
}

impl Freelist {
    /// Creates the freelist for a file of `high_water` pages that are all in use.
    pub(crate) fn all_used(high_water: u64) -> Self {
        Freelist {
            free: vec![0; high_water.div_ceil(WORD_BITS) as usize],
            starts: vec![0; high_water.div_ceil(WORD_BITS) as usize],
            high_water,
            high_water_before: high_water,
            ..Freelist::default()
        }
    }

    /// Creates the freelist for a file of `high_water` pages that are all free.
    pub(crate) fn all_free(high_water: u64) -> Self {
        let mut freelist = Freelist::all_used(high_water);
        freelist.release(0, high_water);
        freelist
    }

    /// Marks pages as used. Returns false if one of them is not free.
    pub(crate) fn mark_used(&mut self, page: u64, pages: u64) -> bool {
        let is_free = (page..page + pages).all(|page| self.is_free(page));
        if is_free && pages > 0 {
            self.mark(page, pages, false);
            self.mark_start(page);
        }
        is_free
    }

    /// Returns the length of the file in pages.
    pub(crate) fn high_water(&self) -> u64 {
        self.high_water
    }

    /// Returns the number of free pages.
    pub(crate) fn free_pages(&self) -> u64 {
        self.free_pages
    }

    /// Starts tracking the allocations of a new commit.
    pub(crate) fn begin(&mut self) {
        self.search_hints.clear();
        self.allocated.clear();
        self.high_water_before = self.high_water;
    }

    /// Releases everything allocated since [`Self::begin`].
    pub(crate) fn roll_back(&mut self) {
        for (page, pages) in std::mem::take(&mut self.allocated) {
            self.release(page, pages);
        }
        self.set_high_water(self.high_water_before);
    }

    /// Returns the runs of pages allocated since [`Self::begin`].
    pub(crate) fn allocated(&self) -> &[(u64, u64)] {
        &self.allocated
    }

    /// Allocates a run of pages and returns its first page. Grows the file if no free run is long enough.
    pub(crate) fn allocate(&mut self, pages: u64) -> u64 {
        let page = self.find_free_run(pages);
        if page < self.high_water {
            self.mark(page, pages, false);
        } else {
            self.set_high_water(page + pages);
        }
        self.mark_start(page);
        self.allocated.push((page, pages));
        page
    }

    /// Returns the page that [`Self::allocate`] would allocate, which is the high-water mark if no free run is long enough.
    pub(crate) fn find_free_run(&mut self, pages: u64) -> u64 {
        let shorter_run_hints = self.search_hints.range(..=pages).map(|(_, from)| *from);
        let mut from = shorter_run_hints.max().unwrap_or(0);
        let first_page = loop {
            let Some(start) = self.next(from, true) else {
                break self.high_water;
            };
            match (start..start + pages).find(|page| !self.is_free(*page)) {
                Some(used_page) => from = used_page,
                None => break start,
            }
        };
        self.search_hints.insert(pages, first_page);
        first_page
    }

    /// Returns the first page at or after `from` that is free, or that is in use if `free` is false.
    fn next(&self, from: u64, free: bool) -> Option<u64> {
        first_bit(&self.free, from, free).filter(|page| *page < self.high_water)
    }

    /// Returns the first page at or after `from` where a leaf or branch that is currently in use starts.
    pub(crate) fn next_start(&self, from: u64) -> Option<u64> {
        first_bit(&self.starts, from, true)
    }

    /// Skips roughly the first `count` free pages (never more), and returns the next free page. Returns the high-water
    /// mark if at most `count` pages are free in total.
    pub(crate) fn after_free_pages(&self, count: u64) -> u64 {
        let mut free_count = 0;
        let word = self.free.iter().position(|word| {
            free_count += u64::from(word.count_ones());
            free_count > count
        });
        let page = word.and_then(|word| self.next(word as u64 * WORD_BITS, true));
        page.unwrap_or(self.high_water)
    }

    /// Returns the first run of pages at or after `from` that are free or above the high-water mark.
    pub(crate) fn unused_run(&self, from: u64) -> Range<u64> {
        let start = self.next(from, true).unwrap_or(from.max(self.high_water));
        start..self.next(start, false).unwrap_or(u64::MAX)
    }

    pub(crate) fn release(&mut self, page: u64, pages: u64) {
        self.mark(page, pages, true);
        self.retire(page);
    }

    /// Records that the leaf or branch starting at `page` is no longer in use. This does not free its pages yet.
    pub(crate) fn retire(&mut self, page: u64) {
        if let Some(word) = self.starts.get_mut((page / WORD_BITS) as usize) {
            *word &= !(1 << (page % WORD_BITS));
        }
    }

    fn mark_start(&mut self, page: u64) {
        self.starts[(page / WORD_BITS) as usize] |= 1 << (page % WORD_BITS);
    }

    fn mark(&mut self, page: u64, pages: u64, free: bool) {
        for page in page..page + pages {
            let word = &mut self.free[(page / WORD_BITS) as usize];
            let bit = 1 << (page % WORD_BITS);
            debug_assert_eq!(*word & bit == 0, free, "page {page}");
            *word ^= bit;
        }
        if free {
            self.free_pages += pages;
        } else {
            self.free_pages -= pages;
        }
    }

    /// Lowers the high-water mark to exclude any free pages at the end of the file.
    pub(crate) fn trim(&mut self) {
        let mut end = self.high_water;
        while end > 0 && self.is_free(end - 1) {
            end -= 1;
        }
        self.set_high_water(end);
    }

    /// Returns whether a page is free.
    pub(crate) fn is_free(&self, page: u64) -> bool {
        let word = self.free.get((page / WORD_BITS) as usize);
        word.is_some_and(|word| word >> (page % WORD_BITS) & 1 == 1)
    }

    /// Changes the length of the file. Pages after its end are not counted as free.
    fn set_high_water(&mut self, high_water: u64) {
        let words = high_water.div_ceil(WORD_BITS) as usize;
        for page in high_water..self.high_water {
            if self.is_free(page) {
                self.mark(page, 1, false);
            }
        }
        self.free.resize(words, 0);
        self.starts.resize(words, 0);
        self.high_water = high_water;
    }
}

/// Returns the index of the first bit at or after `from` that equals `is_set`.
fn first_bit(words: &[u64], from: u64, is_set: bool) -> Option<u64> {
    let mut index = (from / WORD_BITS) as usize;
    // Ignore the bits before `from` in its word.
    let mut mask = u64::MAX << (from % WORD_BITS);
    while let Some(word) = words.get(index) {
        let matching_bits = mask & if is_set { *word } else { !*word };
        if matching_bits != 0 {
            return Some(index as u64 * WORD_BITS + u64::from(matching_bits.trailing_zeros()));
        }
        mask = u64::MAX;
        index += 1;
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn allocation_is_first_fit_and_rollback_releases_everything() {
        let mut freelist = Freelist::all_used(200);
        for (page, pages) in [(10, 1), (60, 8), (199, 1)] {
            freelist.release(page, pages);
        }
        freelist.begin();
        let before = freelist.clone();
        assert_eq!(
            (
                freelist.allocate(4),
                freelist.allocate(1),
                freelist.allocate(1)
            ),
            (60, 10, 64)
        );
        assert_eq!(freelist.allocate(4), 200, "three pages are left of the run");
        assert_eq!(
            (freelist.find_free_run(4), freelist.find_free_run(3)),
            (204, 65)
        );
        assert_eq!(freelist.next_start(11), Some(60));
        assert_eq!((freelist.high_water(), freelist.free_pages()), (204, 4));
        freelist.roll_back();
        assert_eq!((&freelist.free, freelist.high_water()), (&before.free, 200));
        assert_eq!((freelist.free_pages(), freelist.next_start(0)), (10, None));
        freelist.trim();
        assert_eq!((freelist.high_water(), freelist.free_pages()), (199, 9));
    }

    proptest! {
        /// Compares the freelist with a model that has one boolean per page.
        #[test]
        fn no_page_is_allocated_twice(steps in proptest::collection::vec((any::<bool>(), 0u64..150, 1u64..6), 1..60)) {
            let mut freelist = Freelist::all_used(130);
            let mut used = vec![true; 130];
            for (should_allocate, page, pages) in steps {
                if should_allocate {
                    let page = freelist.allocate(pages);
                    for page in page..page + pages {
                        let page = page as usize;
                        used.resize(used.len().max(page + 1), false);
                        prop_assert!(!used[page]);
                        used[page] = true;
                    }
                } else if used.get(page as usize) == Some(&true) {
                    freelist.release(page, 1);
                    used[page as usize] = false;
                    freelist.begin();
                }
                prop_assert_eq!(freelist.high_water(), used.len() as u64);
                let free = used.iter().filter(|used| !**used).count();
                prop_assert_eq!(freelist.free_pages(), free as u64);
            }
            freelist.trim();
            let last = used.iter().rposition(|used| *used);
            prop_assert_eq!(freelist.high_water(), last.map_or(0, |last| last as u64 + 1));
        }
    }
}
