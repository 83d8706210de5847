//! Damage that leaves the structure of the files sound, and what the report must not keep silent.

use std::{fs, path::Path};

use super::{DB, Files, PAGE, directory, pages_of_kind, repair, written};
use crate::{
    member::{MemberProcess, program},
    tool::error_of,
};

/// The files with a database as Go's server writes it, without checksums, after `change` has seen each leaf.
pub(super) fn unchecked(sound: &Files, change: impl Fn(&mut [u8])) -> Files {
    let mut files = sound.clone();
    let db = files.get_mut(Path::new(DB)).unwrap();
    for page in pages_of_kind(db, 2) {
        let end = (page + 1 + usize::from(db[page * PAGE + 12])) * PAGE;
        if db[end - 8..end - 4] == *b"c32c" {
            db[end - 8..end].fill(0);
            close_gap(&mut db[page * PAGE..end]);
            change(&mut db[page * PAGE..end]);
        }
    }
    files
}

/// Removes the byte before the first key of a leaf, which says that the leaf has a checksum.
pub(super) fn close_gap(leaf: &mut [u8]) {
    let rows = 16 + 16 * usize::from(u16::from_le_bytes([leaf[10], leaf[11]]));
    for element in leaf[16..rows].chunks_mut(16) {
        let distance = element[4..].first_chunk_mut().unwrap();
        *distance = (u32::from_le_bytes(*distance) - 1).to_le_bytes();
    }
    leaf[rows..].rotate_left(1);
}

/// Changes the byte that lies `offset` after the beginning of each such text.
fn flip(leaf: &mut [u8], text: &str, offset: usize, bits: u8) {
    for at in 0..leaf.len() - offset {
        if leaf[at..].starts_with(text.as_bytes()) {
            leaf[at + offset] ^= bits;
        }
    }
}

#[test]
fn a_changed_role_index_or_bucket_is_not_called_whole() {
    // These seeds keep the whole log. The database must have a role.
    let mut directories = (0..).step_by(4).map(written);
    let found = directories.find(|(_, model)| {
        let mut states = model.beside.iter();
        states.any(|(revision, _, roles)| *roles > 0 && *revision < model.committed / 2)
    });
    let (sound, model) = found.unwrap();
    let (report, output) = repair(&unchecked(&sound, |_| {}), &[]);
    assert!(report.contains("gives the same keys, leases"), "{report}");
    let expected = output.unwrap();
    assert!(
        expected.0.0 == model.committed && expected.0.2 > 0,
        "{:?}",
        expected.0
    );
    let files = unchecked(&sound, |leaf| flip(leaf, "role1", 0, 0x20));
    let (report, output) = repair(&files, &["--salvage"]);
    assert!(output.unwrap() == expected, "{report}");
    let (report, output) = repair(&files, &[]);
    assert!(
        output.is_none() && report.contains("differs in roles"),
        "{report}"
    );
    // The index is beyond the log, or at another entry.
    for (offset, bits, words) in [(5, 1, "is not in the WAL"), (7, 8, "WAL entry")] {
        let files = unchecked(&sound, |leaf| {
            flip(leaf, "consistent_index", 16 + offset, bits)
        });
        for flags in [&[][..], &["--salvage"]] {
            let (report, output) = repair(&files, flags);
            assert!(
                output.unwrap() == expected && report.contains(words),
                "{report}"
            );
        }
    }
    let (report, output) = repair(&unchecked(&sound, |leaf| flip(leaf, "lease", 4, 1)), &[]);
    assert!(
        report.contains("there is no bucket `lease`") && output.unwrap() == expected,
        "{report}"
    );
}

#[test]
fn the_last_entries_of_one_of_three_members_are_listed_and_applied_on_request() {
    let (files, model) = written(1);
    let (report, _) = repair(&files, &[]);
    assert!(
        report.contains("--uncommitted to include them.\n    key \"key"),
        "{report}"
    );
    let (report, output) = repair(&files, &["--uncommitted"]);
    assert!(
        output.unwrap().1 == *model.history.last().unwrap(),
        "{report}"
    );
    assert!(report.contains("may never have applied them"), "{report}");
}

#[test]
fn the_log_of_another_cluster_is_refused() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for dir in &dirs {
        MemberProcess::alone(dir.path(), &[]).terminate();
    }
    let data = format!("--data-dir={}", dirs[0].path().display());
    let log = format!("--wal-dir={}/member/wal", dirs[1].path().display());
    let error = error_of(&["etcdutl", "repair", &data, &log]);
    assert!(error.contains("correct --wal-dir"), "{error}");
}

#[test]
fn a_running_member_is_noticed_without_its_database() {
    let dir = tempfile::tempdir().unwrap();
    let _member = MemberProcess::alone(dir.path(), &[]);
    fs::remove_file(dir.path().join(DB)).unwrap();
    let error = error_of(&[
        "etcdutl",
        "repair",
        "--data-dir",
        dir.path().to_str().unwrap(),
    ]);
    assert!(
        error.ends_with("wal is in use; stop the member first"),
        "{error}"
    );
}

#[test]
fn the_file_is_written_although_the_report_cannot_be_printed() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let output = dir.path().join("saved.db");
    directory::write(&data, 0);
    let (reader, closed) = std::io::pipe().unwrap();
    drop(reader);
    let mut tool = program("etcdutl repair --data-dir");
    tool.arg(&data).arg("--output").arg(&output);
    let ran = tool.stdout(closed).output().unwrap();
    // A process that another test is starting may hold the pipe for a moment. Then the report is printed.
    assert!(
        matches!(ran.status.code(), Some(0 | 1)) && output.exists(),
        "{ran:?}"
    );
}
