//! Random keys from a small set, so that requests often hit the same key.

use bytes::Bytes;
use rand::{RngExt, rngs::SmallRng, seq::IndexedRandom};

/// Keys and range ends. The first two are special: the empty key, and "up to the last key".
const KEYS: [&[u8]; 11] = [
    b"",
    b"\0",
    b"a",
    b"a\0",
    b"aa",
    b"ab",
    b"b",
    b"ba",
    b"c",
    b"\xff",
    b"\xff\xff",
];
/// A random key. One time in ten, the special keys are candidates too.
pub fn random_key(rng: &mut SmallRng) -> Bytes {
    let first_index = if rng.random_ratio(1, 10) { 0 } else { 2 };
    Bytes::from_static(KEYS[first_index..].choose(rng).copied().unwrap_or_default())
}

/// A random range end, which is empty about half of the time.
pub fn random_range_end(rng: &mut SmallRng) -> Bytes {
    let end = if rng.random() { KEYS.choose(rng) } else { None };
    Bytes::from_static(end.copied().unwrap_or_default())
}
