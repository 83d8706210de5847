//! Free space is reused, views and snapshots stay consistent, and files written by etcd accept further commits.

use std::{assert_matches, collections::BTreeMap, io::ErrorKind};

use proptest::prelude::*;

use super::{
    super::{
        BoltError, Change, Database, Defragmentation, Edit, FileView,
        disk::{DatabaseFile, Disk},
    },
    ETCD_3_4_DB, ETCD_3_6_SNAPSHOT, Rows, open, read_all, read_rows,
    simulated::SimulatedDisk,
};

const CACHE_BYTES: usize = 1 << 20;

pub(super) fn open_simulated(content: Vec<u8>) -> (SimulatedDisk, Database) {
    let disk = SimulatedDisk::new(1, content);
    let database = Database::with_disk(disk.clone(), CACHE_BYTES).unwrap();
    (disk, database)
}

pub(super) fn put(database: &Database, rows: impl IntoIterator<Item = (u32, usize)>) {
    let rows: Vec<_> = rows
        .into_iter()
        .map(|(key, len)| (key.to_be_bytes(), vec![key as u8; len]))
        .collect();
    let changes = rows.iter().map(|(key, value)| Change {
        key,
        edit: Edit::Put(value),
    });
    database.commit(&[(b"key", changes.collect())]).unwrap();
}

pub(super) fn delete(database: &Database, keys: impl IntoIterator<Item = u32>) {
    let keys: Vec<_> = keys.into_iter().map(u32::to_be_bytes).collect();
    let changes = keys.iter().map(|key| Change {
        key,
        edit: Edit::Delete,
    });
    database.commit(&[(b"key", changes.collect())]).unwrap();
}

pub(super) fn rows(view: &FileView) -> Rows {
    read_rows(view, b"key")
}

/// Reopens the file, which validates all of it, and returns the rows of bucket `key`.
fn rows_after_reopen(content: &[u8]) -> Rows {
    rows(&open(content).unwrap())
}

#[test]
fn deletes_repack_leaves_and_freed_pages_are_reused() {
    let (disk, database) = open_simulated(Vec::new());
    for batch in 0..20 {
        put(
            &database,
            (batch * 1000..batch * 1000 + 1000).map(|key| (key, 200)),
        );
    }
    let size_before = database.size_in_use();
    assert!(size_before < 20_000 * 224 * 11 / 10, "{size_before}");
    for batch in 0..20 {
        let keys = batch * 1000..batch * 1000 + 1000;
        delete(&database, keys.filter(|key| key % 5 != 0));
    }
    let remaining = database.size_in_use();
    assert!(remaining < size_before / 4, "{remaining} of {size_before}");
    // Pages of deleted rows are reused before the file grows.
    let size = database.size();
    put(&database, (20_000..30_000).map(|key| (key, 200)));
    assert_eq!(database.size(), size);
    assert_eq!(rows(&database.view()), rows_after_reopen(&disk.content()));
}

#[test]
fn a_long_lived_view_pins_only_its_own_pages() {
    let (_, database) = open_simulated(Vec::new());
    put(&database, (0..2000).map(|key| (key, 200)));
    let view = database.view();
    let view_rows = rows(&view);
    let size = database.size();
    for round in 0..500 {
        put(&database, [(round % 50, 100), (5000 + round, 100)]);
    }
    assert_eq!(rows(&view), view_rows);
    let growth = database.size() - size;
    assert!(growth < 600_000, "{growth}");
    drop(view);
    for _ in 0..4 {
        database.commit(&[]).unwrap();
    }
    assert!(database.size_in_use() < size + 200_000);
}

#[test]
fn defragmentation_preserves_rows_and_shrinks_the_file_during_reads_and_writes() {
    let (disk, database) = open_simulated(Vec::new());
    put(
        &database,
        (0..30_000).map(|key| (key, 100 + key as usize % 200)),
    );
    put(&database, [(30_000, 50_000), (30_001, 9000)]);
    delete(&database, (0..30_000).filter(|key| key % 10 != 0));
    let before = (database.size(), disk.size().unwrap());
    let view = database.view();
    let view_rows = rows(&view);
    let mut progress = Defragmentation::default();
    let mut steps = 0;
    while !database.defragment(&mut progress).unwrap() {
        steps += 1;
        assert!(steps < 1000, "it has no end: {progress:?}");
        put(&database, [(40_000 + steps, 100)]);
    }
    assert_eq!(rows(&view), view_rows);
    drop(view);
    let mut progress = Defragmentation::default();
    while !database.defragment(&mut progress).unwrap() {}

    let after = (database.size(), disk.size().unwrap());
    assert!(after.0 < before.0 / 4, "{after:?} of {before:?}");
    assert_eq!(after.0, after.1, "nothing is reserved behind the last page");
    assert!(after.0 < database.size_in_use() * 5 / 4);
    let (old_rows, new_rows): (Rows, Rows) = rows(&database.view())
        .into_iter()
        .partition(|(key, _)| key[..] < 40_000u32.to_be_bytes()[..]);
    assert_eq!((old_rows, new_rows.len()), (view_rows, steps as usize));
    assert_eq!(rows_after_reopen(&disk.content()), rows(&database.view()));
}

#[test]
fn defragmentation_reclaims_pages_freed_by_the_last_commit() {
    let (_, database) = open_simulated(Vec::new());
    put(&database, (0..100).map(|key| (key, 100_000)));
    delete(&database, 0..100);
    let mut progress = Defragmentation::default();
    while !database.defragment(&mut progress).unwrap() {}
    assert!(database.size() < 100_000, "{}", database.size());
}

#[test]
fn a_db_snapshot_is_unaffected_by_later_commits() {
    let (disk, database) = open_simulated(Vec::new());
    put(&database, (0..3000).map(|key| (key, 300)));
    let view = database.view();
    let expected = rows(&view);
    let mut snapshot = vec![0; view.image_len() as usize];
    let (first, second) = snapshot.split_at_mut(5000);
    view.read_image(0, first).unwrap();
    delete(&database, 0..2900);
    let mut progress = Defragmentation::default();
    while !database.defragment(&mut progress).unwrap() {}
    put(&database, (9000..9900).map(|key| (key, 1000)));
    view.read_image(5000, second).unwrap();
    assert_eq!(rows_after_reopen(&snapshot), expected);
    // The snapshot can be opened and written to, although it has no preallocated space after its last page.
    let (_, copy) = open_simulated(snapshot);
    put(&copy, [(5000, 10)]);
    assert_eq!(rows(&copy.view()).len(), expected.len() + 1);
    drop(disk);
}

#[test]
fn files_written_by_etcd_accept_further_commits() {
    for file in [ETCD_3_4_DB, ETCD_3_6_SNAPSHOT] {
        let (disk, database) = open_simulated(file.to_vec());
        let mut expected = read_all(file).unwrap();
        for _ in 0..5 {
            put(&database, [(1 << 31, 3000)]);
        }
        let key_bucket = expected
            .iter_mut()
            .find(|(name, _)| name == b"key")
            .unwrap();
        let key = (1u32 << 31).to_be_bytes().to_vec();
        let value = vec![0; 3000];
        key_bucket.1.push((key, value));
        assert_eq!(read_all(&disk.content()).unwrap(), expected);
        let txid = |content| open(content).unwrap().state().txid;
        assert_eq!(txid(&disk.content()), txid(file) + 5);
    }
}

#[test]
fn invalid_rows_are_rejected_and_change_nothing() {
    let (_, database) = open_simulated(Vec::new());
    put(&database, [(1, 10)]);
    for key in [&[][..], &[7; 32_769]] {
        let edit = Edit::Put(b"value");
        let result = database.commit(&[(b"key", vec![Change { key, edit }])]);
        assert_matches!(result, Err(BoltError::Row));
    }
    let max_len_key = vec![7; 32_768];
    let keys: Vec<_> = (0..20u8)
        .map(|last| [&max_len_key[..32_767], &[last]].concat())
        .collect();
    let changes = keys.iter().map(|key| Change {
        key,
        edit: Edit::Put(b"value"),
    });
    database.commit(&[(b"key", changes.collect())]).unwrap();
    assert_eq!(rows(&database.view()).len(), 21);
}

#[test]
fn a_file_is_locked_while_open_and_created_atomically() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("db");
    let open = || Database::open(&path, CACHE_BYTES);
    let database = open().unwrap();
    put(&database, [(1, 10)]);
    assert!(matches!(open(), Err(BoltError::Locked)));
    drop(database);
    assert_eq!(rows(&open().unwrap().view()).len(), 1);
    let entries: Vec<_> = std::fs::read_dir(dir.path()).unwrap().collect();
    assert_eq!(entries.len(), 1);

    let garbage = dir.path().join("garbage");
    std::fs::write(&garbage, b"not a database at all".repeat(1000)).unwrap();
    let result = Database::open(&garbage, CACHE_BYTES);
    assert!(matches!(result, Err(BoltError::NoMeta)));
    let missing = DatabaseFile::open(&dir.path().join("missing"));
    let Err(BoltError::Io(error)) = missing else {
        panic!("there is no such file")
    };
    assert_eq!(error.kind(), ErrorKind::NotFound);
}

#[test]
fn single_bit_flips_are_detected_or_harmless() {
    let (disk, database) = open_simulated(Vec::new());
    put(&database, (0..500).map(|key| (key, 100)));
    let content = disk.content();
    let expected = rows(&database.view());
    let mut detected = 0;
    for offset in (8192..database.size() as usize).step_by(97) {
        let mut flipped = content.clone();
        flipped[offset] ^= 1 << (offset % 8);
        match Database::with_disk(SimulatedDisk::new(1, flipped), CACHE_BYTES) {
            Ok(database) => assert_eq!(rows(&database.view()), expected, "byte {offset}"),
            Err(BoltError::Damaged { .. }) => detected += 1,
            Err(error) => panic!("byte {offset}: {error}"),
        }
    }
    assert!(detected > 500, "{detected}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// A corrupt file is either rejected, or can be read and written. Neither case hangs.
    #[test]
    fn a_mutated_real_file_is_either_usable_or_rejected(
        changes in proptest::collection::vec((8192usize..ETCD_3_4_DB.len(), any::<u8>()), 1..6)
    ) {
        let mut file = ETCD_3_4_DB.to_vec();
        for (offset, byte) in changes {
            file[offset] = byte;
        }
        if let Ok(database) = Database::with_disk(SimulatedDisk::new(1, file), CACHE_BYTES) {
            rows(&database.view());
            put(&database, [(7, 100)]);
        }
    }

    /// Trees of many shapes, with long keys, long values and many deletes.
    #[test]
    fn trees_match_a_btree_map_model(
        batches in proptest::collection::vec(
            proptest::collection::vec((any::<u16>(), 0usize..3, proptest::option::of(0usize..5000)), 1..120), 1..8
        )
    ) {
        let (disk, database) = open_simulated(Vec::new());
        let mut model: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
        for batch in batches {
            let mut changes: BTreeMap<Vec<u8>, Option<Vec<u8>>> = BTreeMap::new();
            for (key, length, value) in batch {
                // Some keys are so long that two of them do not fit into a page.
                let mut key = (key % 300).to_be_bytes().to_vec();
                key.resize(2 + [0, 40, 3000][length], 1);
                changes.insert(key, value.map(|len| vec![3; len]));
            }
            for (key, value) in &changes {
                match value {
                    Some(value) => model.insert(key.clone(), value.clone()),
                    None => model.remove(key),
                };
            }
            let changes = changes.iter().map(|(key, value)| Change {
                key,
                edit: value.as_deref().map_or(Edit::Delete, Edit::Put),
            });
            database.commit(&[(b"key", changes.collect())]).unwrap();
            let expected: Rows = model.clone().into_iter().collect();
            prop_assert_eq!(&rows(&database.view()), &expected);
            prop_assert_eq!(&rows_after_reopen(&disk.content()), &expected);
        }
    }
}
