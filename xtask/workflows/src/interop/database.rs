//! One database file, changed in turn by our engine and Go's. Each must find the rows of the other.
//!
//! Go's checker runs after each of its commits, ours whenever it opens the file.

pub(super) mod sizes;

use std::{collections::BTreeMap, ops::ControlFlow, path::Path};

use anyhow::{Context, Result, ensure};
use kvstore::bolt::{BoltError, Change, Database, Edit};
use rand::{Rng, SeedableRng, rngs::StdRng};

use crate::{
    go_etcd::{self, GoEtcd},
    workspace,
};

/// Number of turns for each engine.
const TURNS: u64 = 60;
/// Number of our commits in a turn.
const COMMITS: usize = 12;
/// Memory for the page cache, in bytes.
const CACHE_BYTES: usize = 1 << 20;
const VALUE_BYTES_MAX: usize = 30_000;

pub(super) fn alternate(_: &Path, _: &GoEtcd) -> Result<()> {
    let program = go_etcd::build_peer("bolt")?;
    let dir = crate::tempdir()?;
    let path = dir.path().join("db");
    for turn in 0..TURNS {
        let ours = our_turn(&path, turn).with_context(|| format!("our turn {turn}"))?;
        let mut theirs = workspace::program(&program);
        let left = workspace::output_of(theirs.arg(&path).args([turn.to_string(), ours]))
            .with_context(|| format!("Go's turn {turn}"))?;
        let database = Database::open(&path, CACHE_BYTES);
        let found = database
            .and_then(|database| checksum(&database))
            .with_context(|| format!("after Go's turn {turn}"))?;
        ensure!(
            found == left.trim(),
            "after Go's turn {turn} the rows have checksum {found}, not {left}"
        );
    }
    println!("our engine and Go's took {TURNS} turns each on one database file");
    Ok(())
}

/// Commits random changes and returns the checksum of all rows.
fn our_turn(path: &Path, turn: u64) -> Result<String, BoltError> {
    let mut random = StdRng::seed_from_u64(turn);
    let database = Database::open(path, CACHE_BYTES)?;
    for _ in 0..COMMITS {
        let mut keys = Vec::new();
        let view = database.view();
        view.scan(b"key", kvstore::backend::WHOLE, &mut |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        })?;
        let last = keys.last().and_then(|key| key.first_chunk().copied());
        let next = last.map_or(1, |key| u64::from_be_bytes(key) + 1);
        let mut rows: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
        let share = random.random_range(0.0..0.5);
        rows.extend(
            keys.into_iter()
                .filter(|_| random.random_bool(share))
                .map(|key| (key, None)),
        );
        for key in next..next + random.random_range(0..200) {
            let is_long = random.random_ratio(1, 40);
            let len = random.random_range(0..if is_long { VALUE_BYTES_MAX } else { 300 });
            rows.insert(key.to_be_bytes().to_vec(), Some(vec![key as u8; len]));
        }
        let mut small: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        for _ in 0..random.random_range(0..30) {
            let name = format!("row-{}", random.random_range(0..60));
            small.insert(name, vec![1; random.random_range(0..100)]);
        }
        let keys = rows.iter().map(|(key, value)| Change {
            key,
            edit: value.as_deref().map_or(Edit::Delete, Edit::Put),
        });
        let meta = small.iter().map(|(key, value)| Change {
            key: key.as_bytes(),
            edit: Edit::Put(value),
        });
        database.commit(&[(b"key", keys.collect()), (b"meta", meta.collect())])?;
    }
    checksum(&database)
}

/// The checksum of all buckets, by name, and all rows.
fn checksum(database: &Database) -> Result<String, BoltError> {
    let view = database.view();
    let mut sum = 0;
    for name in view.buckets() {
        sum = crc32c::crc32c_append(sum, name);
        view.scan(name, kvstore::backend::WHOLE, &mut |key, value| {
            sum = crc32c::crc32c_append(crc32c::crc32c_append(sum, key), value);
            ControlFlow::Continue(())
        })?;
    }
    Ok(format!("{sum:08x}"))
}
