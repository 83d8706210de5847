//! Lost writes: a database page keeps its earlier content, with a valid checksum.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
};

use kvstore::bolt::{disk::MemoryDisk, salvage::SalvageFile};

use super::{DB, Files, PAGE, generate_files, repair, seeds, verified_revision};

/// A hash of the rows of the newest state; `None` if its structure is corrupt.
fn hash_rows(db: &[u8]) -> Option<u64> {
    let salvage_file = SalvageFile::with_disk(MemoryDisk::new(db.to_vec())).ok()?;
    let mut walk = salvage_file.walk();
    let mut hasher = DefaultHasher::new();
    walk.visit_rows(
        *salvage_file.bucket_list_roots().first()?,
        &mut |_, key, value| (key, value).hash(&mut hasher),
    );
    walk.gaps.is_empty().then(|| hasher.finish())
}

/// A copy of the files with this database, and without any other state (older meta page, received database) to compare
/// it with.
fn with_only_db(intact: &Files, mut db: Vec<u8>) -> Files {
    let read_txid =
        |meta: usize| u64::from_le_bytes(*db[meta * PAGE + 64..].first_chunk().unwrap());
    let older_meta = usize::from(read_txid(1) < read_txid(0));
    db[older_meta * PAGE..][..PAGE].fill(0);
    let mut files = intact.clone();
    files.retain(|path, _| !path.to_str().unwrap().ends_with(".snap.db"));
    files.insert(DB.into(), db);
    files
}

#[test]
fn a_stale_page_in_a_structurally_valid_database_is_not_reported_as_intact() {
    let mut trials = 0;
    // The first WAL segments of these seeds are purged.
    for seed in seeds().filter(|seed| seed % 4 >= 2) {
        let (intact, model) = generate_files(seed);
        for (commit, new_db) in model.db_versions.iter().enumerate().rev().take(4) {
            let pages = model.db_versions[..commit].iter();
            let pages: BTreeSet<_> = pages
                .flat_map(|old| old.chunks(PAGE).enumerate().skip(2))
                .collect();
            let expected_hash = hash_rows(new_db);
            for (page_id, old) in pages {
                let mut db = new_db.clone();
                let Some(page) = db.chunks_mut(PAGE).nth(page_id).filter(|page| *page != old)
                else {
                    continue;
                };
                page.copy_from_slice(old);
                if hash_rows(&db).is_some_and(|hash| Some(hash) != expected_hash) {
                    let case = format!("seed {seed}, commit {commit}, page {page_id}");
                    let revision = verified_revision(&with_only_db(&intact, db), &model, &case);
                    assert!(
                        revision.is_none_or(|revision| revision == model.committed_revision),
                        "{case}"
                    );
                    trials += 1;
                }
            }
        }
    }
    println!("{trials} old pages");
    assert!(trials > 0);
}

#[test]
fn each_database_covered_by_the_wal_is_verified_as_intact() {
    for seed in [2, 3] {
        let (intact, model) = generate_files(seed);
        for db in model.db_versions.iter().rev().take(8) {
            let (report, output) =
                repair(&with_only_db(&intact, db.clone()), &["--uncommitted=false"]);
            assert!(
                report.contains("Verified: the database matches"),
                "{report}"
            );
            assert_eq!(output.unwrap().0.0, model.committed_revision, "{report}");
        }
    }
}

#[test]
fn a_received_database_older_than_the_wal_is_not_corruption() {
    let (mut files, model) = generate_files(3);
    let old = format!("member/snap/{:016x}.snap.db", 6);
    files.insert(old.into(), model.db_versions[1].clone());
    let (report, _) = repair(&files, &[]);
    assert!(report.contains("no damage was found"), "{report}");
}

#[test]
fn a_database_ahead_of_the_wal_needs_salvage_even_if_an_older_state_is_intact() {
    let (mut files, _) = generate_files(0);
    let first = format!("member/wal/{0:016x}-{0:016x}.wal", 0);
    files.retain(|path, _| path == Path::new(DB) || path == Path::new(&first));
    let (report, output) = repair(&files, &[]);
    assert!(
        output.is_none() && report.contains("is not in the WAL"),
        "{report}"
    );
    let (report, output) = repair(&files, &["--salvage"]);
    assert!(
        output.is_some() && report.contains("NOT verified"),
        "{report}"
    );
}
