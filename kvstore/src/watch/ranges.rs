//! A set of key ranges that supports finding all ranges that contain a given key.
//!
//! It is an interval tree, implemented as a treap ordered by start and end, in which each node tracks the greatest end
//! in its subtree. A lookup takes time proportional to the depth of the tree plus the number of ranges found.
//!
//! Invariant: `max_end` is the node with the greatest end in the subtree.

use std::cmp::Ordering;

use bytes::Bytes;
use slab::Slab;

/// The end of a range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum End {
    /// The range ends before this key (exclusive).
    Before(Bytes),
    /// The range is unbounded.
    Unbounded,
}

impl End {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::Before(end) => key < &end[..],
            End::Unbounded => true,
        }
    }
}

type Link = Option<u32>;

struct Node {
    start: Bytes,
    end: End,
    value: u32,
    priority: u64,
    left: Link,
    right: Link,
    max_end: u32,
}

impl Node {
    /// Returns the sort key of the tree.
    fn sort_key(&self) -> (&[u8], &End) {
        (&self.start, &self.end)
    }
}

/// Distinct ranges, each with a value.
#[derive(Default)]
pub(super) struct Ranges {
    nodes: Slab<Node>,
    root: Link,
    insert_count: u64,
}

impl Ranges {
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// Returns the value of a range.
    pub(super) fn get(&self, start: &[u8], end: &End) -> Option<u32> {
        let mut current = self.root;
        while let Some(link) = current {
            let node = &self.nodes[link as usize];
            current = match (start, end).cmp(&node.sort_key()) {
                Ordering::Less => node.left,
                Ordering::Greater => node.right,
                Ordering::Equal => return Some(node.value),
            };
        }
        None
    }

    /// Adds a range, which must not already be in the set.
    pub(super) fn insert(&mut self, start: Bytes, end: End, value: u32) {
        self.insert_count += 1;
        let (smaller, greater) = self.split(self.root, (&start, &end), false);
        let new = self.nodes.insert(Node {
            start,
            end,
            value,
            priority: splitmix64(self.insert_count),
            left: None,
            right: None,
            max_end: 0,
        }) as u32;
        self.update(new);
        let left = self.merge(smaller, Some(new));
        self.root = self.merge(left, greater);
    }

    pub(super) fn remove(&mut self, start: &[u8], end: &End) -> Option<u32> {
        let (smaller, rest) = self.split(self.root, (start, end), false);
        let (removed, greater) = self.split(rest, (start, end), true);
        self.root = self.merge(smaller, greater);
        removed.map(|link| self.nodes.remove(link as usize).value)
    }

    /// Calls `visit` with the value of each range that contains `key`.
    pub(super) fn for_each_containing(&self, key: &[u8], visit: &mut impl FnMut(u32)) {
        self.visit_subtree(self.root, key, visit);
    }

    fn visit_subtree(&self, mut current: Link, key: &[u8], visit: &mut impl FnMut(u32)) {
        while let Some(link) = current {
            let node = &self.nodes[link as usize];
            let max_end = &self.nodes[node.max_end as usize].end;
            if !max_end.is_after(key) {
                return;
            }
            self.visit_subtree(node.left, key, visit);
            if key < &node.start[..] {
                return;
            }
            if node.end.is_after(key) {
                visit(node.value);
            }
            current = node.right;
        }
    }

    /// Splits a tree into the ranges before and after the given one. If `included` is set, the range itself goes into
    /// the first part.
    fn split(&mut self, root: Link, range: (&[u8], &End), included: bool) -> (Link, Link) {
        let Some(link) = root else {
            return (None, None);
        };
        let node = &self.nodes[link as usize];
        let order = node.sort_key().cmp(&range);
        let parts = if order.is_lt() || (included && order.is_eq()) {
            let (smaller, greater) = self.split(node.right, range, included);
            self.nodes[link as usize].right = smaller;
            (root, greater)
        } else {
            let (smaller, greater) = self.split(node.left, range, included);
            self.nodes[link as usize].left = greater;
            (smaller, root)
        };
        self.update(link);
        parts
    }

    /// Joins two trees. All ranges of the first must be smaller than those of the second.
    fn merge(&mut self, first: Link, second: Link) -> Link {
        let (Some(a), Some(b)) = (first, second) else {
            return first.or(second);
        };
        let top = if self.nodes[a as usize].priority > self.nodes[b as usize].priority {
            let right = self.nodes[a as usize].right;
            self.nodes[a as usize].right = self.merge(right, second);
            a
        } else {
            let left = self.nodes[b as usize].left;
            self.nodes[b as usize].left = self.merge(first, left);
            b
        };
        self.update(top);
        Some(top)
    }

    fn update(&mut self, link: u32) {
        let node = &self.nodes[link as usize];
        let children = [node.left, node.right].into_iter().flatten();
        let ends = children.map(|child| self.nodes[child as usize].max_end);
        let max_end = ends.fold(link, |best, other| {
            if self.nodes[other as usize].end > self.nodes[best as usize].end {
                other
            } else {
                best
            }
        });
        self.nodes[link as usize].max_end = max_end;
    }
}

/// Hashes a counter into a uniformly distributed priority (the splitmix64 finalizer), which keeps the treap balanced.
fn splitmix64(counter: u64) -> u64 {
    let mut mixed = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn depth(ranges: &Ranges, root: Link) -> usize {
        root.map_or(0, |link| {
            let node = &ranges.nodes[link as usize];
            1 + depth(ranges, node.left).max(depth(ranges, node.right))
        })
    }

    fn end(end: u8) -> End {
        if end == 0 {
            End::Unbounded
        } else {
            End::Before(vec![end].into())
        }
    }

    #[test]
    fn sorted_inserts_keep_the_tree_balanced() {
        let mut ranges = Ranges::default();
        for n in 0..10_000_u32 {
            ranges.insert(n.to_be_bytes().to_vec().into(), End::Unbounded, n);
        }
        assert!(depth(&ranges, ranges.root) < 50);
        let mut found = 0;
        ranges.for_each_containing(&99_u32.to_be_bytes(), &mut |_| found += 1);
        assert_eq!(found, 100);
    }

    proptest! {
        #[test]
        fn lookups_match_a_linear_search(
            steps in proptest::collection::vec((any::<bool>(), 0..12_u8, 0..12_u8), 0..200),
            keys in proptest::collection::vec(0..14_u8, 1..8),
        ) {
            let mut ranges = Ranges::default();
            let mut model = BTreeMap::new();
            for (value, (is_insert, start, last)) in steps.into_iter().enumerate() {
                let is_present = model.contains_key(&(start, end(last)));
                prop_assert_eq!(ranges.get(&[start], &end(last)).is_some(), is_present);
                if is_insert && !is_present {
                    ranges.insert(vec![start].into(), end(last), value as u32);
                    model.insert((start, end(last)), value as u32);
                } else if !is_insert {
                    let removed = ranges.remove(&[start], &end(last));
                    prop_assert_eq!(removed, model.remove(&(start, end(last))));
                }
            }
            for key in keys {
                let mut found = Vec::new();
                ranges.for_each_containing(&[key], &mut |value| found.push(value));
                let contains_key = |(start, end): &(u8, End)| *start <= key && end.is_after(&[key]);
                let expected = model.iter().filter(|(range, _)| contains_key(range)).map(|(_, value)| *value);
                prop_assert_eq!(found, expected.collect::<Vec<_>>());
            }
        }
    }
}
