//! With any mix of value lengths, rows need about as few pages as in bbolt, and defragmentation never increases the
//! size. Tight packing does not make small rows expensive to read.

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    engine::{delete, put, rows},
    mixes::SizeMix,
    open, read_snapshot,
    reads::{CountingDisk, assert_reads_are_proportional},
};
use crate::{Database, Defragmentation, ELEMENT_SIZE, PAGE_HEADER_SIZE, disk::MemoryDisk};

const PAGE_SIZE: usize = 4096;
const KEY_BYTES: usize = 4;
/// Total size of the values in a file, in bytes.
const TOTAL_VALUE_BYTES: usize = 6 << 20;

/// Returns the size in bytes of the leaves that bbolt produces for these values when etcd defragments. Each leaf takes
/// two rows, and then more until it fills 90% of a page.
fn bbolt_leaf_bytes(lengths: impl Iterator<Item = usize>) -> u64 {
    let mut pages = 0;
    let mut rows = 0;
    let mut bytes = PAGE_HEADER_SIZE;
    for row_bytes in lengths.map(|length| ELEMENT_SIZE + KEY_BYTES + length) {
        if rows >= 2 && bytes + row_bytes > PAGE_SIZE * 9 / 10 {
            pages += bytes.div_ceil(PAGE_SIZE);
            rows = 0;
            bytes = PAGE_HEADER_SIZE;
        }
        rows += 1;
        bytes += row_bytes;
    }
    ((pages + bytes.div_ceil(PAGE_SIZE)) * PAGE_SIZE) as u64
}

fn assert_near_bbolt(bytes: u64, lengths: impl Iterator<Item = usize>, case: &str) {
    let bbolt_bytes = bbolt_leaf_bytes(lengths);
    let max_bytes = bbolt_bytes + bbolt_bytes / 20 + (256 << 10);
    assert!(
        bytes <= max_bytes,
        "{case}: {bytes}, and bbolt {bbolt_bytes}"
    );
}

/// Defragments, and checks the invariants.
fn defragment(database: &Database, mut progress: Defragmentation, case: &str) -> u64 {
    let size = database.size();
    let expected = rows(&database.view());
    let mut in_use = database.size_in_use();
    let mut peak = size;
    while !database.defragment(&mut progress).unwrap() {
        assert!(database.size_in_use() <= in_use, "{case}: {progress:?}");
        in_use = database.size_in_use();
        peak = peak.max(database.size());
    }
    assert!(
        database.size() <= size,
        "{case}: {size} to {}",
        database.size()
    );
    let reopened = open(&read_snapshot(&database.view())).unwrap();
    assert!(rows(&reopened) == expected, "{case}: rows have changed");
    peak
}

fn empty_database() -> Database {
    Database::with_disk(MemoryDisk::default(), 1 << 20).unwrap()
}

#[test]
fn any_size_mix_is_stored_and_defragmented_as_compactly_as_in_bbolt() {
    // After changing the packer or the defragmentation, run this with `SEEDS=1000`.
    let seeds = std::env::var("SEEDS").map_or(30, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let mut random = SmallRng::seed_from_u64(seed);
        let mix = SizeMix::generate(&mut random);
        let (disk, database) = CountingDisk::open(Vec::new());
        let case = format!("seed {seed}, {mix:?}");
        let mut all_rows = Vec::new();
        let mut bytes = 0;
        while bytes < TOTAL_VALUE_BYTES && all_rows.len() < 20_000 {
            let length = mix.sample_length(&mut random);
            all_rows.push((all_rows.len() as u32, length));
            bytes += length;
        }
        let commits = [3, 40, 400][random.random_range(0..3)];
        for batch in all_rows.chunks(all_rows.len().div_ceil(commits)) {
            put(&database, batch.iter().copied());
        }
        let lengths = |all_rows: &[(u32, usize)]| {
            Vec::from_iter(all_rows.iter().map(|row| row.1)).into_iter()
        };
        assert_near_bbolt(database.size_in_use(), lengths(&all_rows), &case);
        assert_reads_are_proportional(&disk, &database, &all_rows, &case);

        // Later rounds encounter the free runs that earlier ones left.
        for _ in 0..2 {
            let delete_probability = random.random_range(0.0..0.6);
            let deleted: Vec<_> = all_rows
                .extract_if(.., |_| random.random_bool(delete_probability))
                .collect();
            for batch in deleted.chunks(deleted.len().div_ceil(commits).max(1)) {
                delete(&database, batch.iter().map(|(key, _)| *key));
            }
            let limit = database.size() * random.random_range(95..130) / 100;
            defragment(
                &database,
                Defragmentation::waiting_for_readers().with_limit(limit),
                &case,
            );
            assert_near_bbolt(database.size(), lengths(&all_rows), &case);
            defragment(&database, Defragmentation::default(), &case);
        }
        assert_reads_are_proportional(&disk, &database, &all_rows, &case);
    }
}

#[test]
fn defragmentation_merges_small_free_ranges_for_large_rows_within_its_size_limit() {
    let database = empty_database();
    put(&database, (0..600).map(|key| (key, 20_000)));
    put(&database, (600..680).map(|key| (key, 100_000)));
    for key in (0..600).step_by(3) {
        delete(&database, [key]);
    }
    let limit = database.size() + (1 << 20);
    let peak = defragment(
        &database,
        Defragmentation::waiting_for_readers().with_limit(limit),
        "",
    );
    assert!(peak < limit, "{peak} of {limit}");
    let remaining = std::iter::repeat_n(20_000, 400).chain([100_000; 80]);
    assert_near_bbolt(database.size(), remaining, "");
}

#[test]
fn single_row_leaves_are_repacked_in_a_nearly_full_file() {
    let database = empty_database();
    // Each of these rows fills three pages, and is then overwritten with a shorter value.
    put(&database, (0..900).map(|key| (key, 12_200)));
    let mut keys = Vec::from_iter(0..900);
    keys.sort_by_key(|key| key * 7919 % 900);
    keys.into_iter()
        .for_each(|key| put(&database, [(key, 8300)]));
    let limit = database.size() + (512 << 10);
    let peak = defragment(
        &database,
        Defragmentation::waiting_for_readers().with_limit(limit),
        "",
    );
    assert!(peak < limit, "{peak} of {limit}");
    assert_near_bbolt(database.size(), [8300; 900].into_iter(), "");
}

#[test]
fn scattered_deletes_do_not_leave_a_page_for_each_row() {
    let database = empty_database();
    let mut random = SmallRng::seed_from_u64(1);
    let mut live_keys: Vec<u32> = (0..3000).collect();
    put(&database, live_keys.iter().map(|key| (*key, 1250)));
    while live_keys.len() > 1000 {
        delete(
            &database,
            live_keys.extract_if(.., |_| random.random_bool(0.02)),
        );
        assert_near_bbolt(database.size_in_use(), live_keys.iter().map(|_| 1250), "");
    }
}

#[test]
fn defragmentation_packs_densely_and_deletes_do_not_undo_it() {
    // Four of these rows fit into one page, and eighteen into four pages.
    let database = empty_database();
    let dense_size = 800 * PAGE_SIZE as u64;
    put(&database, (0..3600).map(|key| (key, 880)));
    assert!(database.size_in_use() > dense_size * 110 / 100);
    // This leaves 64 pages to work with, as many as a full file gets under a quota of 25 MiB or more.
    let limit = database.size() + 128 * PAGE_SIZE as u64;
    defragment(
        &database,
        Defragmentation::waiting_for_readers().with_limit(limit),
        "",
    );
    let packed_size = database.size_in_use();
    assert!(
        packed_size < dense_size * 105 / 100,
        "{packed_size} of {dense_size}"
    );
    delete(&database, (0..3600).step_by(50));
    assert!(database.size_in_use() <= packed_size);
}

#[test]
fn a_single_row_leaf_is_not_merged_with_a_huge_sibling() {
    for lengths in [[1500, 1500, 1 << 20], [1 << 20, 1500, 1500]] {
        let database = empty_database();
        put(&database, (0..).zip(lengths));
        let size = database.size();
        let mut expected = rows(&database.view());
        delete(&database, [1]);
        expected.remove(1);
        assert!(
            database.size() <= size + 3 * PAGE_SIZE as u64,
            "{lengths:?}"
        );
        assert!(rows(&open(&read_snapshot(&database.view())).unwrap()) == expected);
    }
}

#[test]
fn new_rows_are_packed_densely_once_half_the_quota_is_used() {
    let database = empty_database();
    database.set_quota(Some(800 * PAGE_SIZE as u64));
    for (keys, expected) in [(0..1800, 450..460), (1800..3600, 400..410)] {
        let before = database.size_in_use();
        put(&database, keys.map(|key| (key, 880)));
        let pages = (database.size_in_use() - before) / PAGE_SIZE as u64;
        assert!(expected.contains(&pages), "{pages}");
    }
}
