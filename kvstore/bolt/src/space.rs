//! The freelist: the free pages of a file, as a bitmap.
//!
//! Each commit searches for free pages from the beginning of the file, and each search continues where the last one
//! ended. A rollback returns everything the commit took.
//!
//! Invariant: no page is handed out twice. Between commits the last page before the high-water mark is in use.

use std::ops::Range;

const WORD: u64 = u64::BITS as u64;

/// The free pages of one file.
#[derive(Clone, Debug, Default)]
pub(super) struct Space {
    /// One bit per page, set if the page is free.
    free: Vec<u64>,
    free_pages: u64,
    /// Length of the file in pages; greater page numbers are unused.
    high_water: u64,
    /// No single page before this one is free.
    next_page: u64,
    /// Where the search for a run of pages continues.
    next_run: u64,
    /// The shortest run of free pages that a search could not find.
    missing_run: Option<u64>,
    /// Runs of pages taken since [`Self::begin`].
    taken: Vec<(u64, u64)>,
    /// `high_water` at [`Self::begin`].
    high_water_before: u64,
}

impl Space {
    /// A file of `high_water` pages, all in use.
    pub(crate) fn full(high_water: u64) -> Self {
        Space {
            free: vec![0; high_water.div_ceil(WORD) as usize],
            high_water,
            high_water_before: high_water,
            ..Space::default()
        }
    }

    /// A file of `high_water` pages, all free.
    pub(crate) fn vacant(high_water: u64) -> Self {
        let mut space = Space::full(high_water);
        space.release(0, high_water);
        space
    }

    /// Marks pages as used. Returns false if one of them is not free.
    pub(crate) fn occupy(&mut self, page: u64, pages: u64) -> bool {
        let is_free = (page..page + pages).all(|page| self.is_free(page));
        if is_free {
            self.mark(page, pages, false);
        }
        is_free
    }

    /// Length of the file in pages.
    pub(crate) fn high_water(&self) -> u64 {
        self.high_water
    }

    /// Number of free pages.
    pub(crate) fn free_pages(&self) -> u64 {
        self.free_pages
    }

    /// Begins a commit.
    pub(crate) fn begin(&mut self) {
        (self.next_page, self.next_run, self.missing_run) = (0, 0, None);
        self.taken.clear();
        self.high_water_before = self.high_water;
    }

    /// Releases everything taken since [`Self::begin`].
    pub(crate) fn roll_back(&mut self) {
        for (page, pages) in std::mem::take(&mut self.taken) {
            self.release(page, pages);
        }
        self.set_high_water(self.high_water_before);
    }

    /// Runs of pages taken since [`Self::begin`].
    pub(crate) fn taken(&self) -> &[(u64, u64)] {
        &self.taken
    }

    /// Whether the file should not grow for a run of so many pages: no such run is free, but single pages are.
    pub(crate) fn lacks_run(&self, pages: u64) -> bool {
        self.free_pages > 0 && self.missing_run.is_some_and(|missing| missing <= pages)
    }

    /// Takes a run of pages and returns the first. The file grows if no such run is free.
    pub(crate) fn take(&mut self, pages: u64) -> u64 {
        let found = if pages == 1 {
            self.find_page()
        } else {
            self.find_run(pages)
        };
        let page = match found {
            Some(page) => {
                self.mark(page, pages, false);
                page
            }
            None => {
                let page = self.high_water;
                self.set_high_water(page + pages);
                page
            }
        };
        self.taken.push((page, pages));
        page
    }

    fn find_page(&mut self) -> Option<u64> {
        let page = self.next(self.next_page, true);
        self.next_page = page.map_or(self.high_water, |page| page + 1);
        page
    }

    fn find_run(&mut self, pages: u64) -> Option<u64> {
        if self.missing_run.is_some_and(|missing| missing <= pages) {
            return None;
        }
        while let Some(start) = self.next(self.next_run, true) {
            let end = self.next(start, false).unwrap_or(self.high_water);
            if end - start >= pages {
                self.next_run = start + pages;
                return Some(start);
            }
            self.next_run = end;
        }
        self.missing_run = Some(pages);
        None
    }

    /// The first page from `from` on that is free, or with `free` false, in use.
    fn next(&self, from: u64, free: bool) -> Option<u64> {
        let mut at = (from / WORD) as usize;
        // Ignore the pages before `from` in its word.
        let mut mask = u64::MAX << (from % WORD);
        while let Some(word) = self.free.get(at) {
            let wanted = mask & if free { *word } else { !*word };
            if wanted != 0 {
                let page = at as u64 * WORD + u64::from(wanted.trailing_zeros());
                return (page < self.high_water).then_some(page);
            }
            mask = u64::MAX;
            at += 1;
        }
        None
    }

    /// The first run of pages from `from` on that are free or lie after the high-water mark.
    pub(crate) fn unused_run(&self, from: u64) -> Range<u64> {
        let start = self.next(from, true).unwrap_or(from.max(self.high_water));
        start..self.next(start, false).unwrap_or(u64::MAX)
    }

    pub(crate) fn release(&mut self, page: u64, pages: u64) {
        self.mark(page, pages, true);
    }

    fn mark(&mut self, page: u64, pages: u64, free: bool) {
        for page in page..page + pages {
            let word = &mut self.free[(page / WORD) as usize];
            let bit = 1 << (page % WORD);
            debug_assert_eq!(*word & bit == 0, free, "page {page}");
            *word ^= bit;
        }
        if free {
            self.free_pages += pages;
        } else {
            self.free_pages -= pages;
        }
    }

    /// Shortens the file by the free pages at its end.
    pub(crate) fn trim(&mut self) {
        let mut end = self.high_water;
        while end > 0 && self.is_free(end - 1) {
            end -= 1;
        }
        self.set_high_water(end);
    }

    /// Whether a page is free.
    pub(crate) fn is_free(&self, page: u64) -> bool {
        let word = self.free.get((page / WORD) as usize);
        word.is_some_and(|word| word >> (page % WORD) & 1 == 1)
    }

    /// Changes the length of the file. Pages after its end are not counted as free.
    fn set_high_water(&mut self, high_water: u64) {
        let words = high_water.div_ceil(WORD) as usize;
        for page in high_water..self.high_water {
            if self.is_free(page) {
                self.mark(page, 1, false);
            }
        }
        self.free.resize(words, 0);
        self.high_water = high_water;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn places_are_taken_from_the_bottom_and_given_back_as_a_whole() {
        let mut space = Space::full(200);
        for (page, pages) in [(10, 1), (60, 8), (199, 1)] {
            space.release(page, pages);
        }
        space.begin();
        let before = space.clone();
        assert_eq!((space.take(4), space.take(1), space.take(1)), (60, 10, 64));
        assert!(!space.lacks_run(4));
        assert_eq!(space.take(4), 200, "three pages are left of the run");
        assert!(space.lacks_run(4) && !space.lacks_run(3));
        assert_eq!((space.high_water(), space.free_pages()), (204, 4));
        space.roll_back();
        assert_eq!((&space.free, space.high_water()), (&before.free, 200));
        assert_eq!(space.free_pages(), 10);
        space.trim();
        assert_eq!((space.high_water(), space.free_pages()), (199, 9));
    }

    proptest! {
        /// Compares with a list of booleans.
        #[test]
        fn no_page_is_handed_out_twice(steps in proptest::collection::vec((any::<bool>(), 0u64..150, 1u64..6), 1..60)) {
            let mut space = Space::full(130);
            let mut used = vec![true; 130];
            for (take, page, pages) in steps {
                if take {
                    let page = space.take(pages);
                    for page in page..page + pages {
                        let page = page as usize;
                        used.resize(used.len().max(page + 1), false);
                        prop_assert!(!used[page]);
                        used[page] = true;
                    }
                } else if used.get(page as usize) == Some(&true) {
                    space.release(page, 1);
                    used[page as usize] = false;
                    space.begin();
                }
                prop_assert_eq!(space.high_water(), used.len() as u64);
                let free = used.iter().filter(|used| !**used).count();
                prop_assert_eq!(space.free_pages(), free as u64);
            }
            space.trim();
            let last = used.iter().rposition(|used| *used);
            prop_assert_eq!(space.high_water(), last.map_or(0, |last| last as u64 + 1));
        }
    }
}
