//! Lost writes: a page of the database keeps an earlier content, with a right checksum.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    path::Path,
};

use kvstore::bolt::{disk::MemoryDisk, salvage::Remains};

use super::{DB, Files, PAGE, repair, seeds, whole_up_to, written};

/// A hash of the rows of the newest state; `None` if its structure shows damage.
fn rows(image: &[u8]) -> Option<u64> {
    let remains = Remains::on(MemoryDisk::new(image.to_vec())).ok()?;
    let mut walk = remains.walk();
    let mut hasher = DefaultHasher::new();
    walk.state(*remains.lists().first()?, &mut |_, key, value| {
        (key, value).hash(&mut hasher)
    });
    walk.gaps.is_empty().then(|| hasher.finish())
}

/// The files with this database, and with no other state to compare it with.
fn alone(sound: &Files, mut image: Vec<u8>) -> Files {
    let commit_of =
        |meta: usize| u64::from_le_bytes(*image[meta * PAGE + 64..].first_chunk().unwrap());
    let older = usize::from(commit_of(1) < commit_of(0));
    image[older * PAGE..][..PAGE].fill(0);
    let mut files = sound.clone();
    files.retain(|path, _| !path.to_str().unwrap().ends_with(".snap.db"));
    files.insert(DB.into(), image);
    files
}

#[test]
fn an_old_page_that_fits_into_its_tree_is_not_called_whole() {
    let mut trials = 0;
    // The first segments of these seeds are gone.
    for seed in seeds().filter(|seed| seed % 4 >= 2) {
        let (sound, model) = written(seed);
        for (commit, new) in model.images.iter().enumerate().rev().take(4) {
            let pages = model.images[..commit].iter();
            let pages: BTreeSet<_> = pages
                .flat_map(|old| old.chunks(PAGE).enumerate().skip(2))
                .collect();
            let own = rows(new);
            for (number, old) in pages {
                let mut image = new.clone();
                let Some(page) = image
                    .chunks_mut(PAGE)
                    .nth(number)
                    .filter(|page| *page != old)
                else {
                    continue;
                };
                page.copy_from_slice(old);
                if rows(&image).is_some_and(|rows| Some(rows) != own) {
                    let case = format!("seed {seed}, commit {commit}, page {number}");
                    let revision = whole_up_to(&alone(&sound, image), &model, &case);
                    assert!(
                        revision.is_none_or(|revision| revision == model.committed),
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
fn each_database_that_the_log_reaches_is_checked_and_whole() {
    for seed in [2, 3] {
        let (sound, model) = written(seed);
        for image in model.images.iter().rev().take(8) {
            let (report, output) = repair(&alone(&sound, image.clone()), &[]);
            assert!(
                report.contains("Verified: the database matches"),
                "{report}"
            );
            assert_eq!(output.unwrap().0.0, model.committed, "{report}");
        }
    }
}

#[test]
fn a_received_database_that_is_older_than_the_log_is_no_damage() {
    let (mut files, model) = written(3);
    let old = format!("member/snap/{:016x}.snap.db", 6);
    files.insert(old.into(), model.images[1].clone());
    let (report, _) = repair(&files, &[]);
    assert!(report.contains("no damage was found"), "{report}");
}

#[test]
fn a_database_beyond_the_log_needs_salvage_although_an_older_state_is_whole() {
    let (mut files, _) = written(0);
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
