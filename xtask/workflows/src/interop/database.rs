//! node-bin's storage engine and bbolt take turns modifying one database file. Each must read the rows that the other
//! wrote.
//!
//! bbolt runs its consistency check after each of its commits, and node-bin's engine whenever it opens the file.

pub(super) mod sizes;

use std::{collections::BTreeMap, ops::ControlFlow, path::Path};

use anyhow::{Context, Result, ensure};
use kvstore::bolt::{BoltError, Change, Database, Edit};
use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::{
    go_etcd::{self, GoEtcd},
    workspace,
};

/// Number of rounds. Each engine modifies the file once per round.
const ROUNDS: u64 = 60;
/// Number of commits that node-bin's engine makes per round.
const COMMITS: usize = 12;
/// Memory for the page cache, in bytes.
const CACHE_BYTES: usize = 1 << 20;
const MAX_VALUE_BYTES: usize = 30_000;

pub(super) fn alternate_engines(_: &Path, _: &GoEtcd) -> Result<()> {
    let bbolt_tool = go_etcd::build_peer("bolt")?;
    let dir = crate::tempdir()?;
    let path = dir.path().join("db");
    for round in 0..ROUNDS {
        let local_checksum =
            commit_random_changes(&path, round).with_context(|| format!("our turn {round}"))?;
        let mut bbolt = workspace::new_command(&bbolt_tool);
        let bbolt_checksum =
            workspace::output_of(bbolt.arg(&path).args([round.to_string(), local_checksum]))
                .with_context(|| format!("Go's turn {round}"))?;
        let database = Database::open(&path, CACHE_BYTES);
        let actual = database
            .and_then(|database| checksum(&database))
            .with_context(|| format!("after Go's turn {round}"))?;
        ensure!(
            actual == bbolt_checksum.trim(),
            "after Go's turn {round} the rows have checksum {actual}, not {bbolt_checksum}"
        );
    }
    println!("our engine and Go's took {ROUNDS} turns each on one database file");
    Ok(())
}

/// Commits random changes and returns the checksum of all rows.
fn commit_random_changes(path: &Path, round: u64) -> Result<String, BoltError> {
    let mut rng = StdRng::seed_from_u64(round);
    let database = Database::open(path, CACHE_BYTES)?;
    for _ in 0..COMMITS {
        let mut keys = Vec::new();
        let view = database.view();
        view.scan(b"key", kvstore::backend::ALL_ROWS, &mut |key, _| {
            keys.push(key.to_vec());
            ControlFlow::Continue(())
        })?;
        let last_key = keys.last().and_then(|key| key.first_chunk().copied());
        let next_key = last_key.map_or(1, |key| u64::from_be_bytes(key) + 1);
        let mut rows: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
        let delete_ratio = rng.random_range(0.0..0.5);
        rows.extend(
            keys.into_iter()
                .filter(|_| rng.random_bool(delete_ratio))
                .map(|key| (key, None)),
        );
        for key in next_key..next_key + rng.random_range(0..200) {
            let is_long = rng.random_ratio(1, 40);
            let len = rng.random_range(0..if is_long { MAX_VALUE_BYTES } else { 300 });
            rows.insert(key.to_be_bytes().to_vec(), Some(vec![key as u8; len]));
        }
        let mut meta_rows: BTreeMap<String, Vec<u8>> = BTreeMap::new();
        for _ in 0..rng.random_range(0..30) {
            let name = format!("row-{}", rng.random_range(0..60));
            meta_rows.insert(name, vec![1; rng.random_range(0..100)]);
        }
        let keys = rows.iter().map(|(key, value)| Change {
            key,
            edit: value.as_deref().map_or(Edit::Delete, Edit::Put),
        });
        let meta = meta_rows.iter().map(|(key, value)| Change {
            key: key.as_bytes(),
            edit: Edit::Put(value),
        });
        database.commit(&[(b"key", keys.collect()), (b"meta", meta.collect())])?;
    }
    checksum(&database)
}

/// Returns a checksum over the names and rows of all buckets.
fn checksum(database: &Database) -> Result<String, BoltError> {
    let view = database.view();
    let mut sum = 0;
    for name in view.buckets() {
        sum = crc32c::crc32c_append(sum, name);
        view.scan(name, kvstore::backend::ALL_ROWS, &mut |key, value| {
            sum = crc32c::crc32c_append(crc32c::crc32c_append(sum, key), value);
            ControlFlow::Continue(())
        })?;
    }
    Ok(format!("{sum:08x}"))
}
