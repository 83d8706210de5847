//! Compares the index with a plain sorted map of the same histories: memory and time per operation.
//!
//! `cargo test --release -p kvstore --lib index_benchmark -- --ignored --nocapture`

use std::{collections::BTreeMap, fs, hint::black_box, time::Instant};

use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::SliceRandom};

use super::Tree;
use crate::mvcc::{
    Revision,
    history::{History, RowShape, placeholder_shape},
};

const KEYS: usize = 1_000_000;

/// The operations that are compared.
trait Map: Default {
    fn put(&mut self, key: &[u8], revision: Revision);
    fn lookup(&self, key: &[u8]) -> Option<Revision>;
}

impl Map for Tree {
    fn put(&mut self, key: &[u8], revision: Revision) {
        Tree::put(self, key, revision, placeholder_shape);
    }

    fn lookup(&self, key: &[u8]) -> Option<Revision> {
        self.find(key, |block, position| block.at_rev(position, i64::MAX))?
    }
}

impl Map for BTreeMap<Box<[u8]>, History> {
    fn put(&mut self, key: &[u8], revision: Revision) {
        if let Some(history) = self.get_mut(key) {
            history.put(revision, placeholder_shape);
        } else {
            self.insert(key.into(), History::created(revision, RowShape::default()));
        }
    }

    fn lookup(&self, key: &[u8]) -> Option<Revision> {
        self.get(key)?.at_rev(i64::MAX)
    }
}

fn resident_bytes() -> f64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.unwrap().trim().strip_suffix(" kB").unwrap();
    kib.parse::<f64>().unwrap() * 1024.0
}

fn measure<M: Map>(name: &str, keys: &[Vec<u8>]) {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut map = M::default();
    let mut main = 1;
    let mut nanos_per_op = |map: &mut M, step: &mut dyn FnMut(&mut M, i64)| {
        let started = Instant::now();
        for _ in keys {
            main += 1;
            step(map, main);
        }
        started.elapsed().as_nanos() as usize / keys.len()
    };
    let before = resident_bytes();
    let mut remaining_keys = keys.iter();
    let create = nanos_per_op(&mut map, &mut |map, main| {
        map.put(remaining_keys.next().unwrap(), Revision::new(main, 0));
    });
    let bytes = (resident_bytes() - before) / keys.len() as f64;
    let lookup = nanos_per_op(&mut map, &mut |map, _| {
        black_box(map.lookup(&keys[rng.random_range(0..keys.len())]));
    });
    let update = nanos_per_op(&mut map, &mut |map, main| {
        map.put(
            &keys[rng.random_range(0..keys.len())],
            Revision::new(main, 0),
        );
    });
    println!(
        "{name:<12} {bytes:>4.0} bytes a key; put of a new key {create} ns, of an old one {update} ns; lookup {lookup} ns"
    );
}

#[test]
#[ignore = "a measurement, to be run alone and optimised"]
fn index_benchmark() {
    let mut rng = SmallRng::seed_from_u64(2);
    let pod_key = |n| {
        format!(
            "/registry/pods/namespace-{:03}/pod-{:08x}",
            n % 100,
            n * 7919
        )
    };
    let mut keys: Vec<Vec<u8>> = (0..KEYS).map(|n| pod_key(n).into_bytes()).collect();
    keys.shuffle(&mut rng);
    measure::<BTreeMap<Box<[u8]>, History>>("sorted map", &keys);
    measure::<Tree>("blocks", &keys);
}
