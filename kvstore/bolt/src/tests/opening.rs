//! Opening a file reads it once, prefetches what it reads, and passes the rows of a bucket to a visitor.

use std::{collections::BTreeSet, io, ops::Range, sync::Arc};

use parking_lot::Mutex;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    BULK_REWRITTEN_DB, ETCD_3_4_DB, ETCD_3_6_SNAPSHOT, Rows,
    engine::{delete, put, rows},
    read_all, read_snapshot,
};
use crate::{
    BoltError, Database, UncheckedDatabase,
    disk::{Disk, MemoryDisk},
};

const PAGE_SIZE: u64 = 4096;

/// A file without a page cache: a prefetched page is only kept until it is read.
struct ColdDisk {
    file: MemoryDisk,
    unreadable_page: Option<u64>,
    stats: Arc<Mutex<IoStats>>,
}

#[derive(Default)]
struct IoStats {
    prefetched: BTreeSet<u64>,
    prefetched_max: usize,
    /// Bytes that came from the disk.
    bytes: u64,
    /// Reads that had to wait for the disk.
    waits: u64,
}

fn pages(offset: u64, len: u64) -> Range<u64> {
    offset / PAGE_SIZE..(offset + len).div_ceil(PAGE_SIZE)
}

impl Disk for ColdDisk {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut stats = self.stats.lock();
        let pages = pages(offset, buffer.len() as u64);
        if self
            .unreadable_page
            .is_some_and(|page| pages.contains(&page))
        {
            return Err(io::Error::other("bad sector"));
        }
        let missed = pages.filter(|page| !stats.prefetched.remove(page)).count();
        stats.bytes += missed as u64 * PAGE_SIZE;
        stats.waits += u64::from(missed > 0);
        self.file.read(offset, buffer)
    }

    fn prefetch(&self, offset: u64, len: u64) {
        let mut stats = self.stats.lock();
        stats.bytes += len;
        stats.prefetched.extend(pages(offset, len));
        stats.prefetched_max = stats.prefetched_max.max(stats.prefetched.len());
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write(offset, bytes)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }

    fn reserve(&self, len: u64) -> io::Result<()> {
        self.file.reserve(len)
    }

    fn truncate(&self, len: u64) -> io::Result<()> {
        self.file.truncate(len)
    }
}

fn open_cold(
    content: &[u8],
    bucket: &[u8],
    unreadable_page: Option<u64>,
) -> Result<(Rows, IoStats), BoltError> {
    let stats = Arc::<Mutex<IoStats>>::default();
    let mut rows = Vec::new();
    let disk = ColdDisk {
        file: MemoryDisk::new(content.to_vec()),
        unreadable_page,
        stats: stats.clone(),
    };
    let mut visit = |key: &[u8], value: &[u8]| rows.push((key.to_vec(), value.to_vec()));
    UncheckedDatabase::with_disk(disk, 0)?.check_with(bucket, &mut visit)?;
    Ok((rows, std::mem::take(&mut *stats.lock())))
}

fn empty_database() -> Database {
    Database::with_disk(MemoryDisk::default(), 1 << 20).unwrap()
}

#[test]
fn every_row_of_the_chosen_bucket_is_visited_in_order() {
    for file in [ETCD_3_4_DB, ETCD_3_6_SNAPSHOT, BULK_REWRITTEN_DB] {
        for (bucket, expected) in read_all(file).unwrap() {
            assert!(open_cold(file, &bucket, None).unwrap().0 == expected);
        }
        assert_eq!(open_cold(file, b"absent", None).unwrap().0, []);
    }
}

#[test]
fn opening_a_fragmented_file_prefetches_it_and_reads_it_once() {
    for (lengths, count) in [(1200..1201, 12_000), (0..30_000, 1000)] {
        let database = empty_database();
        let mut random = SmallRng::seed_from_u64(1);
        let mut live_keys = Vec::new();
        let mut next_key = 0;
        for _ in 0..8 {
            let new_keys = next_key..next_key + count - live_keys.len() as u32;
            next_key = new_keys.end;
            live_keys.extend(new_keys.clone());
            put(
                &database,
                new_keys.map(|key| (key, random.random_range(lengths.clone()))),
            );
            delete(
                &database,
                live_keys.extract_if(.., |_| random.random_bool(0.04)),
            );
        }
        let (visited, stats) = open_cold(&read_snapshot(&database.view()), b"key", None).unwrap();
        assert!(visited == rows(&database.view()));
        let bytes_read = stats.bytes;
        let size = database.size();
        assert!(bytes_read <= size * 102 / 100, "{bytes_read} of {size}");
        assert!(stats.waits <= 16, "{}", stats.waits);
        assert!(stats.prefetched_max as u64 * PAGE_SIZE <= 11 << 20);
    }
}

#[test]
fn most_of_a_sparse_file_is_not_read() {
    let database = empty_database();
    put(&database, (0..8000).map(|key| (key, 4000)));
    delete(&database, (0..8000).filter(|key| key % 40 != 0));
    let (visited, stats) = open_cold(&read_snapshot(&database.view()), b"key", None).unwrap();
    assert_eq!(visited.len(), 200);
    assert!(stats.bytes < database.size() / 3, "{}", stats.bytes);
}

#[test]
fn a_bad_sector_only_matters_in_a_page_that_is_in_use() {
    let database = empty_database();
    put(&database, (1..40).map(|key| (key, 4000)));
    delete(&database, 10..20);
    let snapshot = read_snapshot(&database.view());
    for (content, page) in snapshot.chunks(PAGE_SIZE as usize).zip(0..).skip(2) {
        let is_free = content.iter().all(|byte| *byte == 0);
        match open_cold(&snapshot, b"key", Some(page)) {
            Ok((visited, _)) => assert!(is_free && visited.len() == 29, "page {page}"),
            Err(error) => assert!(!is_free && matches!(error, BoltError::Io(_)), "page {page}"),
        }
    }
}

#[test]
fn opening_leaves_the_cache_empty() {
    let database = empty_database();
    put(&database, (0..1000).map(|key| (key, 4000)));
    let reopened =
        Database::with_disk(MemoryDisk::new(read_snapshot(&database.view())), 64 << 20).unwrap();
    assert!((0..reopened.size() / PAGE_SIZE).all(|page| reopened.file.cache.get(page).is_none()));
}
