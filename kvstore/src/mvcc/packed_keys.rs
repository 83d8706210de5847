//! A sorted list of byte strings, packed into one buffer. The index uses it for its keys and for the separators in its
//! tree.
//!
//! The common prefix is stored only once. The next four bytes of each string (its *head*) are kept in a contiguous
//! array, so a search touches few cache lines.
//!
//! Invariant: the strings are distinct and sorted. `ends[n]` is the end offset of the nth string, and `heads[n]` is its
//! [`head`].

use std::{
    cmp::Ordering,
    ops::{Bound, Range},
};

/// A full list grows by its length divided by this number, subject to the minimums below. Doubling would leave a
/// quarter of the memory unused on average.
const GROWTH_DIVISOR: usize = 8;
const MIN_GROWTH_KEYS: usize = 4;
const MIN_GROWTH_BYTES: usize = 64;
/// Lists up to this length are searched by counting the entries of `heads` that are smaller than the target. That is
/// faster than a binary search, because there are no branches to mispredict.
const MAX_LINEAR_SEARCH_LEN: usize = 256;

/// A sorted list of distinct byte strings.
#[derive(Debug, Default)]
pub(crate) struct PackedKeys {
    /// The common prefix, followed by the remainder of each string.
    bytes: Vec<u8>,
    prefix_len: usize,
    ends: Vec<u32>,
    heads: Vec<u32>,
}

/// One string of [`PackedKeys`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct KeyRef<'n> {
    prefix: &'n [u8],
    rest: &'n [u8],
}

impl KeyRef<'_> {
    pub(crate) fn to_vec(self) -> Vec<u8> {
        [self.prefix, self.rest].concat()
    }

    /// Returns the common prefix and the rest.
    pub(crate) fn parts(&self) -> [&[u8]; 2] {
        [self.prefix, self.rest]
    }
}

impl PackedKeys {
    /// Returns the number of strings.
    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the number of bytes stored, counting the common prefix once.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the number of bytes that the strings would take without prefix compression.
    pub(crate) fn uncompressed_bytes(&self) -> usize {
        self.bytes.len() + self.len() * self.prefix_len
    }

    /// Returns the string at the given index.
    pub(crate) fn get(&self, index: usize) -> KeyRef<'_> {
        KeyRef {
            prefix: &self.bytes[..self.prefix_len],
            rest: &self.bytes[self.suffix_range(index)],
        }
    }

    fn start(&self, index: usize) -> usize {
        match index.checked_sub(1) {
            Some(before) => self.ends[before] as usize,
            None => self.prefix_len,
        }
    }

    fn suffix_range(&self, index: usize) -> Range<usize> {
        self.start(index)..self.ends[index] as usize
    }

    /// Searches for a string. Returns `Ok` with its index, or `Err` with the index where it would be inserted.
    pub(crate) fn search(&self, key: &[u8]) -> Result<usize, usize> {
        let prefix = &self.bytes[..self.prefix_len];
        let Some(rest) = key.strip_prefix(prefix) else {
            return Err(if key < prefix { 0 } else { self.len() });
        };
        let target_head = head(rest);
        let from = self.partition_point(|head| head < target_head);
        if self.heads.get(from) != Some(&target_head) {
            return Err(from);
        }
        // The first string whose four-byte head matches is usually the one being searched for.
        let (mut from, mut to) = match self.bytes[self.suffix_range(from)].cmp(rest) {
            Ordering::Less => (from + 1, self.partition_point(|head| head <= target_head)),
            Ordering::Equal => return Ok(from),
            Ordering::Greater => return Err(from),
        };
        while from < to {
            let middle = from + (to - from) / 2;
            match self.bytes[self.suffix_range(middle)].cmp(rest) {
                Ordering::Less => from = middle + 1,
                Ordering::Equal => return Ok(middle),
                Ordering::Greater => to = middle,
            }
        }
        Err(from)
    }

    /// Returns the number of heads for which `is_before` holds.
    fn partition_point(&self, is_before: impl Fn(u32) -> bool) -> usize {
        if self.len() > MAX_LINEAR_SEARCH_LEN {
            return self.heads.partition_point(|head| is_before(*head));
        }
        let count: u32 = self
            .heads
            .iter()
            .map(|head| u32::from(is_before(*head)))
            .sum();
        count as usize
    }

    /// Returns the index range of the strings between two bounds.
    pub(crate) fn index_range(&self, from: Bound<&[u8]>, to: Bound<&[u8]>) -> Range<usize> {
        let lower_bound = |key| self.search(key).unwrap_or_else(|index| index);
        let upper_bound = |key| {
            self.search(key)
                .map_or_else(|index| index, |index| index + 1)
        };
        let from = match from {
            Bound::Unbounded => 0,
            Bound::Included(key) => lower_bound(key),
            Bound::Excluded(key) => upper_bound(key),
        };
        let to = match to {
            Bound::Unbounded => self.len(),
            Bound::Included(key) => upper_bound(key),
            Bound::Excluded(key) => lower_bound(key),
        };
        from..to.max(from)
    }

    /// Returns the index that splits the list into two halves of about the same size in bytes. If the list has at least
    /// two strings, neither half is empty.
    pub(crate) fn middle(&self) -> usize {
        let half = (self.prefix_len + self.bytes.len()) / 2;
        let index = self.ends.partition_point(|end| (*end as usize) < half);
        index.min(self.len().saturating_sub(1)).max(1)
    }
}

impl PackedKeys {
    /// Inserts a string at the index that [`Self::search`] returned.
    pub(crate) fn insert(&mut self, index: usize, key: &[u8]) {
        if self.len() == 0 {
            self.bytes = key.to_vec();
            self.prefix_len = key.len();
        }
        let shared = common_prefix_len(&self.bytes[..self.prefix_len], key);
        if shared < self.prefix_len {
            self.shorten_prefix(shared);
        }
        let rest = &key[shared..];
        let offset = self.start(index);
        let len = self.bytes.len();
        reserve(&mut self.bytes, rest.len(), MIN_GROWTH_BYTES);
        self.bytes.resize(len + rest.len(), 0);
        self.bytes.copy_within(offset..len, offset + rest.len());
        self.bytes[offset..offset + rest.len()].copy_from_slice(rest);
        insert(&mut self.ends, index, offset as u32);
        for end in &mut self.ends[index..] {
            *end += rest.len() as u32;
        }
        insert(&mut self.heads, index, head(rest));
    }

    fn shorten_prefix(&mut self, new_len: usize) {
        let extra_bytes = self.len() * (self.prefix_len - new_len);
        let mut ends = Vec::with_capacity(self.ends.capacity());
        let mut bytes = Vec::with_capacity(self.bytes.len() + extra_bytes);
        bytes.extend_from_slice(&self.bytes[..new_len]);
        for index in 0..self.len() {
            let start = bytes.len();
            bytes.extend_from_slice(&self.bytes[new_len..self.prefix_len]);
            bytes.extend_from_slice(&self.bytes[self.suffix_range(index)]);
            self.heads[index] = head(&bytes[start..]);
            ends.push(bytes.len() as u32);
        }
        self.bytes = bytes;
        self.prefix_len = new_len;
        self.ends = ends;
    }

    /// Copies the strings at the given ascending indexes into a new list with no spare capacity.
    pub(crate) fn select(&self, indexes: impl Iterator<Item = usize> + Clone) -> PackedKeys {
        let (Some(first), Some(last)) = (indexes.clone().next(), indexes.clone().last()) else {
            return PackedKeys::default();
        };
        // The strings are sorted, so any prefix shared by the first and last is shared by all of them.
        let first = &self.bytes[self.suffix_range(first)];
        let extra_prefix_len = common_prefix_len(first, &self.bytes[self.suffix_range(last)]);
        let suffixes =
            indexes.map(|index| &self.bytes[self.suffix_range(index)][extra_prefix_len..]);
        let prefix_len = self.prefix_len + extra_prefix_len;
        let len = prefix_len + suffixes.clone().map(<[u8]>::len).sum::<usize>();
        let mut bytes = Vec::with_capacity(len);
        let count = suffixes.clone().count();
        let mut ends = Vec::with_capacity(count);
        let mut heads = Vec::with_capacity(count);
        bytes.extend_from_slice(&self.bytes[..self.prefix_len]);
        bytes.extend_from_slice(&first[..extra_prefix_len]);
        for rest in suffixes {
            bytes.extend_from_slice(rest);
            ends.push(bytes.len() as u32);
            heads.push(head(rest));
        }
        PackedKeys {
            bytes,
            prefix_len,
            ends,
            heads,
        }
    }
}

/// Inserts an element, growing a full list by less than [`Vec::insert`] would.
pub(crate) fn insert<T>(list: &mut Vec<T>, index: usize, element: T) {
    reserve(list, 1, MIN_GROWTH_KEYS);
    list.insert(index, element);
}

fn reserve<T>(list: &mut Vec<T>, additional: usize, growth_min: usize) {
    if list.capacity() - list.len() < additional {
        list.reserve_exact(additional.max(list.len() / GROWTH_DIVISOR).max(growth_min));
    }
}

/// Returns the first four bytes of a string as a big-endian number, padded with zeros. If these numbers differ for two
/// strings, they sort in the same order as the strings.
fn head(rest: &[u8]) -> u32 {
    match rest.first_chunk() {
        Some(first) => u32::from_be_bytes(*first),
        None => rest
            .iter()
            .zip([24, 16, 8])
            .map(|(byte, shift)| u32::from(*byte) << shift)
            .sum(),
    }
}

/// Returns the length of the common prefix.
pub(crate) fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn key_strategy() -> impl Strategy<Value = Vec<u8>> {
        let tail = proptest::collection::vec(prop_oneof![Just(0), Just(b'a'), Just(255)], 0..12);
        (
            prop_oneof![Just(""), Just("shared"), Just("shared/longer/")],
            tail,
        )
            .prop_map(|(prefix, tail)| [prefix.as_bytes(), &tail].concat())
    }

    fn to_vecs(keys: &PackedKeys) -> Vec<Vec<u8>> {
        (0..keys.len())
            .map(|index| keys.get(index).to_vec())
            .collect()
    }

    proptest! {
        #[test]
        fn packed_keys_behave_like_a_sorted_set(
            inserted_keys in proptest::collection::vec(key_strategy(), 0..60),
            search_keys in proptest::collection::vec(key_strategy(), 1..20),
        ) {
            let mut keys = PackedKeys::default();
            let mut model = BTreeSet::new();
            for key in inserted_keys {
                let found = keys.search(&key);
                prop_assert_eq!(found.is_ok(), model.contains(&key));
                if let Err(index) = found {
                    keys.insert(index, &key);
                    model.insert(key);
                }
            }
            let model: Vec<_> = model.into_iter().collect();
            prop_assert_eq!(to_vecs(&keys), &model[..]);
            for key in &search_keys {
                prop_assert_eq!(keys.search(key), model.binary_search(key));
            }
            let odd = keys.select((0..keys.len()).filter(|index| index % 2 == 1));
            let expected: Vec<_> = model.iter().skip(1).step_by(2).cloned().collect();
            prop_assert_eq!(to_vecs(&odd), &expected[..]);
            for key in &search_keys {
                prop_assert_eq!(odd.search(key), expected.binary_search(key));
            }
        }
    }
}
