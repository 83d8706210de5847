//! An open view reads the same rows after every step of a defragmentation, although the file shrinks underneath it.

use std::ops::{Bound, ControlFlow};

use proptest::prelude::*;
use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    Rows,
    engine::{delete, put, rows},
    open, read_snapshot,
};
use crate::{Database, Defragmentation, FileView, disk::MemoryDisk};

const KEYS: u32 = 120;
/// Leaves of one to four pages, which scans read ahead.
const VALUE_BYTES: [usize; 6] = [100, 700, 3000, 5000, 9000, 14_000];
/// Maximum number of views that are open at the same time.
const MAX_VIEWS: usize = 3;

fn random_row(random: &mut SmallRng, key: u32) -> (u32, usize) {
    (key, VALUE_BYTES[random.random_range(0..VALUE_BYTES.len())])
}

/// Reads a view in every way: a full scan, a partial scan, lookups, and sometimes its snapshot.
fn assert_reads(view: &FileView, expected: &Rows, random: &mut SmallRng) {
    assert!(rows(view) == *expected);

    let first = random.random_range(0..expected.len());
    let last = random.random_range(first..expected.len());
    let (from, value) = &expected[first];
    let (to, _) = &expected[last];
    let mut found = Rows::new();
    let range = (Bound::Included(&from[..]), Bound::Included(&to[..]));
    let scan_result = view.scan(b"key", range, &mut |key, value| {
        found.push((key.to_vec(), value.to_vec()));
        ControlFlow::Continue(())
    });
    scan_result.unwrap();
    assert!(found == expected[first..=last]);
    assert!(view.get(b"key", from).unwrap().unwrap() == *value);

    let lookup_rows: Vec<_> = expected[first..].iter().step_by(2).collect();
    let keys: Vec<&[u8]> = lookup_rows.iter().map(|(key, _)| &key[..]).collect();
    let mut matched = 0;
    let lookup_result = view.get_each(b"key", &keys, &mut |index, value| {
        matched += usize::from(lookup_rows[index].1 == value);
        ControlFlow::Continue(())
    });
    lookup_result.unwrap();
    assert_eq!(matched, lookup_rows.len());

    if random.random_ratio(1, 8) {
        assert!(rows(&open(&read_snapshot(view)).unwrap()) == *expected);
    }
}

/// Defragments three times, opens views at random steps, and reads all of them after every step.
fn defragment_with_open_views(
    seed: u64,
    waits_for_readers: bool,
    has_cache: bool,
    write_probability: f64,
) {
    let random = &mut SmallRng::seed_from_u64(seed);
    let database =
        Database::with_disk(MemoryDisk::default(), usize::from(has_cache) << 20).unwrap();
    let mut views: Vec<(FileView, Rows)> = Vec::new();
    for _ in 0..3 {
        put(&database, (0..KEYS).map(|key| random_row(random, key)));
        // Key 0 is never deleted, so that no view is empty.
        delete(&database, (1..KEYS).filter(|_| random.random_bool(0.6)));
        let mut progress = if waits_for_readers {
            Defragmentation::waiting_for_readers()
        } else {
            Defragmentation::default()
        };
        let mut is_complete = false;
        while !is_complete {
            if random.random_bool(write_probability) {
                let key = random.random_range(0..KEYS);
                put(&database, [random_row(random, key)]);
            }
            if progress.waits_for_readers() || views.len() == MAX_VIEWS {
                views.remove(0);
            } else if random.random() {
                let view = database.view();
                let expected = rows(&view);
                views.push((view, expected));
            }
            is_complete = database.defragment(&mut progress).unwrap();
            for (view, expected) in &views {
                assert_reads(view, expected, random);
            }
        }
    }
}

/// With this seed, a view's last leaf is shorter than its neighbour, and the file is truncated right after it.
#[test]
fn a_scan_does_not_read_ahead_past_the_end_of_a_truncated_file() {
    defragment_with_open_views(8_089_175_637_304_665_676, false, false, 0.0);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn old_views_are_readable_after_every_step_of_a_defragmentation(
        seed: u64,
        waits_for_readers: bool,
        has_cache: bool,
        write_probability in prop_oneof![Just(0.0), Just(0.3)],
    ) {
        defragment_with_open_views(seed, waits_for_readers, has_cache, write_probability);
    }
}
