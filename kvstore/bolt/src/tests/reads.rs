//! The bytes read from the disk stay proportional to the rows returned, and partial reads are still verified.

use std::{
    io,
    ops::{Bound, ControlFlow},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use super::{
    engine::{delete, put, rows},
    image_of, without_checksums,
};
use crate::{
    BoltError, Database, Defragmentation, FileView,
    database::{apply, commit_buckets},
    disk::{Disk, MemoryDisk},
    node::{Element, Kind, Node},
    tree::Root,
};

const PAGE: usize = 4096;
const CACHE_BYTES: usize = 16 << 20;
const SMALL: usize = 100;

/// An in-memory file that counts its reads. Clones share the file and the counters.
#[derive(Clone, Default)]
pub(super) struct CountingDisk(Arc<(MemoryDisk, AtomicUsize, AtomicUsize)>, Prefetched);

/// The offsets that have been prefetched. Reading them is free.
type Prefetched = Arc<parking_lot::Mutex<Vec<u64>>>;

/// The reads that an operation made.
#[derive(Debug, PartialEq)]
struct Cost {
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
        (disk.clone(), Database::on(disk, CACHE_BYTES).unwrap())
    }

    fn cost(&self, work: impl FnOnce()) -> Cost {
        let (_, reads, bytes) = &*self.0;
        let before = (reads.load(Relaxed), bytes.load(Relaxed));
        work();
        Cost {
            reads: reads.load(Relaxed) - before.0,
            bytes: bytes.load(Relaxed) - before.1,
        }
    }
}

impl Disk for CountingDisk {
    fn size(&self) -> io::Result<u64> {
        self.0.0.size()
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let (file, reads, bytes) = &*self.0;
        if !self.1.lock().contains(&at) {
            reads.fetch_add(1, Relaxed);
            bytes.fetch_add(buffer.len(), Relaxed);
        }
        file.read(at, buffer)
    }

    fn prefetch(&self, at: u64, _len: u64) {
        self.1.lock().push(at);
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.0.write(at, bytes)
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
fn value_of((key, length): (u32, usize)) -> Vec<u8> {
    vec![key as u8; length]
}

/// Looks up rows together, and checks their values.
fn list(view: &FileView, wanted: &[(u32, usize)]) -> Result<(), BoltError> {
    let keys: Vec<_> = wanted.iter().map(|(key, _)| key.to_be_bytes()).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let mut next = 0;
    view.get_each(b"key", &keys, &mut |index, value| {
        assert!(index == next && value == value_of(wanted[index]));
        next += 1;
        ControlFlow::Continue(())
    })?;
    assert_eq!(next, wanted.len());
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
    assert!(found == [(from.to_vec(), value_of(row))]);
    Ok(())
}

fn get(view: &FileView, row: (u32, usize)) -> Result<(), BoltError> {
    let value = view.get(b"key", &row.0.to_be_bytes())?;
    assert!(value.unwrap() == value_of(row));
    Ok(())
}

/// Bounds the bytes read by point reads, short scans, lists and a full scan. `all` holds every key and value length.
pub(super) fn assert_reads_are_proportional(
    (disk, database): (&CountingDisk, &Database),
    all: &[(u32, usize)],
    what: &str,
) {
    let view = &database.view();
    let leaf_max = |length: usize| (8 * length).max(4 * PAGE);
    // Branches may not be cached yet.
    let branches = 3 * PAGE;
    // An odd step samples both sizes if they alternate.
    for &row in all.iter().step_by((all.len() / 16) | 1) {
        for read in [get, scan_one] {
            let cost = disk.cost(|| read(view, row).unwrap());
            let limit = leaf_max(row.1) + branches;
            assert!(cost.bytes <= limit, "{what}: {row:?}, {cost:?}");
        }
    }
    let mut smaller = all.to_vec();
    smaller.sort_by_key(|row| row.1);
    smaller.truncate(all.len() / 2);
    smaller.sort_unstable();
    let cost = disk.cost(|| list(view, &smaller).unwrap());
    let limit: usize = smaller.iter().map(|row| leaf_max(row.1) + PAGE).sum();
    assert!(cost.bytes <= limit + branches, "{what}: {cost:?}, {limit}");

    let cost = disk.cost(|| assert_eq!(rows(view).len(), all.len()));
    let in_use = database.size_in_use() as usize;
    assert!(cost.bytes <= 2 * in_use, "{what}: {cost:?} of {in_use}");
}

/// Builds a file in which every leaf has `leaf_rows` rows and no checksum. bbolt keeps two to four rows in a leaf,
/// however large they are.
fn file_of_bbolt(all: &[(u32, usize)], leaf_rows: usize) -> Vec<u8> {
    let (_, database) = CountingDisk::open(Vec::new());
    let committed = database.transact(|txn, before| {
        let mut branch = Node::default();
        for rows in all.chunks(leaf_rows) {
            let mut leaf = Node::default();
            for row in rows {
                let key = &row.0.to_be_bytes();
                let value = &value_of(*row);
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
    committed.unwrap();
    without_checksums(image_of(&database.view()))
}

fn alternating(lengths: [usize; 2], pairs: u32) -> Vec<(u32, usize)> {
    (0..2 * pairs).zip(lengths.into_iter().cycle()).collect()
}

#[test]
fn small_rows_are_read_without_their_large_neighbours() {
    for (large, pairs) in [(5000, 60), (20_000, 40), (150_000, 12), (1_400_000, 4)] {
        for lengths in [[SMALL, large], [large, SMALL]] {
            let all = alternating(lengths, pairs);
            let (disk, database) = CountingDisk::open(Vec::new());
            all.chunks(6).for_each(|rows| put(&database, rows.to_vec()));
            let reopened = CountingDisk::open(image_of(&database.view()));
            let files = [
                ("written", (disk, database)),
                ("reopened", reopened),
                ("bbolt, 2 rows", CountingDisk::open(file_of_bbolt(&all, 2))),
                ("bbolt, 4 rows", CountingDisk::open(file_of_bbolt(&all, 4))),
            ];
            for (name, (disk, database)) in &files {
                let what = format!("{lengths:?}, {name}");
                assert_reads_are_proportional((disk, database), &all, &what);

                let (gone, left) = all.split_at(all.len() / 4 * 2);
                delete(database, gone.iter().map(|row| row.0));
                let mut progress = Defragmentation::default();
                while !database.defragment(&mut progress).unwrap() {}
                let what = format!("{what}, defragmented");
                assert_reads_are_proportional((disk, database), left, &what);
            }
        }
    }
}

#[test]
fn a_small_row_in_a_long_leaf_takes_one_read_of_its_own_length() {
    let all = alternating([SMALL, 150_000], 4);
    let (disk, database) = CountingDisk::open(file_of_bbolt(&all, 4));
    let view = &database.view();
    get(view, all[0]).unwrap();
    let cost = disk.cost(|| list(view, &[all[0], all[2], all[6]]).unwrap());
    assert_eq!((cost.reads, cost.bytes), (3, 3 * SMALL));
}

#[test]
fn a_list_takes_no_more_reads_than_a_scan_of_the_same_rows() {
    let uniform = |length, pairs| alternating([length; 2], pairs);
    let mixed = alternating([SMALL, 150_000], 8);
    for all in [
        uniform(SMALL, 5000),
        uniform(1000, 500),
        uniform(30_000, 20),
        mixed,
    ] {
        let (disk, database) = CountingDisk::open(Vec::new());
        put(&database, all.iter().copied());
        let view = &database.view();
        let scanned = disk.cost(|| drop(rows(view)));
        let listed = disk.cost(|| list(view, &all).unwrap());
        assert!(listed.reads <= scanned.reads, "{listed:?} {scanned:?}");
        assert!(listed.bytes <= scanned.bytes, "{listed:?} {scanned:?}");
    }
}

#[test]
fn a_lookup_skips_missing_keys_repeats_duplicates_and_stops_when_told() {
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
fn a_corrupt_value_in_a_long_leaf_is_never_returned() {
    let all = [(1, SMALL), (2, 150_000)];
    for row in all {
        let (disk, database) = CountingDisk::open(Vec::new());
        put(&database, all);
        let view = &database.view();
        let value = value_of((row.0, SMALL));
        let at = image_of(view).windows(SMALL).position(|at| at == value);
        disk.write(at.unwrap() as u64 + 50, &[0xff]).unwrap();
        for outcome in [get(view, row), scan_one(view, row), list(view, &[row])] {
            assert!(matches!(outcome, Err(BoltError::Damaged { .. })), "{row:?}");
        }
    }
}

#[test]
fn an_outline_does_not_outlive_its_leaf() {
    let (_, database) = CountingDisk::open(Vec::new());
    // Leaves with and without an outline take turns on the same pages.
    for round in 0..40 {
        let first = if round % 3 == 0 { 20_000 } else { SMALL };
        let all = [(1, first + round), (2, 40_000 - first)];
        put(&database, all);
        for row in all {
            get(&database.view(), row).unwrap();
        }
    }
}

#[test]
fn a_prefetch_covers_the_leaves_of_its_keys_without_waiting_for_them() {
    let (disk, database) = CountingDisk::open(Vec::new());
    put(&database, (0..20_000).map(|key| (key, SMALL)));
    let view = database.view();
    let wanted = (0..20_000).step_by(200);
    let keys: Vec<_> = wanted.clone().map(u32::to_be_bytes).collect();
    let keys: Vec<&[u8]> = keys.iter().map(|key| &key[..]).collect();
    let cost = disk.cost(|| view.prefetch(b"key", &keys).unwrap());
    assert!(cost.reads < 10, "{cost:?}");
    let cost = disk.cost(|| wanted.for_each(|key| get(&view, (key, SMALL)).unwrap()));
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
        let read = disk.cost(|| delete(&database, (0..3000).step_by(50))).bytes;
        // The file has no free pages, so it grows by what is written.
        let written = database.size() as usize - size;
        let branches = size / 100 + 3 * PAGE;
        let limit = 60 * leaf_pages * PAGE + branches;
        assert!(read.max(written) <= limit, "{length}: {read}, {written}");
        assert!(read <= size * 3 / 10, "{length}: {read} of {size}");
    }
}
