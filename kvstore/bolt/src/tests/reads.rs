//! The bytes read from the disk stay proportional to the rows returned, and partial reads are still verified.

use std::{
    assert_matches, io,
    ops::{Bound, ControlFlow},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use super::{
    engine::{delete, put, rows},
    read_snapshot, without_checksums,
};
use crate::{
    BoltError, Database, Defragmentation, FileView,
    database::{apply, commit_buckets},
    disk::{Disk, MemoryDisk},
    node::{Element, Kind, Node},
    tree::Root,
};

const PAGE_SIZE: usize = 4096;
const CACHE_BYTES: usize = 16 << 20;
const SMALL_VALUE_BYTES: usize = 100;

/// An in-memory file that counts its reads. Clones share the file and the counters.
#[derive(Clone, Default)]
pub(super) struct CountingDisk(Arc<(MemoryDisk, AtomicUsize, AtomicUsize)>, Prefetched);

/// The offsets that have been prefetched. Reading them is free.
type Prefetched = Arc<parking_lot::Mutex<Vec<u64>>>;

/// The reads that an operation made.
#[derive(Debug, PartialEq)]
struct ReadCost {
    reads: usize,
    bytes: usize,
}

impl CountingDisk {
    /// Opens a database on a new disk with this content, which may be empty.
    pub(super) fn open(content: Vec<u8>) -> (CountingDisk, Database) {
        let disk = CountingDisk(
            Arc::new((MemoryDisk::new(content), 0.into(), 0.into())),
            Arc::default(),
        );
        (
            disk.clone(),
            Database::with_disk(disk, CACHE_BYTES).unwrap(),
        )
    }

    fn measure_reads(&self, work: impl FnOnce()) -> ReadCost {
        let (_, reads, bytes) = &*self.0;
        let before = (reads.load(Relaxed), bytes.load(Relaxed));
        work();
        ReadCost {
            reads: reads.load(Relaxed) - before.0,
            bytes: bytes.load(Relaxed) - before.1,
        }
    }
}

impl Disk for CountingDisk {
    fn size(&self) -> io::Result<u64> {
        self.0.0.size()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let (file, reads, bytes) = &*self.0;
        if !self.1.lock().contains(&offset) {
            reads.fetch_add(1, Relaxed);
            bytes.fetch_add(buffer.len(), Relaxed);
        }
        file.read(offset, buffer)
    }

    fn prefetch(&self, offset: u64, _len: u64) {
        self.1.lock().push(offset);
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.0.write(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.0.0.reserve(len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.0.0.truncate(len)
    }
}

/// The value that [`put`] writes.
fn expected_value((key, length): (u32, usize)) -> Vec<u8> {
    vec![key as u8; length]
}

/// Looks up the rows in a single `get_each` call, and checks their values.
fn list(view: &FileView, expected_rows: &[(u32, usize)]) -> Result<(), BoltError> {
    let keys: Vec<_> = expected_rows
        .iter()
        .map(|(key, _)| key.to_be_bytes())
        .collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let mut next = 0;
    view.get_each(b"key", &keys, &mut |index, value| {
        assert!(index == next && value == expected_value(expected_rows[index]));
        next += 1;
        ControlFlow::Continue(())
    })?;
    assert_eq!(next, expected_rows.len());
    Ok(())
}

/// Scans the range that holds only this row, and checks its value.
fn scan_one(view: &FileView, row: (u32, usize)) -> Result<(), BoltError> {
    let from = row.0.to_be_bytes();
    let to = (row.0 + 1).to_be_bytes();
    let mut found = Vec::new();
    let range = (Bound::Included(&from[..]), Bound::Excluded(&to[..]));
    view.scan(b"key", range, &mut |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    })?;
    assert!(found == [(from.to_vec(), expected_value(row))]);
    Ok(())
}

fn get(view: &FileView, row: (u32, usize)) -> Result<(), BoltError> {
    let value = view.get(b"key", &row.0.to_be_bytes())?;
    assert!(value.unwrap() == expected_value(row));
    Ok(())
}

/// Asserts upper bounds on the bytes read by point reads, short scans, lists and a full scan. `all_rows` holds every
/// key and value length.
pub(super) fn assert_reads_are_proportional(
    disk: &CountingDisk,
    database: &Database,
    all_rows: &[(u32, usize)],
    case: &str,
) {
    let view = &database.view();
    let max_leaf_bytes = |length: usize| (8 * length).max(4 * PAGE_SIZE);
    // Branches may not be cached yet.
    let branch_bytes = 3 * PAGE_SIZE;
    // An odd step samples both sizes if they alternate.
    for &row in all_rows.iter().step_by((all_rows.len() / 16) | 1) {
        for read in [get, scan_one] {
            let cost = disk.measure_reads(|| read(view, row).unwrap());
            let limit = max_leaf_bytes(row.1) + branch_bytes;
            assert!(cost.bytes <= limit, "{case}: {row:?}, {cost:?}");
        }
    }
    let mut smaller_rows = all_rows.to_vec();
    smaller_rows.sort_by_key(|row| row.1);
    smaller_rows.truncate(all_rows.len() / 2);
    smaller_rows.sort_unstable();
    let cost = disk.measure_reads(|| list(view, &smaller_rows).unwrap());
    let limit: usize = smaller_rows
        .iter()
        .map(|row| max_leaf_bytes(row.1) + PAGE_SIZE)
        .sum();
    assert!(
        cost.bytes <= limit + branch_bytes,
        "{case}: {cost:?}, {limit}"
    );

    let cost = disk.measure_reads(|| assert_eq!(rows(view).len(), all_rows.len()));
    let in_use = database.size_in_use() as usize;
    assert!(cost.bytes <= 2 * in_use, "{case}: {cost:?} of {in_use}");
}

/// Builds a file in which every leaf has `leaf_rows` rows and no checksum. bbolt keeps two to four rows in a leaf,
/// however large they are.
fn bbolt_style_file(all_rows: &[(u32, usize)], leaf_rows: usize) -> Vec<u8> {
    let (_, database) = CountingDisk::open(Vec::new());
    let result = database.transact(|txn, before| {
        let mut branch = Node::default();
        for rows in all_rows.chunks(leaf_rows) {
            let mut leaf = Node::default();
            for row in rows {
                let key = &row.0.to_be_bytes();
                let value = &expected_value(*row);
                let kind = Kind::Row;
                leaf.push(Element { key, value, kind });
            }
            branch.push(Element {
                key: leaf.first_key(),
                value: &[],
                kind: Kind::Child(txn.write(&leaf)?),
            });
        }
        let mut buckets = apply(txn, before, &[(b"key", Vec::new())])?;
        buckets[0].root = Root::Tree(txn.write(&branch)?);
        commit_buckets(txn, buckets).map(Some)
    });
    result.unwrap();
    without_checksums(read_snapshot(&database.view()))
}

fn alternating(lengths: [usize; 2], pairs: u32) -> Vec<(u32, usize)> {
    (0..2 * pairs).zip(lengths.into_iter().cycle()).collect()
}

#[test]
fn small_rows_are_read_without_their_large_neighbours() {
    for (large, pairs) in [(5000, 60), (20_000, 40), (150_000, 12), (1_400_000, 4)] {
        for lengths in [[SMALL_VALUE_BYTES, large], [large, SMALL_VALUE_BYTES]] {
            let all_rows = alternating(lengths, pairs);
            let (disk, database) = CountingDisk::open(Vec::new());
            all_rows
                .chunks(6)
                .for_each(|rows| put(&database, rows.to_vec()));
            let reopened = CountingDisk::open(read_snapshot(&database.view()));
            let files = [
                ("written", (disk, database)),
                ("reopened", reopened),
                (
                    "bbolt, 2 rows",
                    CountingDisk::open(bbolt_style_file(&all_rows, 2)),
                ),
                (
                    "bbolt, 4 rows",
                    CountingDisk::open(bbolt_style_file(&all_rows, 4)),
                ),
            ];
            for (name, (disk, database)) in &files {
                let case = format!("{lengths:?}, {name}");
                assert_reads_are_proportional(disk, database, &all_rows, &case);

                let (deleted, remaining) = all_rows.split_at(all_rows.len() / 4 * 2);
                delete(database, deleted.iter().map(|row| row.0));
                let mut progress = Defragmentation::default();
                while !database.defragment(&mut progress).unwrap() {}
                let case = format!("{case}, defragmented");
                assert_reads_are_proportional(disk, database, remaining, &case);
            }
        }
    }
}

#[test]
fn reading_a_small_row_in_a_long_leaf_reads_only_its_value() {
    let all_rows = alternating([SMALL_VALUE_BYTES, 150_000], 4);
    let (disk, database) = CountingDisk::open(bbolt_style_file(&all_rows, 4));
    let view = &database.view();
    get(view, all_rows[0]).unwrap();
    let cost = disk.measure_reads(|| list(view, &[all_rows[0], all_rows[2], all_rows[6]]).unwrap());
    assert_eq!((cost.reads, cost.bytes), (3, 3 * SMALL_VALUE_BYTES));
}

#[test]
fn a_multi_key_lookup_takes_no_more_disk_reads_than_a_scan_of_the_same_rows() {
    let uniform = |length, pairs| alternating([length; 2], pairs);
    let mixed = alternating([SMALL_VALUE_BYTES, 150_000], 8);
    for all_rows in [
        uniform(SMALL_VALUE_BYTES, 5000),
        uniform(1000, 500),
        uniform(30_000, 20),
        mixed,
    ] {
        let (disk, database) = CountingDisk::open(Vec::new());
        put(&database, all_rows.iter().copied());
        let view = &database.view();
        let scan_cost = disk.measure_reads(|| drop(rows(view)));
        let list_cost = disk.measure_reads(|| list(view, &all_rows).unwrap());
        assert!(
            list_cost.reads <= scan_cost.reads,
            "{list_cost:?} {scan_cost:?}"
        );
        assert!(
            list_cost.bytes <= scan_cost.bytes,
            "{list_cost:?} {scan_cost:?}"
        );
    }
}

#[test]
fn a_lookup_skips_missing_keys_repeats_duplicates_and_stops_on_break() {
    for length in [10, 3000, 50_000] {
        let (_, database) = CountingDisk::open(Vec::new());
        put(
            &database,
            (1..9).map(|n| (2 * n, [5, length][n as usize % 2])),
        );
        let keys = [0u32, 2, 3, 4, 4, 9, 12, 16, 17].map(u32::to_be_bytes);
        let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
        let expected = [(1, 2), (3, 4), (4, 4), (6, 12), (7, 16)];
        for limit in 1..=expected.len() + 1 {
            let mut found = Vec::new();
            let mut visit = |index, value: &[u8]| {
                found.push((index, value[0]));
                if found.len() == limit {
                    return ControlFlow::Break(());
                }
                ControlFlow::Continue(())
            };
            database.view().get_each(b"key", &keys, &mut visit).unwrap();
            assert_eq!(found, expected[..limit.min(expected.len())]);
        }
    }
}

#[test]
fn a_corrupt_value_in_a_leaf_with_overflow_pages_is_never_returned() {
    let all_rows = [(1, SMALL_VALUE_BYTES), (2, 150_000)];
    for row in all_rows {
        let (disk, database) = CountingDisk::open(Vec::new());
        put(&database, all_rows);
        let view = &database.view();
        let value = expected_value((row.0, SMALL_VALUE_BYTES));
        let offset = read_snapshot(view)
            .windows(SMALL_VALUE_BYTES)
            .position(|window| window == value);
        disk.write(offset.unwrap() as u64 + 50, &[0xff]).unwrap();
        for outcome in [get(view, row), scan_one(view, row), list(view, &[row])] {
            assert_matches!(outcome, Err(BoltError::Damaged { .. }));
        }
    }
}

#[test]
fn cached_value_offsets_are_evicted_when_their_leaf_is_freed() {
    let (_, database) = CountingDisk::open(Vec::new());
    // Leaves with and without a leaf index alternately occupy the same pages.
    for round in 0..40 {
        let first_len = if round % 3 == 0 {
            20_000
        } else {
            SMALL_VALUE_BYTES
        };
        let all_rows = [(1, first_len + round), (2, 40_000 - first_len)];
        put(&database, all_rows);
        for row in all_rows {
            get(&database.view(), row).unwrap();
        }
    }
}

#[test]
fn prefetch_hints_the_leaves_of_all_keys_without_blocking_on_reads() {
    let (disk, database) = CountingDisk::open(Vec::new());
    put(&database, (0..20_000).map(|key| (key, SMALL_VALUE_BYTES)));
    let view = database.view();
    let key_numbers = (0..20_000).step_by(200);
    let keys: Vec<_> = key_numbers.clone().map(u32::to_be_bytes).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let cost = disk.measure_reads(|| view.prefetch(b"key", &keys).unwrap());
    assert!(cost.reads < 10, "{cost:?}");
    let cost = disk.measure_reads(|| {
        key_numbers.for_each(|key| get(&view, (key, SMALL_VALUE_BYTES)).unwrap())
    });
    assert_eq!(cost.reads, 0);
}

#[test]
fn scattered_deletes_rewrite_few_of_their_neighbours() {
    for (length, leaf_pages) in [
        (300, 1),
        (760, 1),
        (1080, 2),
        (1250, 1),
        // The remaining row is merged with a sibling.
        (1900, 2),
        (3900, 1),
    ] {
        let (disk, database) = CountingDisk::open(Vec::new());
        put(&database, (0..3000).map(|key| (key, length)));
        let size = database.size() as usize;
        let bytes_read = disk
            .measure_reads(|| delete(&database, (0..3000).step_by(50)))
            .bytes;
        // The file has no free pages, so it grows by what is written.
        let bytes_written = database.size() as usize - size;
        let branch_bytes = size / 100 + 3 * PAGE_SIZE;
        let limit = 60 * leaf_pages * PAGE_SIZE + branch_bytes;
        assert!(
            bytes_read.max(bytes_written) <= limit,
            "{length}: {bytes_read}, {bytes_written}"
        );
        assert!(
            bytes_read <= size * 3 / 10,
            "{length}: {bytes_read} of {size}"
        );
    }
}

#[test]
fn only_the_leaves_of_scattered_rows_are_cached() {
    let (disk, database) = CountingDisk::open(Vec::new());
    let all_rows: Vec<_> = (0..5000).map(|key| (key, SMALL_VALUE_BYTES)).collect();
    put(&database, all_rows.iter().copied());
    let view = database.view();
    let cost = |rows: &[_]| disk.measure_reads(|| list(&view, rows).unwrap()).bytes;
    cost(&all_rows);
    assert!(cost(&all_rows) > all_rows.len() * SMALL_VALUE_BYTES);
    let scattered: Vec<_> = all_rows.iter().copied().step_by(100).collect();
    assert!(cost(&scattered) > 40 * PAGE_SIZE);
    assert_eq!(cost(&scattered), 0);
}

#[test]
fn a_cached_leaf_is_never_returned_for_a_reused_page_or_another_page_in_its_slot() {
    for cache_pages in [3, 4000] {
        let database = Database::with_disk(MemoryDisk::default(), cache_pages * PAGE_SIZE).unwrap();
        for round in 0..20 {
            let all_rows: Vec<_> = (0..2000).map(|key| (key, 50 + round)).collect();
            let scattered: Vec<_> = all_rows.iter().copied().step_by(97).collect();
            put(&database, all_rows);
            let view = database.view();
            (0..2).for_each(|_| list(&view, &scattered).unwrap());
        }
    }
}

#[test]
fn a_large_lookup_evicts_no_leaf() {
    let disk = CountingDisk::default();
    let database = Database::with_disk(disk.clone(), 400 * PAGE_SIZE).unwrap();
    let all_rows: Vec<_> = (0..60_000).map(|key| (key, SMALL_VALUE_BYTES)).collect();
    put(&database, all_rows.iter().copied());
    let view = database.view();
    let cost = |rows: &[_]| disk.measure_reads(|| list(&view, rows).unwrap()).bytes;
    let hot: Vec<_> = all_rows[..2000].iter().copied().step_by(200).collect();
    cost(&hot);
    let large: Vec<_> = all_rows.chunks(100).step_by(3).flatten().copied().collect();
    assert!(cost(&large) > 400 * PAGE_SIZE);
    assert_eq!(cost(&hot), 0);
}
