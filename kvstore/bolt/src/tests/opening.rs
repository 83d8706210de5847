//! Opening a file reads it once, prefetches what it reads, and passes on the rows of a bucket.

use std::{collections::BTreeSet, io, ops::Range, sync::Arc};

use parking_lot::Mutex;
use rand::{Rng, SeedableRng, rngs::SmallRng};

use super::{
    BULK, GO_3_4, GO_3_6, Rows,
    engine::{delete, put, rows},
    image_of, read_all,
};
use crate::{
    BoltError, Database, UncheckedDatabase,
    disk::{Disk, MemoryDisk},
};

const PAGE: u64 = 4096;

/// A file without a page cache: a prefetched page is only kept until it is read.
struct ColdDisk {
    file: MemoryDisk,
    unreadable: Option<u64>,
    traffic: Arc<Mutex<Traffic>>,
}

#[derive(Default)]
struct Traffic {
    prefetched: BTreeSet<u64>,
    prefetched_max: usize,
    /// Bytes that came from the disk.
    bytes: u64,
    /// Reads that had to wait for the disk.
    waits: u64,
}

fn pages(at: u64, len: u64) -> Range<u64> {
    at / PAGE..(at + len).div_ceil(PAGE)
}

impl Disk for ColdDisk {
    fn size(&self) -> io::Result<u64> {
        self.file.size()
    }

    fn read(&self, at: u64, buffer: &mut [u8]) -> io::Result<()> {
        let mut traffic = self.traffic.lock();
        let pages = pages(at, buffer.len() as u64);
        if self.unreadable.is_some_and(|page| pages.contains(&page)) {
            return Err(io::Error::other("bad sector"));
        }
        let missed = pages
            .filter(|page| !traffic.prefetched.remove(page))
            .count();
        traffic.bytes += missed as u64 * PAGE;
        traffic.waits += u64::from(missed > 0);
        self.file.read(at, buffer)
    }

    fn prefetch(&self, at: u64, len: u64) {
        let mut traffic = self.traffic.lock();
        traffic.bytes += len;
        traffic.prefetched.extend(pages(at, len));
        traffic.prefetched_max = traffic.prefetched_max.max(traffic.prefetched.len());
    }

    fn write(&self, at: u64, bytes: &[u8]) -> io::Result<()> {
        self.file.write(at, bytes)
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
    unreadable: Option<u64>,
) -> Result<(Rows, Traffic), BoltError> {
    let traffic = Arc::<Mutex<Traffic>>::default();
    let mut rows = Vec::new();
    let disk = ColdDisk {
        file: MemoryDisk::new(content.to_vec()),
        unreadable,
        traffic: traffic.clone(),
    };
    let mut visit = |key: &[u8], value: &[u8]| rows.push((key.to_vec(), value.to_vec()));
    UncheckedDatabase::on(disk, 0)?.check_with(bucket, &mut visit)?;
    Ok((rows, std::mem::take(&mut *traffic.lock())))
}

fn empty() -> Database {
    Database::on(MemoryDisk::default(), 1 << 20).unwrap()
}

#[test]
fn every_row_of_the_chosen_bucket_is_visited_in_order() {
    for file in [GO_3_4, GO_3_6, BULK] {
        for (bucket, expected) in read_all(file).unwrap() {
            assert!(open_cold(file, &bucket, None).unwrap().0 == expected);
        }
        assert_eq!(open_cold(file, b"absent", None).unwrap().0, []);
    }
}

#[test]
fn an_aged_file_is_read_once_and_ahead_of_time() {
    for (lengths, count) in [(1200..1201, 12_000), (0..30_000, 1000)] {
        let database = empty();
        let mut random = SmallRng::seed_from_u64(1);
        let mut live = Vec::new();
        let mut next = 0;
        for _ in 0..8 {
            let new = next..next + count - live.len() as u32;
            next = new.end;
            live.extend(new.clone());
            put(
                &database,
                new.map(|key| (key, random.random_range(lengths.clone()))),
            );
            delete(&database, live.extract_if(.., |_| random.random_bool(0.04)));
        }
        let (visited, traffic) = open_cold(&image_of(&database.view()), b"key", None).unwrap();
        assert!(visited == rows(&database.view()));
        let read = traffic.bytes;
        let size = database.size();
        assert!(read <= size * 102 / 100, "{read} of {size}");
        assert!(traffic.waits <= 16, "{}", traffic.waits);
        assert!(traffic.prefetched_max as u64 * PAGE <= 11 << 20);
    }
}

#[test]
fn most_of_a_sparse_file_is_not_read() {
    let database = empty();
    put(&database, (0..8000).map(|key| (key, 4000)));
    delete(&database, (0..8000).filter(|key| key % 40 != 0));
    let (visited, traffic) = open_cold(&image_of(&database.view()), b"key", None).unwrap();
    assert_eq!(visited.len(), 200);
    assert!(traffic.bytes < database.size() / 3, "{}", traffic.bytes);
}

#[test]
fn a_bad_sector_only_matters_in_a_page_that_is_in_use() {
    let database = empty();
    put(&database, (1..40).map(|key| (key, 4000)));
    delete(&database, 10..20);
    let image = image_of(&database.view());
    for (content, page) in image.chunks(PAGE as usize).zip(0..).skip(2) {
        let is_free = content.iter().all(|byte| *byte == 0);
        match open_cold(&image, b"key", Some(page)) {
            Ok((visited, _)) => assert!(is_free && visited.len() == 29, "page {page}"),
            Err(error) => assert!(!is_free && matches!(error, BoltError::Io(_)), "page {page}"),
        }
    }
}

#[test]
fn opening_leaves_the_cache_empty() {
    let database = empty();
    put(&database, (0..1000).map(|key| (key, 4000)));
    let opened = Database::on(MemoryDisk::new(image_of(&database.view())), 64 << 20).unwrap();
    assert!((0..opened.size() / PAGE).all(|page| opened.file.cache.get(page).is_none()));
}
