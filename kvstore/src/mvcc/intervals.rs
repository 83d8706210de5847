//! A set of keys, represented as a union of key intervals.
//!
//! Invariant: the stored intervals are disjoint, so a lookup checks only one of them. The cost of adding an interval is
//! proportional to the number of intervals that it replaces.

use std::{collections::BTreeMap, ops::Bound};

use super::interval::KeyInterval;

/// A set of keys, built from intervals.
#[derive(Clone, Debug, Default)]
pub struct KeySet<'a> {
    intervals: BTreeMap<&'a [u8], End<'a>>,
}

/// The end of an interval.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End<'a> {
    /// The interval ends with this key (inclusive).
    After(&'a [u8]),
    /// The interval ends before this key (exclusive).
    Before(&'a [u8]),
    /// The interval is unbounded.
    Unbounded,
}

impl End<'_> {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            End::After(last) => key <= *last,
            End::Before(end) => key < *end,
            End::Unbounded => true,
        }
    }

    /// Returns whether this end is at or after `other`.
    fn covers(&self, other: &End<'_>) -> bool {
        match (self, other) {
            (End::Unbounded, _) => true,
            (_, End::Unbounded) => false,
            (End::After(a), End::After(b))
            | (End::Before(a), End::Before(b))
            | (End::After(a), End::Before(b)) => a >= b,
            (End::Before(a), End::After(b)) => a > b,
        }
    }
}

impl<'a> KeySet<'a> {
    /// Adds the keys of an interval.
    pub fn add(&mut self, interval: KeyInterval<'a>) {
        let (start, end) = match interval {
            KeyInterval::One(key) => (key, End::After(key)),
            KeyInterval::From(key) => (key, End::Unbounded),
            KeyInterval::Between(key, end) => (key, End::Before(end)),
        };
        if end.is_after(start) {
            self.insert(start, end);
        }
    }

    /// Returns whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// Adds the keys of another set. The cost depends on the size of the smaller set.
    pub fn add_all(&mut self, mut other: KeySet<'a>) {
        if self.intervals.len() < other.intervals.len() {
            std::mem::swap(self, &mut other);
        }
        for (start, end) in other.intervals {
            self.insert(start, end);
        }
    }

    /// Returns whether the set contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        self.last_starting_at_or_before(key)
            .is_some_and(|(_, end)| end.is_after(key))
    }

    /// Returns the last interval that begins at or before `key`.
    fn last_starting_at_or_before(&self, key: &[u8]) -> Option<(&'a [u8], End<'a>)> {
        let bounds = (Bound::Unbounded, Bound::Included(key));
        let last = self.intervals.range::<[u8], _>(bounds).next_back();
        last.map(|(start, end)| (*start, *end))
    }

    fn insert(&mut self, mut start: &'a [u8], mut end: End<'a>) {
        if let Some((previous_start, previous_end)) = self.last_starting_at_or_before(start)
            && previous_end.is_after(start)
        {
            if previous_end.covers(&end) {
                return;
            }
            start = previous_start;
        }
        loop {
            let bounds = (Bound::Included(start), Bound::Unbounded);
            let next = self.intervals.range::<[u8], _>(bounds).next();
            let Some((next, next_end)) = next.map(|(next, next_end)| (*next, *next_end)) else {
                break;
            };
            if !end.is_after(next) {
                break;
            }
            self.intervals.remove(next);
            if next_end.covers(&end) {
                end = next_end;
            }
        }
        self.intervals.insert(start, end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_contains_the_intervals_added_in_any_order() {
        let keys: Vec<Vec<u8>> = (b'a'..=b'z')
            .flat_map(|c| [vec![c], vec![c, 0], vec![c, b'm']])
            .collect();
        let mut seed = 7_u32;
        let mut pick = |bound: usize| {
            seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            (seed >> 16) as usize % bound
        };
        for _ in 0..500 {
            let mut set = KeySet::default();
            let mut model = Vec::new();
            for _ in 0..pick(12) {
                let a = &keys[pick(keys.len())];
                let b = &keys[pick(keys.len())];
                let end: &[u8] = match pick(9) {
                    0..3 => b"",
                    3 => b"\0",
                    _ => b,
                };
                let interval = KeyInterval::new(a, end);
                if model.len() % 3 == 2 {
                    let mut other = KeySet::default();
                    other.add(interval);
                    set.add_all(other);
                } else {
                    set.add(interval);
                }
                model.push(interval);
            }
            for key in &keys {
                let expected = model.iter().any(|interval| interval.contains(key));
                assert_eq!(set.contains(key), expected, "{key:?} in {model:?}");
            }
            let intervals: Vec<_> = set.intervals.iter().collect();
            assert!(
                intervals
                    .windows(2)
                    .all(|pair| !pair[0].1.is_after(pair[1].0))
            );
        }
    }
}
