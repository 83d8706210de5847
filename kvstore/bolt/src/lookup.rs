//! Looks up many keys in one descent of a tree. Unlike a scan, this skips the leaves between the keys.
//!
//! Invariant: each leaf is visited at most once, and only if it covers one of the keys.

use std::ops::{ControlFlow, Range};

use super::{
    BoltError, VisitFound, corrupt_page,
    file::{MAX_DEPTH, MAX_READ_AHEAD_PAGES, PageFile, PageOrLeafIndex},
    page::{Page, compare},
};

/// A lookup of more keys only fills free slots of the leaf cache, so that it does not evict the leaves in frequent use.
const MAX_EVICTING_KEYS: usize = 10_000;

/// A lookup in progress. Ranges of `usize` are indexes into `keys`.
pub(super) struct Lookup<'a, 'v> {
    pub file: &'a PageFile,
    pub high_water: u64,
    /// The keys to look up, in ascending order.
    pub keys: &'a [&'a [u8]],
    pub visit: &'a mut VisitFound<'v>,
    /// Number of branches above a leaf, once the first leaf was reached.
    pub height: Option<usize>,
}

impl Lookup<'_, '_> {
    /// Visits the rows for `keys` in the subtree at `node`, which has `depth` branches above it.
    pub(crate) fn visit_subtree(
        &mut self,
        node: &PageOrLeafIndex,
        keys: Range<usize>,
        depth: usize,
    ) -> Result<ControlFlow<()>, BoltError> {
        let page = node.keys();
        if !page.is_leaf {
            return self.visit_branch(page, keys, depth);
        }
        if *self.height.get_or_insert(depth) != depth {
            return Err(corrupt_page(
                page.id,
                "expected a branch page, found a leaf page",
            ));
        }
        let mut matches = find_in_leaf(page, self.keys, keys);
        Ok(match node {
            PageOrLeafIndex::Page(leaf) => {
                matches.try_for_each(|(index, position)| (self.visit)(index, leaf.row(position).1))
            }
            PageOrLeafIndex::LeafIndex(leaf_index) => {
                let (indexes, positions): (Vec<_>, Vec<_>) = matches.unzip();
                let values = self.file.values(leaf_index, &positions, self.high_water)?;
                let mut rows = indexes.into_iter().zip(values);
                rows.try_for_each(|(index, value)| (self.visit)(index, &value))
            }
        })
    }

    fn visit_branch(
        &mut self,
        branch: &Page,
        keys: Range<usize>,
        depth: usize,
    ) -> Result<ControlFlow<()>, BoltError> {
        if self.height == Some(depth) {
            return Err(corrupt_page(
                branch.id,
                "expected a leaf page, found a branch page",
            ));
        }
        if depth == MAX_DEPTH || branch.len() == 0 {
            let reason = "the B+tree is too deep, or ends in a branch page";
            return Err(corrupt_page(branch.id, reason));
        }
        let groups = self.group_by_child(branch, keys);
        if is_scattered(&groups) {
            let may_evict = self.keys.len() <= MAX_EVICTING_KEYS;
            for (position, keys) in groups {
                let child = self.file.fetch_scattered(
                    branch.child(position),
                    self.high_water,
                    may_evict,
                )?;
                if self.visit_subtree(&child, keys, depth + 1)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            return Ok(ControlFlow::Continue(()));
        }
        let mut next = 0;
        while next < groups.len() {
            let are_leaves = self.height == Some(depth + 1);
            let read_ahead = if are_leaves { MAX_READ_AHEAD_PAGES } else { 1 };
            let positions = groups[next + 1..].iter().map(|(position, _)| *position);
            let first = groups[next].0;
            let file = self.file;
            for child in
                file.fetch_children(branch, first, positions, read_ahead, self.high_water)?
            {
                let flow = self.visit_subtree(&child, groups[next].1.clone(), depth + 1)?;
                if flow.is_break() {
                    return Ok(flow);
                }
                next += 1;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Groups the keys by the index of the child that covers them.
    fn group_by_child(&self, branch: &Page, mut keys: Range<usize>) -> Vec<(usize, Range<usize>)> {
        let mut groups = Vec::new();
        while let Some(first) = keys.next() {
            let position = branch.child_index(self.keys[first]);
            let limit = (position + 1 < branch.len()).then(|| branch.key(position + 1));
            let is_covered = |key: &&&[u8]| limit.is_none_or(|limit| compare(key, limit).is_lt());
            keys.start += self.keys[keys.clone()]
                .iter()
                .take_while(is_covered)
                .count();
            groups.push((position, first..keys.start));
        }
        groups
    }
}

/// Whether the keys need single children here and there. Runs of children are cheaper to read together, and would only
/// displace other leaves from the cache.
fn is_scattered(groups: &[(usize, Range<usize>)]) -> bool {
    let adjacent = groups
        .array_windows()
        .filter(|[(a, _), (b, _)]| a + 1 == *b);
    4 * adjacent.count() < 3 * groups.len()
}

/// Returns the index in `keys` and the index in the leaf for each key at `indexes` that the leaf contains.
fn find_in_leaf(
    leaf: &Page,
    keys: &[&[u8]],
    indexes: Range<usize>,
) -> impl Iterator<Item = (usize, usize)> {
    let mut next = 0;
    indexes.filter_map(move |index| {
        // Consecutive rows are the common case, and need no search.
        let is_next = next < leaf.len() && compare(leaf.key(next), keys[index]).is_eq();
        let position = if is_next {
            next
        } else {
            leaf.search(keys[index]).ok()?
        };
        next = position + 1;
        Some((index, position))
    })
}
