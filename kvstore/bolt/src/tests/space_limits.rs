//! Defragmentation leaves no old rows in the file, and neither it nor a deletion uses up the space below a size limit.

use std::{collections::BTreeMap, ops::Range};

use rand::{RngExt, SeedableRng, rngs::SmallRng};

use super::{
    engine::{delete, open_simulated, put, rows},
    mixes::SizeMix,
    open,
    simulated::{Fault, SimulatedDisk},
};
use crate::{Change, CommitOutcome, Database, Defragmentation, Edit};

/// Marks the rows that must be erased. The value of a row repeats the last byte of its key.
const SECRET: u32 = 0xEE;

/// Writes rows of random lengths, then deletes those that contain the secret and a random fraction of the others.
fn fragmented_database(random: &mut SmallRng) -> (SimulatedDisk, Database) {
    let (disk, database) = open_simulated(Vec::new());
    let len_max = [300, 3000, 30_000][random.random_range(0..3)];
    let keys = 0..(2_000_000 / len_max as u32).max(300);
    put(
        &database,
        keys.clone()
            .map(|key| (key, random.random_range(100..len_max))),
    );
    let delete_probability = random.random_range(0.0..0.8);
    delete(
        &database,
        keys.filter(|key| key % 256 == SECRET || random.random_bool(delete_probability)),
    );
    (disk, database)
}

fn has_secret(disk: &SimulatedDisk) -> bool {
    let content = disk.content();
    content.chunks(32).any(|bytes| bytes == [SECRET as u8; 32])
}

#[test]
fn defragmentation_erases_deleted_rows_during_concurrent_writes() {
    for seed in 0..12 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (disk, database) = fragmented_database(&mut random);
        assert!(has_secret(&disk));
        let mut progress = Defragmentation::waiting_for_readers();
        while !database.defragment(&mut progress).unwrap() {
            if seed % 2 == 0 {
                put(&database, [(1 << 20, random.random_range(0..9000))]);
            }
        }
        assert!(!has_secret(&disk), "seed {seed}");
        assert_eq!(
            rows(&open(&disk.content()).unwrap()),
            rows(&database.view())
        );
    }
}

#[test]
fn defragmentation_preserves_all_rows_during_writes_of_mixed_sizes() {
    for seed in 0..12 {
        let mut random = SmallRng::seed_from_u64(seed);
        let mix = SizeMix::generate(&mut random);
        let (disk, database) = fragmented_database(&mut random);
        let mut expected = BTreeMap::from_iter(rows(&database.view()));
        let mut progress = Defragmentation::waiting_for_readers().with_limit(database.size());
        while !database.defragment(&mut progress).unwrap() {
            let key: u32 = random.random_range(0..400);
            let length = mix.sample_length(&mut random) % 200_000;
            if random.random() {
                put(&database, [(key, length)]);
                expected.insert(key.to_be_bytes().into(), vec![key as u8; length]);
            } else {
                delete(&database, [key]);
                expected.remove(&key.to_be_bytes()[..]);
            }
        }
        let actual = rows(&open(&disk.content()).unwrap());
        assert!(actual == Vec::from_iter(expected), "seed {seed}");
    }
}

#[test]
fn a_power_loss_during_a_defragmentation_changes_no_row() {
    let (disk, database) = open_simulated(Vec::new());
    put(&database, (0..300).map(|key| (key, 700)));
    delete(&database, (0..300).filter(|key| key % 40 < 25));
    lose_power_at_each_disk_operation(&disk, &database);
    // No free run is long enough for the last row, so defragmentation has to slide the pages.
    let (disk, database) = open_simulated(Vec::new());
    put(&database, (0..24).map(|key| (key, 20_000)));
    put(&database, [(24, 250_000)]);
    (0..24).step_by(2).for_each(|key| delete(&database, [key]));
    lose_power_at_each_disk_operation(&disk, &database);
}

fn lose_power_at_each_disk_operation(disk: &SimulatedDisk, database: &Database) {
    let expected = rows(&database.view());
    for operation in 1.. {
        let (disk, database) = open_simulated(disk.content());
        disk.schedule_fault(Some((operation, Fault::PowerLoss)));
        let mut progress = Defragmentation::waiting_for_readers();
        let mut steps = std::iter::repeat_with(|| database.defragment(&mut progress));
        let last_step = steps.find(|step| !matches!(step, Ok(false)));
        assert_eq!(
            rows(&open(&disk.content_after_power_loss()).unwrap()),
            expected,
            "{operation}"
        );
        if matches!(last_step, Some(Ok(true))) {
            break;
        }
    }
}

/// A view is opened at varying steps, and stays open until the defragmentation waits for it.
#[test]
fn defragmentation_stays_below_its_limit_while_a_view_is_open() {
    for seed in 0..24 {
        let mut random = SmallRng::seed_from_u64(seed);
        let (_, database) = fragmented_database(&mut random);
        let size = database.size();
        let expected = rows(&database.view());
        let limit = size + size / 10;
        let mut progress = Defragmentation::waiting_for_readers().with_limit(limit);
        let mut view = None;
        for step in 0.. {
            if step == seed % 6 {
                view = Some(database.view());
            }
            if database.defragment(&mut progress).unwrap() {
                break;
            }
            assert!(database.size() < limit, "seed {seed}, step {step}");
            if progress.waits_for_readers() {
                assert!(view.take().is_some(), "seed {seed}, step {step}");
            }
        }
        assert_eq!(rows(&database.view()), expected);
        assert!(database.size() < size, "seed {seed}");
    }
}

#[test]
fn defragmentation_shrinks_an_oversized_file_with_half_empty_leaves() {
    let (_, database) = open_simulated(Vec::new());
    // The rows become shorter one by one, which leaves their leaves half empty.
    put(&database, (0..2000).map(|key| (key, 500)));
    for key in 0..2000 {
        put(&database, [(key, 200)]);
    }
    let size = database.size();
    assert!(database.size_in_use() > size * 9 / 10);
    let mut progress = Defragmentation::waiting_for_readers().with_limit(size / 2);
    while !database.defragment(&mut progress).unwrap() {
        assert!(database.size() < size + size / 10);
    }
    assert!(database.size() < size * 2 / 3, "{}", database.size());
}

#[test]
fn deletes_are_rejected_if_they_would_use_up_the_space_below_the_limit() {
    let (_, database) = open_simulated(Vec::new());
    put(&database, (0..20_000).map(|key| (key, 200)));
    let limit = database.size() * 11 / 10;
    // Every tenth row is deleted, so every leaf is copied.
    let delete_every_tenth = |tens: Range<u32>| {
        let keys: Vec<_> = tens.map(|ten| (ten * 10).to_be_bytes()).collect();
        let edit = Edit::Delete;
        let changes = keys.iter().map(|key| Change { key, edit }).collect();
        database.commit_below(&[(b"key", changes)], limit).unwrap()
    };
    assert_eq!(delete_every_tenth(0..2000), CommitOutcome::TooLarge);
    assert_eq!(rows(&database.view()).len(), 20_000);
    let mut view = Some(database.view());
    let mut has_waited = false;
    for start in (0..2000).step_by(10) {
        if delete_every_tenth(start..start + 10) == CommitOutcome::Held {
            has_waited = view.take().is_some();
            assert_eq!(
                delete_every_tenth(start..start + 10),
                CommitOutcome::Committed
            );
        }
        assert!(database.size() < limit);
    }
    assert!(has_waited);
    assert_eq!(rows(&database.view()).len(), 18_000);
}
