//! A sharded cache of recently used values (approximate LRU).
//!
//! The value for a key must never change, which holds for rows at a revision and for database pages. Each shard
//! approximates LRU with two generations. A hit in the old generation promotes the value to the new one. When the new
//! generation is full, it replaces the old one, which is dropped.
//!
//! Invariant: the total size of the cached values never exceeds the budget, which is divided evenly between the shards.

use std::hash::Hash;

use parking_lot::Mutex;
use rustc_hash::FxHashMap;

/// Number of shards, each with its own lock. A lock is held for only one lookup, so readers on a few cores rarely
/// contend.
const SHARDS: usize = 16;
/// Memory overhead per value, in bytes. It covers the value's slot in a map that is two thirds full (70), the reference
/// counter (32), the row key stored in front of the value (17), and allocator rounding.
const OVERHEAD_BYTES: usize = 128;

/// The key of a cached value.
pub trait Key: Copy + Eq + Hash {
    /// Returns the number that selects the key's shard. Its low bits must be evenly distributed over the keys in use.
    fn spread(self) -> u64;
}

impl Key for u64 {
    fn spread(self) -> u64 {
        self
    }
}

/// A thread-safe cache with bounded memory usage.
pub struct Cache<K, V> {
    shards: Vec<Mutex<Shard<K, V>>>,
}

/// A fast, unkeyed hash is safe here: the store assigns the keys, so clients cannot force collisions.
type Generation<K, V> = FxHashMap<K, V>;

struct Shard<K, V> {
    new: Generation<K, V>,
    old: Generation<K, V>,
    new_bytes: usize,
    /// Half of the shard's budget. The old generation has the other half.
    half_bytes: usize,
}

impl<K: Key, V: Clone + AsRef<[u8]>> Cache<K, V> {
    /// Creates a cache that holds at most `budget_bytes`. A budget of 0 disables caching.
    pub fn new(budget_bytes: usize) -> Self {
        let shard = || {
            Mutex::new(Shard {
                new: Generation::default(),
                old: Generation::default(),
                new_bytes: 0,
                half_bytes: budget_bytes / SHARDS / 2,
            })
        };
        Cache {
            shards: (0..SHARDS).map(|_| shard()).collect(),
        }
    }

    /// Returns the cached value for `key`, if any.
    pub fn get(&self, key: K) -> Option<V> {
        let mut shard = self.shard(key).lock();
        if let Some(value) = shard.new.get(&key) {
            return Some(value.clone());
        }
        let value = shard.old.remove(&key)?;
        let evicted = shard.insert(key, value.clone());
        drop(shard);
        drop(evicted);
        Some(value)
    }

    /// Caches a value, unless it is larger than half of a shard's budget.
    pub fn insert(&self, key: K, value: V) {
        let evicted = self.shard(key).lock().insert(key, value);
        drop(evicted);
    }

    /// Removes a value.
    pub fn remove(&self, key: K) {
        let mut shard = self.shard(key).lock();
        let new = shard.new.remove(&key);
        shard.new_bytes -= new.as_ref().map_or(0, weight);
        let old = shard.old.remove(&key);
        drop(shard);
        drop((new, old));
    }

    fn shard(&self, key: K) -> &Mutex<Shard<K, V>> {
        &self.shards[key.spread() as usize % SHARDS]
    }
}

/// Returns the memory charged for a value. Clones share the bytes, so they are counted only once.
fn weight(value: &impl AsRef<[u8]>) -> usize {
    value.as_ref().len() + OVERHEAD_BYTES
}

impl<K: Key, V: Clone + AsRef<[u8]>> Shard<K, V> {
    /// Inserts a value and returns the evicted generation. Freeing a generation can be slow, so the caller does it
    /// after releasing the lock.
    fn insert(&mut self, key: K, value: V) -> Generation<K, V> {
        let weight = weight(&value);
        let mut evicted = Generation::default();
        if weight > self.half_bytes {
            return evicted;
        }
        if self.new_bytes + weight > self.half_bytes {
            let full = std::mem::take(&mut self.new);
            evicted = std::mem::replace(&mut self.old, full);
            self.new_bytes = 0;
        }
        if self.new.insert(key, value).is_none() {
            self.new_bytes += weight;
        }
        evicted
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn cached_bytes<K>(cache: &Cache<K, Bytes>) -> usize {
        let weigh = |map: &Generation<K, Bytes>| -> usize { map.values().map(weight).sum() };
        let shards = cache.shards.iter().map(Mutex::lock);
        shards
            .map(|shard| weigh(&shard.new) + weigh(&shard.old))
            .sum()
    }

    #[test]
    fn size_never_exceeds_the_budget() {
        let budget = 64 * 1024;
        let cache = Cache::<u64, Bytes>::new(budget);
        for key in 0..10_000 {
            cache.insert(key, vec![0; (key % 500) as usize].into());
            if key % 3 == 0 {
                cache.get(key / 2);
            }
        }
        assert!(cached_bytes(&cache) <= budget);
        assert!(cached_bytes(&cache) > budget / 4);
        assert!(cache.get(9_999).is_some());
        assert!(cache.get(1).is_none());
    }

    #[test]
    fn frequently_read_rows_are_not_evicted() {
        let cache = Cache::<u64, Bytes>::new(64 * 1024);
        let hot = 1;
        cache.insert(hot, "hot".into());
        for key in 2..10_000 {
            cache.insert(key, "cold".into());
            assert!(cache.get(hot).is_some());
        }
    }

    #[test]
    fn removed_rows_are_no_longer_cached_and_free_their_space() {
        let cache = Cache::<u64, Bytes>::new(64 * 1024);
        let page = || Bytes::from(vec![0; 500]);
        (0..128).for_each(|key| cache.insert(key, page()));
        (0..128).for_each(|key| cache.remove(key));
        assert!((0..128).all(|key| cache.get(key).is_none()));
        assert_eq!(cached_bytes(&cache), 0);
        // The space is free again.
        (0..32).for_each(|key| cache.insert(key, page()));
        assert!((0..32).all(|key| cache.get(key).is_some()));
    }

    #[test]
    fn oversized_rows_and_zero_budgets_cache_nothing() {
        let cache = Cache::<u64, Bytes>::new(16 * 1024);
        cache.insert(1, vec![0; 16 * 1024].into());
        assert!(cache.get(1).is_none());
        let disabled = Cache::<u64, Bytes>::new(0);
        disabled.insert(1, "x".into());
        assert_eq!(cached_bytes(&disabled), 0);
    }
}
