//! Looks up many keys in one descent of a tree. Unlike a scan, this skips the leaves between the keys.
//!
//! Invariant: each leaf is visited at most once, and only if it covers one of the keys.

use std::ops::{ControlFlow, Range};

use super::{
    BoltError, VisitFound, damaged,
    file::{AHEAD_PAGES_MAX, DEPTH_MAX, Fetched, PageFile},
    page::Page,
};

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
    pub(crate) fn below(
        &mut self,
        node: &Fetched,
        keys: Range<usize>,
        depth: usize,
    ) -> Result<ControlFlow<()>, BoltError> {
        let page = node.keys();
        if !page.is_leaf {
            return self.branch(page, keys, depth);
        }
        if *self.height.get_or_insert(depth) != depth {
            return Err(damaged(
                page.number,
                "expected a branch page, found a leaf page",
            ));
        }
        let mut found = places_of(page, self.keys, keys);
        Ok(match node {
            Fetched::Page(leaf) => {
                found.try_for_each(|(index, place)| (self.visit)(index, leaf.row(place).1))
            }
            Fetched::Outline(outline) => {
                let (indexes, places): (Vec<_>, Vec<_>) = found.unzip();
                let values = self.file.values(outline, &places, self.high_water)?;
                let mut rows = indexes.into_iter().zip(values);
                rows.try_for_each(|(index, value)| (self.visit)(index, &value))
            }
        })
    }

    fn branch(
        &mut self,
        branch: &Page,
        keys: Range<usize>,
        depth: usize,
    ) -> Result<ControlFlow<()>, BoltError> {
        if self.height == Some(depth) {
            return Err(damaged(
                branch.number,
                "expected a leaf page, found a branch page",
            ));
        }
        if depth == DEPTH_MAX || branch.len() == 0 {
            let reason = "the B+tree is too deep, or ends in a branch page";
            return Err(damaged(branch.number, reason));
        }
        let groups = self.by_child(branch, keys);
        let mut next = 0;
        while next < groups.len() {
            let are_leaves = self.height == Some(depth + 1);
            let ahead = if are_leaves { AHEAD_PAGES_MAX } else { 1 };
            let places = groups[next + 1..].iter().map(|(place, _)| *place);
            let first = groups[next].0;
            let file = self.file;
            for child in file.fetch_children(branch, first, places, ahead, self.high_water)? {
                let flow = self.below(&child, groups[next].1.clone(), depth + 1)?;
                if flow.is_break() {
                    return Ok(flow);
                }
                next += 1;
            }
        }
        Ok(ControlFlow::Continue(()))
    }

    /// Groups the keys by the index of the child that covers them.
    fn by_child(&self, branch: &Page, mut keys: Range<usize>) -> Vec<(usize, Range<usize>)> {
        let mut groups = Vec::new();
        while let Some(first) = keys.next() {
            let place = branch.child_of(self.keys[first]);
            let limit = (place + 1 < branch.len()).then(|| branch.key(place + 1));
            let is_covered = |key: &&[u8]| limit.is_none_or(|limit| *key < limit);
            keys.start += self.keys[keys.clone()].partition_point(is_covered);
            groups.push((place, first..keys.start));
        }
        groups
    }
}

/// Returns the index in `keys` and the index in the leaf for each key at `indexes` that the leaf contains.
fn places_of(
    leaf: &Page,
    keys: &[&[u8]],
    indexes: Range<usize>,
) -> impl Iterator<Item = (usize, usize)> {
    let mut next = 0;
    indexes.filter_map(move |index| {
        // Consecutive rows are the common case, and need no search.
        let is_next = next < leaf.len() && leaf.key(next) == keys[index];
        let place = if is_next {
            next
        } else {
            leaf.search(keys[index]).ok()?
        };
        next = place + 1;
        Some((index, place))
    })
}
