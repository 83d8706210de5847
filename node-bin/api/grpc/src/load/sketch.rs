//! A weighted, mergeable Misra-Gries heavy-hitters sketch.
//!
//! It has the same error bound as Space-Saving, but never attributes one key's load to another. When the sketch is
//! full, it evicts all but its heaviest keys, and deducts the largest evicted credit from those that remain.
//!
//! Invariant: for every key, `credit <= counted weight <= true weight <= credit + error`, where an absent key has no
//! credit. Each deduction is taken from more than [`SEALED_KEYS`] keys, so `error` is at most 1/65 of the total weight.

use std::{cmp::Reverse, hash::Hash};

use kvstore::pb::nodebinpb::Counts;
use rustc_hash::FxHashMap;

/// Maximum number of keys in a sketch. A hash table grows when it is 7/8 full.
pub(super) const MAX_KEYS: usize = 512 / 8 * 7;
/// Number of keys that survive when the sketch is full.
const SURVIVORS: usize = 128;
/// Maximum number of keys in a sealed sketch.
const SEALED_KEYS: usize = 64;

#[derive(Clone)]
pub(crate) struct Sketch<K> {
    counters: FxHashMap<K, Counter>,
    /// Empty between evictions, which reuse it because they run under a shared lock.
    buffer: Vec<(K, Counter)>,
    error: u64,
}

/// A sketch that has been reduced for storage.
pub(super) struct SealedSketch<K> {
    pub counters: Box<[(K, Counter)]>,
    error: u64,
}

#[derive(Clone, Copy)]
pub(super) struct Counter {
    /// Everything that was added since the key last entered the sketch.
    counts: Counts,
    /// The weight in `counts`, less all deductions.
    credit: u64,
}

impl<K: Copy + Eq + Hash> Sketch<K> {
    pub(super) fn new() -> Sketch<K> {
        Sketch {
            counters: FxHashMap::default(),
            buffer: Vec::new(),
            error: 0,
        }
    }

    pub(super) fn add(&mut self, key: &K, counts: Counts) {
        let credit = counts.weight;
        self.add_counter(key, Counter { counts, credit });
    }

    pub(super) fn merge(&mut self, other: &SealedSketch<K>) {
        self.error += other.error;
        for (key, counter) in &other.counters {
            self.add_counter(key, *counter);
        }
    }

    pub(super) fn seal(mut self) -> SealedSketch<K> {
        // Copy the counters, because shrinking an allocation need not release any memory.
        let counters = self.take_heaviest(SEALED_KEYS).as_slice().into();
        SealedSketch {
            counters,
            error: self.error,
        }
    }

    /// Returns the heaviest keys with their counts, and the error.
    pub(crate) fn into_heaviest(mut self) -> (impl Iterator<Item = (K, Counts)>, u64) {
        let heaviest = self.take_heaviest(SURVIVORS).into_iter();
        (
            heaviest.map(|(key, counter)| (key, counter.counts)),
            self.error,
        )
    }

    fn add_counter(&mut self, key: &K, delta: Counter) {
        if let Some(counter) = self.counters.get_mut(key) {
            counter.counts += delta.counts;
            counter.credit += delta.credit;
            return;
        }
        if self.counters.len() == MAX_KEYS {
            let mut survivors = self.take_heaviest(SURVIVORS);
            self.counters.extend(survivors.drain(..));
            self.buffer = survivors;
        }
        self.counters.insert(*key, delta);
        debug_assert!(self.counters.capacity() <= MAX_KEYS);
    }

    /// Empties the sketch, and returns the `count` keys with the most credit.
    fn take_heaviest(&mut self, count: usize) -> Vec<(K, Counter)> {
        let mut counters = std::mem::take(&mut self.buffer);
        counters.extend(self.counters.drain());
        if counters.len() > count {
            counters.select_nth_unstable_by_key(count, |(_, counter)| Reverse(counter.credit));
            let deduction = counters[count].1.credit;
            counters.truncate(count);
            for (_, counter) in &mut counters {
                counter.credit -= deduction;
            }
            self.error += deduction;
        }
        counters
    }
}
