//! Crash tests on a disk where any operation can fail. Afterwards, the file must hold the state from either before or
//! after the batch.

use std::{
    assert_matches,
    collections::BTreeMap,
    ops::{Bound::Unbounded, ControlFlow},
};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::simulated::{Fault, SimulatedDisk};
use crate::{BoltError, BucketChanges, Change, Database, Edit, FileView, database};

const BUCKETS: [&[u8]; 3] = [b"key", b"meta", b"other"];

type Rows = BTreeMap<(usize, Vec<u8>), Vec<u8>>;
/// A change to a row of a bucket. A value of `None` deletes the row.
type RandomChange = (usize, Vec<u8>, Option<Vec<u8>>);

/// Generates a batch that resembles the store's: appended rows, some deletes, and overwrites of small rows.
fn random_batch(random: &mut SmallRng, rows: &Rows, next_key: &mut u64) -> Vec<RandomChange> {
    let mut batch = Vec::new();
    for _ in 0..random.random_range(0..8) {
        *next_key += 1;
        let len = match random.random_range(0..10) {
            0 => random.random_range(0..6000),
            1..4 => random.random_range(0..900),
            _ => random.random_range(0..60),
        };
        batch.push((
            0,
            next_key.to_be_bytes().to_vec(),
            Some(vec![*next_key as u8; len]),
        ));
    }
    let delete_probability = random.random_range(0.0..0.4);
    let deletes = rows
        .keys()
        .filter(|_| random.random_bool(delete_probability));
    let mut deletes: Vec<RandomChange> = deletes
        .map(|(bucket, key)| (*bucket, key.clone(), None))
        .collect();
    if random.random_bool(0.6) {
        deletes.truncate(3);
    }
    batch.extend(deletes);
    batch.push((
        1,
        b"consistent_index".to_vec(),
        Some(next_key.to_be_bytes().to_vec()),
    ));
    for _ in 0..random.random_range(0..4) {
        let key = vec![b'k'; random.random_range(1..200)];
        let value = random
            .random_bool(0.7)
            .then(|| vec![7; random.random_range(0..300)]);
        batch.push((2, key, value));
    }
    batch
}

fn apply_to_model(rows: &mut Rows, batch: &[RandomChange]) {
    for (bucket, key, value) in batch {
        match value {
            Some(value) => rows.insert((*bucket, key.clone()), value.clone()),
            None => rows.remove(&(*bucket, key.clone())),
        };
    }
}

fn commit(database: &Database, batch: &[RandomChange]) -> Result<(), BoltError> {
    // A third of the batches are committed in parts, which rewrite each other's pages.
    if batch.len().is_multiple_of(3) {
        return database
            .commit_parts(|write| batch.chunks(4).try_for_each(|part| write(&by_bucket(part))));
    }
    database.commit(&by_bucket(batch))
}

fn by_bucket(batch: &[RandomChange]) -> Vec<BucketChanges<'_>> {
    // If a row changes twice, the later change wins.
    let latest_changes: BTreeMap<_, _> = batch
        .iter()
        .map(|(bucket, key, value)| ((*bucket, &key[..]), value.as_deref()))
        .collect();
    let changes = |target_bucket: usize| {
        let bucket_changes = latest_changes
            .iter()
            .filter(|((bucket, _), _)| *bucket == target_bucket);
        bucket_changes
            .map(|(&(_, key), value)| Change {
                key,
                edit: value.map_or(Edit::Delete, Edit::Put),
            })
            .collect()
    };
    (0..BUCKETS.len())
        .map(|bucket| (BUCKETS[bucket], changes(bucket)))
        .collect()
}

fn read_rows(view: &FileView) -> Rows {
    let mut rows = Rows::new();
    for (number, bucket) in BUCKETS.iter().enumerate() {
        let mut visit = |key: &[u8], value: &[u8]| {
            rows.insert((number, key.to_vec()), value.to_vec());
            ControlFlow::Continue(())
        };
        view.scan(bucket, (Unbounded, Unbounded), &mut visit)
            .unwrap();
    }
    rows
}

struct FaultCounts {
    crashes: u32,
    errors: u32,
    disk_full: u32,
}

/// Repeatedly commits random batches, injects faults and checks the data that survives.
fn run_crash_cycles(seed: u64, page_size: usize, skips_syncs: bool) -> Result<FaultCounts, String> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut counts = FaultCounts {
        crashes: 0,
        errors: 0,
        disk_full: 0,
    };
    let mut rows = Rows::new();
    let mut next_key = 0;
    let mut disk = SimulatedDisk::new(seed << 8, Vec::new());
    database::create(&disk, page_size).unwrap();
    // The state after a commit that failed; it may or may not be on the disk.
    let mut indeterminate: Option<Rows> = None;
    for cycle in 0..30 {
        let database = Database::with_disk(disk.clone(), 64 << 10)
            .map_err(|error| format!("life {cycle}: {error}"))?;
        if skips_syncs {
            disk.skip_every_other_sync();
        }
        let actual = read_rows(&database.view());
        if indeterminate.take().is_some_and(|after| after == actual) {
            rows = actual;
        } else if actual != rows {
            return Err(format!(
                "life {cycle}: {} rows, not {}",
                actual.len(),
                rows.len()
            ));
        }
        let fault = match random.random_range(0..10) {
            0 => Fault::Error,
            1 => Fault::DiskFull,
            _ => Fault::PowerLoss,
        };
        disk.schedule_fault(Some((random.random_range(1..25), fault)));
        let mut pinned: Vec<(FileView, Rows)> = Vec::new();
        for _ in 0..12 {
            let batch = random_batch(&mut random, &rows, &mut next_key);
            let mut after = rows.clone();
            apply_to_model(&mut after, &batch);
            match commit(&database, &batch) {
                Ok(()) => rows = after,
                Err(BoltError::Full) => {
                    counts.disk_full += 1;
                    assert_eq!(read_rows(&database.view()), rows);
                    disk.schedule_fault(None);
                    commit(&database, &batch).map_err(|error| format!("again: {error}"))?;
                    rows = after;
                }
                Err(_) => {
                    assert_matches!(commit(&database, &batch), Err(BoltError::Failed));
                    counts.errors += 1;
                    indeterminate = Some(after);
                    break;
                }
            }
            if random.random_bool(0.2) {
                // Opening a file validates all of it.
                let copy = Database::with_disk(SimulatedDisk::new(0, disk.content()), 0);
                let copy = copy.map_err(|error| format!("life {cycle}, a copy: {error}"))?;
                assert_eq!(read_rows(&copy.view()), rows);
            }
            if random.random_bool(0.3) {
                pinned.push((database.view(), rows.clone()));
            }
            if random.random_bool(0.2) && !pinned.is_empty() {
                pinned.remove(0);
            }
            for (view, expected) in &pinned {
                assert_eq!(&read_rows(view), expected, "a view has changed");
            }
        }
        counts.crashes += 1;
        // The next process may rely on everything it can read, even if the power fails later.
        let disk_after_kill = if random.random_bool(0.4) {
            disk.kill()
        } else {
            None
        };
        disk = disk_after_kill.unwrap_or_else(|| {
            SimulatedDisk::new(seed << 8 | cycle, disk.content_after_power_loss())
        });
    }
    Ok(counts)
}

#[test]
fn commits_are_atomic_across_crashes() {
    let mut total = FaultCounts {
        crashes: 0,
        errors: 0,
        disk_full: 0,
    };
    for seed in 0..360 {
        let page_size = [1024, 4096, 4096, 16384][seed as usize % 4];
        let counts = run_crash_cycles(seed, page_size, false);
        let counts = counts.unwrap_or_else(|error| panic!("seed {seed}: {error}"));
        total.crashes += counts.crashes;
        total.errors += counts.errors;
        total.disk_full += counts.disk_full;
    }
    assert!(total.crashes >= 10_000, "{}", total.crashes);
    assert!(
        total.errors > 5000 && total.disk_full > 100,
        "{} {}",
        total.errors,
        total.disk_full
    );
}

#[test]
fn skipping_the_first_sync_of_a_commit_breaks_crash_safety() {
    let failing_seeds = (0..20).filter(|seed| run_crash_cycles(*seed, 4096, true).is_err());
    assert!(failing_seeds.count() > 10);
}
