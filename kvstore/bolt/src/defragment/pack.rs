//! The packing phase of defragmentation: finds leaves whose rows would fit into fewer pages, and repacks them.
//!
//! Invariant: every commit made by this module reduces the number of pages in use.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::{
    BoltError, Change, Edit,
    commit::Transaction,
    database::{apply, commit_buckets},
    file::PageFile,
    node::Packer,
    page::Page,
    state::State,
    tree::Root,
};

/// Approximate number of pages repacked per commit.
const STRETCH_PAGES: u64 = 512;
/// Approximate number of pages surveyed per step.
const SURVEY_PAGES: u64 = 4096;
/// Maximum number of pages per read when reading adjacent leaves.
const AHEAD_PAGES: u64 = 64;
/// Leaves are repacked only if that frees at least `1 / GAIN_SHARE` of their pages.
const GAIN_SHARE: u64 = 64;

/// The leaves that are worth packing, and the progress of the search for them.
#[derive(Clone, Debug, Default)]
pub(super) struct Waste {
    /// The survey's current position: the bucket index, and the key within that bucket.
    bucket: usize,
    from: Bytes,
    stretches: VecDeque<Stretch>,
    /// Number of pages that would be freed by repacking all leaves found so far.
    pub gain: u64,
}

/// A range of adjacent leaves, identified by the first keys of its first and last leaf.
#[derive(Clone, Debug)]
struct Stretch {
    bucket: Bytes,
    first: Bytes,
    last: Bytes,
}

/// The part of a `Stretch` that is repacked in one commit. Its leaves are identified by their first keys.
pub(super) struct Part {
    bucket: Bytes,
    pub keys: Vec<Bytes>,
    /// The first key of the leaf that follows this part.
    next: Option<Bytes>,
}

impl Waste {
    /// Returns a completed survey that found nothing to repack.
    pub(super) fn none() -> Waste {
        Waste {
            bucket: usize::MAX,
            ..Waste::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.stretches.is_empty()
    }

    /// Surveys the next batch of leaves. Returns `true` when all buckets have been surveyed.
    pub(super) fn survey(&mut self, file: &PageFile, state: &State) -> Result<bool, BoltError> {
        let mut read = 0;
        while read < SURVEY_PAGES {
            let Some(bucket) = state.buckets.get(self.bucket) else {
                return Ok(true);
            };
            let mut next = None;
            if let Some(branch) = LowestBranch::find(file, state, &bucket.root, &self.from)? {
                let first = branch.page.child_of(&self.from);
                let (leaves, pages, packed) = measure(file, state, &branch.page, first)?;
                if pages.saturating_sub(packed) * GAIN_SHARE >= pages {
                    let key = |place| Bytes::copy_from_slice(branch.page.key(place));
                    self.stretches.push_back(Stretch {
                        bucket: bucket.name.clone(),
                        first: key(first),
                        last: key(first + leaves - 1),
                    });
                    self.gain += pages - packed;
                }
                next = branch.key_at(first + leaves);
                read = read + pages;
            }
            self.bucket += usize::from(next.is_none());
            self.from = next.unwrap_or_default();
        }
        Ok(false)
    }

    /// Returns up to `leaves_max` leaves to repack next. The leaves may have been modified since they were surveyed.
    pub(super) fn next_part(
        &self,
        file: &PageFile,
        state: &State,
        leaves_max: usize,
    ) -> Result<Option<Part>, BoltError> {
        let Some(stretch) = self.stretches.front() else {
            return Ok(None);
        };
        let mut part = Part {
            bucket: stretch.bucket.clone(),
            keys: Vec::new(),
            next: None,
        };
        if let Some(root) = state.root(&stretch.bucket)
            && let Some(branch) = LowestBranch::find(file, state, root, &stretch.first)?
        {
            let first = branch.page.child_of(&stretch.first);
            let places = (first..=branch.page.child_of(&stretch.last)).take(leaves_max);
            part.keys = places.map(|place| branch.page.shared_key(place)).collect();
            part.next = branch.key_at(first + part.keys.len());
        }
        Ok(Some(part))
    }

    /// Advances past the leaves returned by [`Self::next_part`].
    pub(super) fn pass(&mut self, part: Part) {
        match (self.stretches.front_mut(), part.next) {
            (Some(stretch), Some(next)) if next <= stretch.last => stretch.first = next,
            _ => drop(self.stretches.pop_front()),
        }
    }
}

impl Part {
    /// Packs the leaves, and commits if that saves pages.
    pub(super) fn pack(
        &self,
        txn: &mut Transaction<'_>,
        before: &State,
    ) -> Result<Option<State>, BoltError> {
        txn.packs_tightly = true;
        let edit = Edit::Keep;
        let changes = self.keys.iter().map(|key| Change { key, edit });
        let buckets = apply(txn, before, &[(&self.bucket[..], changes.collect())])?;
        let saves = txn.saves_pages();
        saves.then(|| commit_buckets(txn, buckets)).transpose()
    }
}

/// Reads consecutive leaves of a branch, starting at child index `first`. Returns the number of leaves read, the pages
/// they occupy, and the pages they would occupy after repacking.
fn measure(
    file: &PageFile,
    state: &State,
    branch: &Page,
    first: usize,
) -> Result<(usize, u64, u64), BoltError> {
    let mut packer = Packer::new(file.page_size, true);
    let page_size = file.page_size;
    let mut place = first;
    let mut pages = 0;
    let mut packed = 0;
    while place < branch.len() && pages < STRETCH_PAGES {
        let places = place..branch.len();
        for leaf in file.load_children(branch, places, AHEAD_PAGES, state.high_water)? {
            place = place + 1;
            pages = pages + leaf.pages(page_size);
            let full = leaf
                .elements()
                .filter_map(|row| packer.push(row, |_, _| true));
            packed += full.map(|node| node.pages(page_size)).sum::<usize>();
        }
    }
    let rest = packer.finish(false);
    packed += rest.map(|node| node.pages(page_size)).sum::<usize>();
    Ok((place - first, pages, packed as u64))
}

/// A branch whose children are leaves.
struct LowestBranch {
    page: Page,
    /// The first key of the next branch on the same level.
    next: Option<Bytes>,
}

impl LowestBranch {
    /// Finds the lowest-level branch that covers `key`. Returns `None` if the bucket consists of a single leaf.
    fn find(
        file: &PageFile,
        state: &State,
        root: &Root,
        key: &[u8],
    ) -> Result<Option<LowestBranch>, BoltError> {
        let Root::Tree(root) = root else {
            return Ok(None);
        };
        let mut page = file.page(*root, state.high_water)?;
        let mut next = None;
        while !page.is_leaf {
            let place = page.child_of(key);
            let child = file.page(page.child(place), state.high_water)?;
            if child.is_leaf {
                return Ok(Some(LowestBranch { page, next }));
            }
            if place + 1 < page.len() {
                next = Some(page.shared_key(place + 1));
            }
            page = child;
        }
        Ok(None)
    }

    /// Returns the first key of the leaf at index `place`, or of the next branch if the index is past the end.
    fn key_at(&self, place: usize) -> Option<Bytes> {
        match place < self.page.len() {
            true => Some(self.page.shared_key(place)),
            false => self.next.clone(),
        }
    }
}
