//! The relocation phase of defragmentation: moves leaf and branch pages within the file without repacking them.
//!
//! Invariant: a move changes neither the rows nor the number of pages in use.

use std::{collections::HashMap, ops::Range};

use bytes::Bytes;

use crate::{
    BoltError, commit::Transaction, corrupt_page, database::commit_buckets, state::State,
    tree::Root,
};

/// Approximate number of pages read per commit.
const STEP_PAGES: u64 = 1024;
/// Maximum number of leaves and branches moved per commit. Each move may also require a copy of the parent branch.
const MAX_MOVES: usize = 256;

/// What to do with a leaf if there is no free space for it earlier in the file.
#[derive(Clone, Copy, Debug)]
pub(super) enum OnBlocked {
    Skip,
    /// Stop, and leave the leaf for the next commit.
    Stop,
    /// Move the leaf to a later location, provided that the file does not grow beyond this many pages. The first leaf
    /// of a commit is moved regardless of that limit.
    Evacuate(u64),
}

/// The pages that a transaction moves.
#[derive(Default)]
struct Moves {
    /// The new page ID of each leaf. Branches map to `None`, because they are copied after their children.
    targets: HashMap<u64, Option<u64>>,
    /// The first key of each moved page, used to find the page from the root.
    keys: Vec<Bytes>,
}

/// Moves a batch of pages from the start of the range `pages` to the lowest free locations in the file, and commits. On
/// return, `pages` is the part of the range that is still to be processed.
pub(super) fn relocate(
    txn: &mut Transaction<'_>,
    before: &State,
    pages: &mut Range<u64>,
    on_blocked: OnBlocked,
) -> Result<Option<State>, BoltError> {
    let mut moves = Moves::default();
    let mut moves_bucket_list = false;
    let mut pages_read = 0;
    while pages_read < STEP_PAGES && moves.targets.len() < MAX_MOVES {
        pages.start = txn.freelist().next_start(pages.start).unwrap_or(pages.end);
        let page_id = pages.start;
        // Stop at a copy made by this transaction, because no branch points to it yet.
        if pages.is_empty() || moves.targets.values().any(|new| *new == Some(page_id)) {
            break;
        }
        let page = txn.read(page_id)?;
        let length = page.pages(txn.page_size());
        let destination = txn.freelist().find_free_run(length);
        let is_bucket_list_page = txn.is_bucket_list_page(page_id);
        let should_move = match on_blocked {
            _ if destination < page_id => true,
            OnBlocked::Skip => false,
            OnBlocked::Evacuate(max_pages)
                if pages_read == 0
                    || destination + length <= max_pages.max(txn.freelist().high_water()) =>
            {
                true
            }
            OnBlocked::Evacuate(_) | OnBlocked::Stop => break,
        };
        pages.start = page_id + length;
        pages_read += length;
        if should_move && is_bucket_list_page {
            moves_bucket_list = true;
        } else if should_move {
            let target = page.is_leaf.then(|| txn.copy(&page, &[])).transpose()?;
            moves.targets.insert(page_id, target);
            let first_key = (page.len() > 0).then(|| Bytes::copy_from_slice(page.key(0)));
            moves.keys.extend(first_key);
        }
    }
    if moves.targets.is_empty() && !moves_bucket_list {
        return Ok(None);
    }
    moves.keys.sort_unstable();
    let mut buckets = before.buckets.clone();
    for bucket in &mut buckets {
        if let Root::Tree(root) = &mut bucket.root {
            *root = relink(txn, *root, &moves.keys, &mut moves.targets)?;
        }
    }
    if let Some(unreachable_page) = moves.targets.keys().min() {
        return Err(corrupt_page(
            *unreachable_page,
            "the page cannot be found by its first key",
        ));
    }
    commit_buckets(txn, buckets).map(Some)
}

/// Updates the child pointers in the subtree at page `page_id` by copying every branch that leads to a moved page.
/// Removes the moved pages that it finds from `targets`, and returns the subtree's new root page. `keys` may include
/// keys from other buckets.
fn relink(
    txn: &mut Transaction<'_>,
    page_id: u64,
    mut keys: &[Bytes],
    targets: &mut HashMap<u64, Option<u64>>,
) -> Result<u64, BoltError> {
    let is_moved = match targets.remove(&page_id) {
        Some(Some(new_page_id)) => return Ok(new_page_id),
        None if targets.is_empty() => return Ok(page_id),
        target => target.is_some(),
    };
    let page = txn.read(page_id)?;
    let mut children = Vec::new();
    while let Some(first_key) = keys.first().filter(|_| !page.is_leaf) {
        let index = page.child_index(first_key);
        let child_keys;
        (child_keys, keys) =
            keys.split_at(keys.partition_point(|key| page.child_index(key) == index));
        let child = relink(txn, page.child(index), child_keys, targets)?;
        if child != page.child(index) {
            children.push((index, child));
        }
    }
    if is_moved || !children.is_empty() {
        txn.copy(&page, &children)
    } else {
        Ok(page_id)
    }
}
