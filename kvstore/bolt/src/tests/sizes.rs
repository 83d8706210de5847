//! With any mix of lengths, rows need about as few pages as with bbolt, and a defragmentation only gains. The tight
//! packing does not make small rows expensive to read.

use rand::{Rng, SeedableRng, rngs::SmallRng};

use super::{
    engine::{delete, put, rows},
    image_of,
    mixes::Mix,
    open,
    reads::{CountingDisk, assert_reads_are_proportional},
};
use crate::{Database, Defragmentation, ELEMENT, PAGE_HEADER, disk::MemoryDisk};

const PAGE: usize = 4096;
const KEY: usize = 4;
/// Bytes of values in a file.
const LOADED: usize = 6 << 20;

/// Bytes of the leaves that bbolt makes of values in a defragmentation by etcd: two rows in each, and more up to nine
/// tenths of a page.
fn bytes_of_bbolt(lengths: impl Iterator<Item = usize>) -> u64 {
    let mut pages = 0;
    let mut rows = 0;
    let mut bytes = PAGE_HEADER;
    for row in lengths.map(|length| ELEMENT + KEY + length) {
        if rows >= 2 && bytes + row > PAGE * 9 / 10 {
            pages = pages + bytes.div_ceil(PAGE);
            rows = 0;
            bytes = PAGE_HEADER;
        }
        rows = rows + 1;
        bytes = bytes + row;
    }
    ((pages + bytes.div_ceil(PAGE)) * PAGE) as u64
}

fn assert_near_bbolt(bytes: u64, lengths: impl Iterator<Item = usize>, what: &str) {
    let theirs = bytes_of_bbolt(lengths);
    let most = theirs + theirs / 20 + (256 << 10);
    assert!(bytes <= most, "{what}: {bytes}, and bbolt {theirs}");
}

/// Defragments, and checks the invariants.
fn defragment(database: &Database, mut progress: Defragmentation, what: &str) -> u64 {
    let size = database.size();
    let expected = rows(&database.view());
    let mut in_use = database.size_in_use();
    let mut peak = size;
    while !database.defragment(&mut progress).unwrap() {
        assert!(database.size_in_use() <= in_use, "{what}: {progress:?}");
        in_use = database.size_in_use();
        peak = peak.max(database.size());
    }
    assert!(
        database.size() <= size,
        "{what}: {size} to {}",
        database.size()
    );
    let reopened = open(&image_of(&database.view())).unwrap();
    assert!(rows(&reopened) == expected, "{what}: rows have changed");
    peak
}

fn empty() -> Database {
    Database::on(MemoryDisk::default(), 1 << 20).unwrap()
}

#[test]
fn any_mix_is_stored_and_defragmented_as_tightly_as_by_bbolt() {
    // A change of the packer or of the defragmentation deserves a run with `SEEDS=1000`.
    let seeds = std::env::var("SEEDS").map_or(30, |seeds| seeds.parse().unwrap());
    for seed in 0..seeds {
        let mut random = SmallRng::seed_from_u64(seed);
        let mix = Mix::draw(&mut random);
        let (disk, database) = CountingDisk::open(Vec::new());
        let what = format!("seed {seed}, {mix:?}");
        let mut all = Vec::new();
        let mut bytes = 0;
        while bytes < LOADED && all.len() < 20_000 {
            let length = mix.length(&mut random);
            all.push((all.len() as u32, length));
            bytes += length;
        }
        let commits = [3, 40, 400][random.random_range(0..3)];
        for batch in all.chunks(all.len().div_ceil(commits)) {
            put(&database, batch.iter().copied());
        }
        let lengths =
            |all: &[(u32, usize)]| Vec::from_iter(all.iter().map(|row| row.1)).into_iter();
        assert_near_bbolt(database.size_in_use(), lengths(&all), &what);
        assert_reads_are_proportional((&disk, &database), &all, &what);

        // The later rounds find the holes of the earlier ones.
        for _ in 0..2 {
            let share = random.random_range(0.0..0.6);
            let gone: Vec<_> = all.extract_if(.., |_| random.random_bool(share)).collect();
            for batch in gone.chunks(gone.len().div_ceil(commits).max(1)) {
                delete(&database, batch.iter().map(|(key, _)| *key));
            }
            let limit = database.size() * random.random_range(95..130) / 100;
            defragment(&database, Defragmentation::patient().below(limit), &what);
            assert_near_bbolt(database.size(), lengths(&all), &what);
            defragment(&database, Defragmentation::default(), &what);
        }
        assert_reads_are_proportional((&disk, &database), &all, &what);
    }
}

#[test]
fn holes_that_are_too_short_for_the_last_rows_are_joined_within_the_limit() {
    let database = empty();
    put(&database, (0..600).map(|key| (key, 20_000)));
    put(&database, (600..680).map(|key| (key, 100_000)));
    for key in (0..600).step_by(3) {
        delete(&database, [key]);
    }
    let limit = database.size() + (1 << 20);
    let peak = defragment(&database, Defragmentation::patient().below(limit), "");
    assert!(peak < limit, "{peak} of {limit}");
    let left = std::iter::repeat_n(20_000, 400).chain([100_000; 80]);
    assert_near_bbolt(database.size(), left, "");
}

#[test]
fn rows_that_each_have_a_leaf_are_packed_in_a_full_file() {
    let database = empty();
    // Each of these rows fills three pages, until it becomes shorter.
    put(&database, (0..900).map(|key| (key, 12_200)));
    let mut keys = Vec::from_iter(0..900);
    keys.sort_by_key(|key| key * 7919 % 900);
    keys.into_iter()
        .for_each(|key| put(&database, [(key, 8300)]));
    let limit = database.size() + (512 << 10);
    let peak = defragment(&database, Defragmentation::patient().below(limit), "");
    assert!(peak < limit, "{peak} of {limit}");
    assert_near_bbolt(database.size(), [8300; 900].into_iter(), "");
}

#[test]
fn scattered_deletes_do_not_leave_a_page_for_each_row() {
    let database = empty();
    let mut random = SmallRng::seed_from_u64(1);
    let mut live: Vec<u32> = (0..3000).collect();
    put(&database, live.iter().map(|key| (*key, 1250)));
    while live.len() > 1000 {
        delete(&database, live.extract_if(.., |_| random.random_bool(0.02)));
        assert_near_bbolt(database.size_in_use(), live.iter().map(|_| 1250), "");
    }
}

#[test]
fn defragmentation_packs_densely_and_deletes_do_not_undo_it() {
    // Four of these rows fit into one page, and eighteen into four pages.
    let database = empty();
    let dense = 800 * PAGE as u64;
    put(&database, (0..3600).map(|key| (key, 880)));
    assert!(database.size_in_use() > dense * 110 / 100);
    // This leaves 64 pages to work with, as many as a full file gets under a quota of 25 MiB or more.
    let limit = database.size() + 128 * PAGE as u64;
    defragment(&database, Defragmentation::patient().below(limit), "");
    let packed = database.size_in_use();
    assert!(packed < dense * 105 / 100, "{packed} of {dense}");
    delete(&database, (0..3600).step_by(50));
    assert!(database.size_in_use() <= packed);
}

#[test]
fn a_lone_row_is_not_joined_with_a_huge_sibling() {
    for lengths in [[1500, 1500, 1 << 20], [1 << 20, 1500, 1500]] {
        let database = empty();
        put(&database, (0..).zip(lengths));
        let size = database.size();
        let mut expected = rows(&database.view());
        delete(&database, [1]);
        expected.remove(1);
        assert!(database.size() <= size + 3 * PAGE as u64, "{lengths:?}");
        assert!(rows(&open(&image_of(&database.view())).unwrap()) == expected);
    }
}

#[test]
fn new_rows_are_packed_densely_from_half_of_the_quota() {
    let database = empty();
    database.set_quota(Some(800 * PAGE as u64));
    for (keys, expected) in [(0..1800, 450..460), (1800..3600, 400..410)] {
        let before = database.size_in_use();
        put(&database, keys.map(|key| (key, 880)));
        let pages = (database.size_in_use() - before) / PAGE as u64;
        assert!(expected.contains(&pages), "{pages}");
    }
}
