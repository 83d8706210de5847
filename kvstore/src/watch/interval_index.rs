//! Finds the watched intervals that contain a key, using a hash map for single keys and an interval tree for ranges.
//!
//! Watchers of the same interval share one entry, so a change to a key with 1000 watchers costs a single lookup.

use std::collections::HashMap;

use bytes::Bytes;

use super::ranges::{End, Ranges};
use crate::mvcc::KeyInterval;

/// The keys that a watcher watches; never empty.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Interval {
    /// One key.
    One(Bytes),
    /// A range of keys, given by its first key and its end.
    Range(Bytes, End),
}

impl Interval {
    /// Creates the interval specified by a request's `key` and `range_end`, or returns `None` if it is empty. The keys
    /// are copied so that the watcher does not keep the request buffer alive.
    pub(super) fn new(key: &[u8], range_end: &[u8]) -> Option<Interval> {
        let interval = KeyInterval::new(key, range_end);
        let copy = Bytes::copy_from_slice;
        match interval {
            _ if interval.is_empty() => None,
            KeyInterval::One(key) => Some(Interval::One(copy(key))),
            KeyInterval::From(key) => Some(Interval::Range(copy(key), End::Unbounded)),
            KeyInterval::Between(key, end) => {
                Some(Interval::Range(copy(key), End::Before(copy(end))))
            }
        }
    }

    /// Returns the `key` and `range_end` that specify this interval in a request.
    pub(super) fn to_range(&self) -> (Bytes, Bytes) {
        match self.clone() {
            Interval::One(key) => (key, Bytes::new()),
            Interval::Range(key, End::Before(end)) => (key, end),
            Interval::Range(key, End::Unbounded) => (key, Bytes::from_static(b"\0")),
        }
    }
}

/// Maps intervals to numeric IDs.
#[derive(Default)]
pub(super) struct IntervalIndex {
    keys: HashMap<Bytes, u32>,
    ranges: Ranges,
}

impl IntervalIndex {
    /// Returns the value for `interval`, first inserting the result of `make_value` if the interval is not in the index.
    pub(super) fn get_or_insert(
        &mut self,
        interval: &Interval,
        make_value: impl FnOnce() -> u32,
    ) -> u32 {
        match interval {
            Interval::One(key) => *self.keys.entry(key.clone()).or_insert_with(make_value),
            Interval::Range(start, end) => self.ranges.get(start, end).unwrap_or_else(|| {
                let value = make_value();
                self.ranges.insert(start.clone(), end.clone(), value);
                value
            }),
        }
    }

    pub(super) fn remove(&mut self, interval: &Interval) {
        match interval {
            Interval::One(key) => drop(self.keys.remove(key)),
            Interval::Range(start, end) => drop(self.ranges.remove(start, end)),
        }
    }

    /// Returns the watched keys, unless there is a range.
    pub(super) fn single_keys(&self) -> Option<impl Iterator<Item = &[u8]>> {
        self.ranges
            .is_empty()
            .then(|| self.keys.keys().map(|key| &key[..]))
    }

    /// Calls `visit` with the value of each interval that contains `key`.
    pub(super) fn for_each_containing(&self, key: &[u8], mut visit: impl FnMut(u32)) {
        if let Some(value) = self.keys.get(key) {
            visit(*value);
        }
        self.ranges.for_each_containing(key, &mut visit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_follow_etcd_range_end_rules() {
        let interval = |key: &str, end: &str| Interval::new(key.as_bytes(), end.as_bytes());
        assert_eq!(interval("k", ""), Some(Interval::One("k".into())));
        assert_eq!(
            interval("k", "\0"),
            Some(Interval::Range("k".into(), End::Unbounded))
        );
        assert_eq!(interval("k", "k"), None);
        assert_eq!(interval("k", "a"), None);
        let mut index = IntervalIndex::default();
        for (value, (key, end)) in [("k", ""), ("a", "l"), ("k", "\0"), ("l", "m")]
            .into_iter()
            .enumerate()
        {
            let interval = interval(key, end).unwrap();
            assert_eq!(
                index.get_or_insert(&interval, || value as u32),
                value as u32
            );
            assert_eq!(index.get_or_insert(&interval, || 99), value as u32);
        }
        let lookup = |index: &IntervalIndex, key: &str| {
            let mut found = Vec::new();
            index.for_each_containing(key.as_bytes(), |value| found.push(value));
            found
        };
        assert_eq!(lookup(&index, "k"), [0, 1, 2]);
        assert_eq!(lookup(&index, "kk"), [1, 2]);
        assert_eq!(lookup(&index, "l"), [2, 3]);
        index.remove(&interval("k", "").unwrap());
        index.remove(&interval("k", "\0").unwrap());
        assert_eq!(lookup(&index, "k"), [1]);
    }
}
