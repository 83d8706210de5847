//! A type that captures etcd's conventions for the `key` and `range_end` fields.
//!
//! etcd: server/etcdserver/txn/delete.go, `mkGteRange`; api/etcdserverpb, `RangeRequest.range_end`.

use std::ops::Bound;

/// The keys that a request's `key` and `range_end` select.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyInterval<'a> {
    /// A single key. `range_end` is empty.
    One(&'a [u8]),
    /// All keys greater than or equal to this one. `range_end` is a single zero byte.
    From(&'a [u8]),
    /// The keys from a start key (inclusive) to an end key (exclusive). The interval is empty unless the end is greater
    /// than the start.
    Between(&'a [u8], &'a [u8]),
}

impl<'a> KeyInterval<'a> {
    /// Creates the interval specified by `key` and `range_end`.
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        match range_end {
            [] => KeyInterval::One(key),
            [0] => KeyInterval::From(key),
            end => KeyInterval::Between(key, end),
        }
    }

    /// Returns whether the interval cannot contain any key.
    pub fn is_empty(&self) -> bool {
        matches!(self, KeyInterval::Between(key, end) if end <= key)
    }

    /// Returns whether the interval contains `key`.
    pub fn contains(&self, key: &[u8]) -> bool {
        match *self {
            KeyInterval::One(single_key) => key == single_key,
            KeyInterval::From(first) => key >= first,
            KeyInterval::Between(first, end) => key >= first && key < end,
        }
    }

    /// Returns the interval's bounds. For an empty interval, the start may be greater than the end.
    pub(crate) fn bounds(&self) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
        match *self {
            KeyInterval::One(key) => (Bound::Included(key), Bound::Included(key)),
            KeyInterval::From(key) => (Bound::Included(key), Bound::Unbounded),
            KeyInterval::Between(key, end) => (Bound::Included(key), Bound::Excluded(end)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_end_follows_etcd_conventions() {
        // (key, range_end, keys inside, keys outside)
        type Case<'a> = (&'a [u8], &'a [u8], &'a [&'a [u8]], &'a [&'a [u8]]);
        let cases: &[Case<'_>] = &[
            (b"b", b"", &[b"b"], &[b"a", b"ba", b"c"]),
            (b"b", b"\0", &[b"b", b"ba", b"\xff\xff"], &[b"a", b""]),
            (b"b", b"d", &[b"b", b"bz", b"c"], &[b"a", b"d", b"da"]),
            (b"b", b"b", &[], &[b"b", b"a", b"c"]),
            (b"d", b"b", &[], &[b"b", b"c", b"d"]),
            (b"\0", b"\0", &[b"\0", b"a", b"\xff"], &[]),
            (b"", b"\0", &[b"\0", b"a"], &[]),
            (b"a", b"\0\0", &[], &[b"a", b"\0"]),
        ];
        for (key, end, inside, outside) in cases {
            let interval = KeyInterval::new(key, end);
            assert!(inside.iter().all(|k| interval.contains(k)), "{interval:?}");
            assert!(
                outside.iter().all(|k| !interval.contains(k)),
                "{interval:?}"
            );
            assert!(!interval.is_empty() || inside.is_empty());
        }
        assert!(KeyInterval::new(b"d", b"b").is_empty());
        assert!(KeyInterval::new(b"b", b"b").is_empty());
    }
}
