//! The key ranges that a user may read and write, computed as the union over all of the user's roles.
//!
//! An empty `end` means that the range is unbounded. An empty `begin` also sorts after every key, because keys cannot
//! be empty (etcd: server/auth/range_perm_cache.go, pkg/adt, `BytesAffineComparable`).
//!
//! Invariant: the ranges in a union are sorted, and are neither overlapping nor adjacent.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::pb::authpb::{Permission, permission::Type};

/// The key ranges that one user may read and write.
#[derive(Clone, Debug, Default)]
pub(super) struct UserRanges {
    pub read: Ranges,
    pub write: Ranges,
}

impl UserRanges {
    pub(super) fn new<'a>(permissions: impl Iterator<Item = &'a Permission>) -> UserRanges {
        let mut read = Vec::new();
        let mut write = Vec::new();
        for permission in permissions {
            let range = Range::new(&permission.key, &permission.range_end);
            match Type::try_from(permission.perm_type) {
                Ok(Type::Read) => read.push(range),
                Ok(Type::Write) => write.push(range),
                Ok(Type::Readwrite) => {
                    read.push(range.clone());
                    write.push(range);
                }
                // An unknown permission type grants nothing.
                Err(_) => {}
            }
        }
        UserRanges {
            read: Ranges::union(read),
            write: Ranges::union(write),
        }
    }
}

/// The keys from `begin` (inclusive) to `end` (exclusive). An empty bound sorts after every key.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Range {
    begin: Bytes,
    end: Bytes,
}

impl Range {
    /// Creates the range specified by a request's `key` and `range_end`.
    fn new(key: &Bytes, range_end: &Bytes) -> Range {
        let end = match range_end[..] {
            [] => [key, &[0][..]].concat().into(),
            [0] => Bytes::new(),
            _ => range_end.clone(),
        };
        Range {
            begin: key.clone(),
            end,
        }
    }

    /// Compares this range with `other` exactly as etcd does. The details matter for inverted ranges (`end` before
    /// `begin`), where they determine what is permitted.
    fn compare(&self, other: &Range) -> Ordering {
        if compare_bounds(&self.begin, &other.begin).is_lt()
            && compare_bounds(&self.end, &other.begin).is_le()
        {
            Ordering::Less
        } else if compare_bounds(&self.begin, &other.end).is_ge() {
            Ordering::Greater
        } else {
            Ordering::Equal
        }
    }

    fn is_within(&self, outer: &Range) -> bool {
        compare_bounds(&outer.begin, &self.begin).is_le()
            && compare_bounds(&outer.end, &self.end).is_ge()
    }
}

/// Compares two bounds. An empty bound is greater than any other.
fn compare_bounds(a: &[u8], b: &[u8]) -> Ordering {
    a.is_empty().cmp(&b.is_empty()).then_with(|| a.cmp(b))
}

/// A union of ranges.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges(Vec<Range>);

impl Ranges {
    fn union(mut ranges: Vec<Range>) -> Ranges {
        ranges.sort_by(|a, b| compare_bounds(&a.begin, &b.begin));
        let mut union: Vec<Range> = Vec::with_capacity(ranges.len());
        for range in ranges {
            match union.last_mut() {
                Some(last) if compare_bounds(&last.end, &range.begin).is_ge() => {
                    if compare_bounds(&range.end, &last.end).is_gt() {
                        last.end = range.end;
                    }
                }
                _ => union.push(range),
            }
        }
        Ranges(union)
    }

    /// Returns whether the union contains all keys specified by a request's `key` and `range_end`.
    pub(super) fn contains(&self, key: &Bytes, range_end: &Bytes) -> bool {
        let requested = Range::new(key, range_end);
        if range_end.is_empty() || compare_bounds(&requested.begin, &requested.end).is_lt() {
            // Only the last range that begins at or before `key` can contain it.
            let upper_bound = self
                .0
                .partition_point(|range| compare_bounds(&range.begin, key).is_le());
            let candidate = upper_bound.checked_sub(1).map(|index| &self.0[index]);
            return candidate.is_some_and(|range| {
                requested.compare(range).is_eq() && requested.is_within(range)
            });
        }
        let overlapping = || {
            self.0
                .iter()
                .filter(|range| requested.compare(range).is_eq())
        };
        // Adjacent ranges have been merged, so if several ranges overlap the request, there is a gap between them.
        overlapping().count() == 1 && overlapping().all(|range| requested.is_within(range))
    }
}

/// Returns whether this range is valid in a permission (etcd: `isValidPermissionRange`).
pub(super) fn is_valid(key: &[u8], range_end: &[u8]) -> bool {
    !key.is_empty() && (range_end.is_empty() || range_end == [0] || key < range_end)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn permission(key: impl Into<Bytes>, end: impl Into<Bytes>, kind: Type) -> Permission {
        Permission {
            perm_type: kind as i32,
            key: key.into(),
            range_end: end.into(),
        }
    }

    fn readable(permissions: &[(&'static str, &'static str)]) -> Ranges {
        let permissions: Vec<_> = permissions
            .iter()
            .map(|(key, end)| permission(*key, *end, Type::Read))
            .collect();
        UserRanges::new(permissions.iter()).read
    }

    #[test]
    fn contains_handles_single_keys_adjacent_unbounded_and_inverted_ranges() {
        // (permitted, key, range_end, expected)
        type Case = (
            &'static [(&'static str, &'static str)],
            &'static str,
            &'static str,
            bool,
        );
        let cases: &[Case] = &[
            (&[("a", "")], "a", "", true),
            (&[("a", "")], "a\0", "", false),
            (&[("a", "")], "a", "a\0", true),
            (&[("a", "")], "a", "b", false),
            (&[("a", "c")], "a", "", true),
            (&[("a", "c")], "c", "", false),
            (&[("a", "c")], "b", "c", true),
            (&[("a", "c")], "b", "d", false),
            (&[("a", "c")], "b", "\0", false),
            // Two adjacent ranges cover a range that spans both, but two ranges with a gap do not.
            (&[("a", "c"), ("c", "e")], "b", "d", true),
            (&[("c", "e"), ("a", "c")], "a", "e", true),
            (&[("a", "c"), ("d", "e")], "b", "e", false),
            (&[("a", "d"), ("b", "c")], "a", "d", true),
            (&[("a", ""), ("a\0", "c")], "a", "c", true),
            // Ranges without an end.
            (&[("b", "\0")], "b", "\0", true),
            (&[("b", "\0")], "z", "", true),
            (&[("b", "\0")], "a", "\0", false),
            (&[("b", "\0")], "c", "zz", true),
            (&[("\0", "\0")], "\0", "\0", true),
            (&[("a", "m"), ("k", "\0")], "b", "\0", true),
            // An inverted range is permitted if its start key is.
            (&[("a", "z")], "d", "b", true),
            (&[("e", "z")], "d", "b", false),
            (&[], "a", "", false),
            (&[], "a", "b", false),
            // The empty key sorts after every key.
            (&[("a", "\0")], "", "", false),
        ];
        for (permitted, key, end, expected) in cases {
            let ranges = readable(permitted);
            let contained = ranges.contains(&Bytes::from(*key), &Bytes::from(*end));
            assert_eq!(contained, *expected, "{key:?} {end:?} in {permitted:?}");
        }
    }

    #[test]
    fn read_and_write_permissions_are_independent() {
        let permissions = [
            permission("r", "", Type::Read),
            permission("w", "", Type::Write),
            permission("b", "", Type::Readwrite),
            Permission {
                perm_type: 9,
                key: "x".into(),
                range_end: Bytes::new(),
            },
        ];
        let ranges = UserRanges::new(permissions.iter());
        let permits =
            |ranges: &Ranges, key: &'static str| ranges.contains(&key.into(), &Bytes::new());
        assert!(
            permits(&ranges.read, "r") && permits(&ranges.read, "b") && !permits(&ranges.read, "w")
        );
        assert!(
            permits(&ranges.write, "w")
                && permits(&ranges.write, "b")
                && !permits(&ranges.write, "r")
        );
        assert!(!permits(&ranges.read, "x") && !permits(&ranges.write, "x"));
    }

    #[test]
    fn permission_ranges_with_an_empty_key_or_inverted_bounds_are_invalid() {
        assert!(is_valid(b"a", b"") && is_valid(b"a", b"b") && is_valid(b"a", b"\0"));
        assert!(
            !is_valid(b"", b"")
                && !is_valid(b"", b"\0")
                && !is_valid(b"b", b"a")
                && !is_valid(b"b", b"b")
        );
    }

    proptest! {
        /// A range is contained if and only if each of its keys is. The alphabet is small enough to try all keys.
        #[test]
        fn a_range_is_contained_only_if_all_of_its_keys_are(
            permitted in proptest::collection::vec((1u8..9, 0u8..10), 0..5),
            key in 1u8..9,
            end in 0u8..10,
        ) {
            // 0 stands for a single key, 9 for no end.
            let range_end = |end: u8| match end {
                0 => Bytes::new(),
                9 => Bytes::from_static(&[0]),
                end => vec![end].into(),
            };
            let covers = |begin: u8, end: u8, key: u8| match end {
                0 => key == begin,
                end => (begin..end).contains(&key),
            };
            prop_assume!(end == 0 || end > key);
            let permissions: Vec<_> = permitted
                .iter()
                .filter(|(begin, end)| *end == 0 || end > begin)
                .map(|(begin, end)| (*begin, *end))
                .collect();
            let ranges = UserRanges::new(
                permissions
                    .iter()
                    .map(|(begin, end)| permission(vec![*begin], range_end(*end), Type::Read))
                    .collect::<Vec<_>>()
                    .iter(),
            )
            .read;
            let contained = ranges.contains(&vec![key].into(), &range_end(end));
            let all_permitted = |is_requested: &dyn Fn(u8) -> bool| (1u8..9).all(|k| {
                !is_requested(k) || permissions.iter().any(|(begin, end)| covers(*begin, *end, k))
            });
            if end == 0 {
                prop_assert_eq!(contained, all_permitted(&|k| k == key));
            } else if contained {
                prop_assert!(all_permitted(&|k| covers(key, end, k)));
            } else {
                // Between the listed keys there are others, which single-key permissions do not cover.
                let spans: Vec<_> = permissions.iter().filter(|(_, end)| *end != 0).collect();
                let covered = (key..end.min(9)).all(|k| spans.iter().any(|(b, e)| covers(*b, *e, k)))
                    && (end != 9 || spans.iter().any(|(_, e)| *e == 9));
                prop_assert!(!covered);
            }
        }
    }
}
