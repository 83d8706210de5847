//! Moves leaves and branches to other places in the file, as they are.
//!
//! Invariant: a move changes no row, and not the number of pages in use.

use std::{collections::HashMap, ops::Range};

use bytes::Bytes;

use crate::{
    BoltError, commit::Transaction, damaged, database::commit_buckets, state::State, tree::Root,
};

/// About so many pages are read per commit.
const STEP_PAGES: u64 = 1024;
/// Most leaves and branches per commit. Each may need a copy of its own branch.
const MOVES_MAX: usize = 256;

/// What becomes of a leaf for which no place before it is free.
#[derive(Clone, Copy, Debug)]
pub(super) enum Blocked {
    Skip,
    /// It waits for the next commit.
    Stop,
    /// It moves to a later place, if the file stays within so many pages. The first leaf of a commit always does.
    Evacuate(u64),
}

/// The pages that a transaction moves.
#[derive(Default)]
struct Moves {
    /// The new number of each leaf. A branch has none, because it is copied after its children.
    targets: HashMap<u64, Option<u64>>,
    /// The first key of each. It leads from the root to the page.
    keys: Vec<Bytes>,
}

/// Moves the first pages of a range, each to the first place that is free, and commits. Leaves the rest in `pages`.
pub(super) fn relocate(
    txn: &mut Transaction<'_>,
    before: &State,
    pages: &mut Range<u64>,
    blocked: Blocked,
) -> Result<Option<State>, BoltError> {
    let (mut moves, mut moves_list, mut read) = (Moves::default(), false, 0);
    while read < STEP_PAGES && moves.targets.len() < MOVES_MAX {
        pages.start = txn.space().next_start(pages.start).unwrap_or(pages.end);
        let number = pages.start;
        // No branch points to a new copy yet.
        if pages.is_empty() || moves.targets.values().any(|new| *new == Some(number)) {
            break;
        }
        let page = txn.read(number)?;
        let length = page.pages(txn.page_size());
        let (place, is_of_list) = (txn.space().place_for(length), txn.is_of_list(number));
        let is_moved = match blocked {
            _ if place < number => true,
            Blocked::Skip => false,
            Blocked::Evacuate(ceiling)
                if read == 0 || place + length <= ceiling.max(txn.space().high_water()) =>
            {
                true
            }
            Blocked::Evacuate(_) | Blocked::Stop => break,
        };
        (pages.start, read) = (number + length, read + length);
        if is_moved && is_of_list {
            moves_list = true;
        } else if is_moved {
            let target = page.is_leaf.then(|| txn.copy(&page, &[])).transpose()?;
            moves.targets.insert(number, target);
            let first = (page.len() > 0).then(|| Bytes::copy_from_slice(page.key(0)));
            moves.keys.extend(first);
        }
    }
    if moves.targets.is_empty() && !moves_list {
        return Ok(None);
    }
    moves.keys.sort_unstable();
    let mut buckets = before.buckets.clone();
    for bucket in &mut buckets {
        if let Root::Tree(root) = &mut bucket.root {
            *root = relink(txn, *root, &moves.keys, &mut moves.targets)?;
        }
    }
    if let Some(lost) = moves.targets.keys().min() {
        return Err(damaged(*lost, "its first key does not lead to it"));
    }
    commit_buckets(txn, buckets).map(Some)
}

/// Copies the branches below page `number` that lead to moved pages, and removes those from `targets`. Returns the
/// page's new number. `keys` may also belong to other buckets.
fn relink(
    txn: &mut Transaction<'_>,
    number: u64,
    mut keys: &[Bytes],
    targets: &mut HashMap<u64, Option<u64>>,
) -> Result<u64, BoltError> {
    let is_moved = match targets.remove(&number) {
        Some(Some(new)) => return Ok(new),
        None if targets.is_empty() => return Ok(number),
        found => found.is_some(),
    };
    let page = txn.read(number)?;
    let mut children = Vec::new();
    while let Some(first) = keys.first().filter(|_| !page.is_leaf) {
        let place = page.child_of(first);
        let below;
        (below, keys) = keys.split_at(keys.partition_point(|key| page.child_of(key) == place));
        let child = relink(txn, page.child(place), below, targets)?;
        if child != page.child(place) {
            children.push((place, child));
        }
    }
    match is_moved || !children.is_empty() {
        true => txn.copy(&page, &children),
        false => Ok(number),
    }
}
