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
const BATCH_PAGES: u64 = 512;
/// Approximate number of pages scanned per step.
const SCAN_PAGES: u64 = 4096;
/// Maximum number of pages per read when reading adjacent leaves.
const READ_AHEAD_PAGES: u64 = 64;
/// Leaves are repacked only if that frees at least `1 / MIN_GAIN_DIVISOR` of their pages.
const MIN_GAIN_DIVISOR: u64 = 64;

/// The leaves that are worth packing, and the progress of the search for them.
#[derive(Clone, Debug, Default)]
pub(super) struct PackPlan {
    /// The scan's current position: the bucket index, and the key within that bucket.
    bucket: usize,
    next_key: Bytes,
    ranges: VecDeque<LeafRange>,
    /// Number of pages that would be freed by repacking all leaves found so far.
    pub reclaimable_pages: u64,
}

/// A range of adjacent leaves, identified by the first keys of its first and last leaf.
#[derive(Clone, Debug)]
struct LeafRange {
    bucket: Bytes,
    first: Bytes,
    last: Bytes,
}

/// The part of a `LeafRange` that is repacked in one commit. Its leaves are identified by their first keys.
pub(super) struct PackBatch {
    bucket: Bytes,
    pub keys: Vec<Bytes>,
    /// The first key of the leaf that follows this batch.
    next: Option<Bytes>,
}

impl PackPlan {
    /// Returns the plan of a completed scan that found nothing to repack.
    pub(super) fn none() -> PackPlan {
        PackPlan {
            bucket: usize::MAX,
            ..PackPlan::default()
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Scans the next batch of leaves. Returns `true` when all buckets have been scanned.
    pub(super) fn scan(&mut self, file: &PageFile, state: &State) -> Result<bool, BoltError> {
        let mut pages_read = 0;
        while pages_read < SCAN_PAGES {
            let Some(bucket) = state.buckets.get(self.bucket) else {
                return Ok(true);
            };
            let mut next = None;
            if let Some(branch) = LowestBranch::find(file, state, &bucket.root, &self.next_key)? {
                let first = branch.page.child_index(&self.next_key);
                let (leaves, pages, packed_pages) = measure(file, state, &branch.page, first)?;
                if pages.saturating_sub(packed_pages) * MIN_GAIN_DIVISOR >= pages {
                    let key = |index| Bytes::copy_from_slice(branch.page.key(index));
                    self.ranges.push_back(LeafRange {
                        bucket: bucket.name.clone(),
                        first: key(first),
                        last: key(first + leaves - 1),
                    });
                    self.reclaimable_pages += pages - packed_pages;
                }
                next = branch.key_at(first + leaves);
                pages_read += pages;
            }
            self.bucket += usize::from(next.is_none());
            self.next_key = next.unwrap_or_default();
        }
        Ok(false)
    }

    /// Returns up to `max_leaves` leaves to repack next. The leaves may have been modified since they were scanned.
    pub(super) fn next_batch(
        &self,
        file: &PageFile,
        state: &State,
        max_leaves: usize,
    ) -> Result<Option<PackBatch>, BoltError> {
        let Some(range) = self.ranges.front() else {
            return Ok(None);
        };
        let mut batch = PackBatch {
            bucket: range.bucket.clone(),
            keys: Vec::new(),
            next: None,
        };
        if let Some(root) = state.root(&range.bucket)
            && let Some(branch) = LowestBranch::find(file, state, root, &range.first)?
        {
            let first = branch.page.child_index(&range.first);
            let indexes = (first..=branch.page.child_index(&range.last)).take(max_leaves);
            batch.keys = indexes.map(|index| branch.page.shared_key(index)).collect();
            batch.next = branch.key_at(first + batch.keys.len());
        }
        Ok(Some(batch))
    }

    /// Advances past the leaves returned by [`Self::next_batch`].
    pub(super) fn advance_past(&mut self, batch: PackBatch) {
        match (self.ranges.front_mut(), batch.next) {
            (Some(range), Some(next)) if next <= range.last => range.first = next,
            _ => drop(self.ranges.pop_front()),
        }
    }
}

impl PackBatch {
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
        let saves_pages = txn.saves_pages();
        saves_pages
            .then(|| commit_buckets(txn, buckets))
            .transpose()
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
    let mut index = first;
    let mut pages = 0;
    let mut packed_pages = 0;
    while index < branch.len() && pages < BATCH_PAGES {
        let indexes = index..branch.len();
        for leaf in file.load_children(branch, indexes, READ_AHEAD_PAGES, state.high_water)? {
            index += 1;
            pages += leaf.pages(page_size);
            let full_nodes = leaf
                .elements()
                .filter_map(|row| packer.push(row, |_, _| true));
            packed_pages += full_nodes.map(|node| node.pages(page_size)).sum::<usize>();
        }
    }
    let rest = packer.finish(false);
    packed_pages += rest.map(|node| node.pages(page_size)).sum::<usize>();
    Ok((index - first, pages, packed_pages as u64))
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
            let index = page.child_index(key);
            let child = file.page(page.child(index), state.high_water)?;
            if child.is_leaf {
                return Ok(Some(LowestBranch { page, next }));
            }
            if index + 1 < page.len() {
                next = Some(page.shared_key(index + 1));
            }
            page = child;
        }
        Ok(None)
    }

    /// Returns the first key of the leaf at index `index`, or of the next branch if the index is past the end.
    fn key_at(&self, index: usize) -> Option<Bytes> {
        if index < self.page.len() {
            Some(self.page.shared_key(index))
        } else {
            self.next.clone()
        }
    }
}
