//! Corruption that leaves the structure of the files intact, and what the report must disclose.

use std::{fs, path::Path};

use super::{DB, Files, PAGE, directory, generate_files, pages_of_kind, repair};
use crate::{
    member::{MemberProcess, node_bin_command},
    tool::tool_error,
};

/// The files with a database as etcd writes it, without checksums, after `change` has been applied to each leaf.
pub(super) fn without_checksums(intact: &Files, change: impl Fn(&mut [u8])) -> Files {
    let mut files = intact.clone();
    let db = files.get_mut(Path::new(DB)).unwrap();
    for page in pages_of_kind(db, 2) {
        let end = (page + 1 + usize::from(db[page * PAGE + 12])) * PAGE;
        if db[end - 8..end - 4] == *b"c32c" {
            db[end - 8..end].fill(0);
            remove_checksum_marker(&mut db[page * PAGE..end]);
            change(&mut db[page * PAGE..end]);
        }
    }
    files
}

/// Removes the byte before the first key of a leaf, which marks the leaf as having a checksum.
pub(super) fn remove_checksum_marker(leaf: &mut [u8]) {
    let rows_offset = 16 + 16 * usize::from(u16::from_le_bytes([leaf[10], leaf[11]]));
    for element in leaf[16..rows_offset].chunks_mut(16) {
        let key_offset = element[4..].first_chunk_mut().unwrap();
        *key_offset = (u32::from_le_bytes(*key_offset) - 1).to_le_bytes();
    }
    leaf[rows_offset..].rotate_left(1);
}

/// Flips `bits` in the byte at `offset` from the start of each occurrence of `text`.
fn flip(leaf: &mut [u8], text: &str, offset: usize, bits: u8) {
    for index in 0..leaf.len() - offset {
        if leaf[index..].starts_with(text.as_bytes()) {
            leaf[index + offset] ^= bits;
        }
    }
}

#[test]
fn repair_detects_bit_flips_in_a_role_the_consistent_index_or_a_bucket_name() {
    // These seeds retain the entire WAL. The database must have a role.
    let mut directories = (0..).step_by(4).map(generate_files);
    let found = directories.find(|(_, model)| {
        let mut states = model.summaries.iter();
        states.any(|(revision, _, roles)| *roles > 0 && *revision < model.committed_revision / 2)
    });
    let (intact, model) = found.unwrap();
    let (report, output) = repair(&without_checksums(&intact, |_| {}), &[]);
    assert!(report.contains("gives the same keys, leases"), "{report}");
    let expected = output.unwrap();
    assert!(
        expected.0.0 == model.committed_revision && expected.0.2 > 0,
        "{:?}",
        expected.0
    );
    let files = without_checksums(&intact, |leaf| flip(leaf, "role1", 0, 0x20));
    let (report, output) = repair(&files, &["--salvage"]);
    assert!(output.unwrap() == expected, "{report}");
    let (report, output) = repair(&files, &[]);
    assert!(
        output.is_none() && report.contains("differs in roles"),
        "{report}"
    );
    // The index is beyond the log, or at another entry.
    for (offset, bits, expected_text) in [(5, 1, "is not in the WAL"), (7, 8, "WAL entry")] {
        let files = without_checksums(&intact, |leaf| {
            flip(leaf, "consistent_index", 16 + offset, bits)
        });
        for flags in [&[][..], &["--salvage"]] {
            let (report, output) = repair(&files, flags);
            assert!(
                output.unwrap() == expected && report.contains(expected_text),
                "{report}"
            );
        }
    }
    let (report, output) = repair(
        &without_checksums(&intact, |leaf| flip(leaf, "lease", 4, 1)),
        &[],
    );
    assert!(
        report.contains("there is no bucket `lease`") && output.unwrap() == expected,
        "{report}"
    );
}

#[test]
fn uncommitted_entries_are_listed_and_applied_by_default() {
    let (files, model) = generate_files(1);
    let (report, output) = repair(&files, &["--uncommitted=false"]);
    assert_eq!(output.unwrap().0.0, model.committed_revision, "{report}");
    for flags in [&[][..], &["--uncommitted"]] {
        let (report, output) = repair(&files, flags);
        assert!(
            output.unwrap().1 == *model.history.last().unwrap(),
            "{report}"
        );
        assert!(report.contains("succeed:\n    put \"key"), "{report}");
    }
}

#[test]
fn the_wal_of_another_cluster_is_rejected() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    for dir in &dirs {
        MemberProcess::start_single(dir.path(), &[]).terminate();
    }
    let data_dir_flag = format!("--data-dir={}", dirs[0].path().display());
    let wal_dir_flag = format!("--wal-dir={}/member/wal", dirs[1].path().display());
    let error = tool_error(&["etcdutl", "repair", &data_dir_flag, &wal_dir_flag]);
    assert!(error.contains("correct --wal-dir"), "{error}");
}

#[test]
fn a_running_member_is_detected_even_if_its_database_is_missing() {
    let dir = tempfile::tempdir().unwrap();
    let _member = MemberProcess::start_single(dir.path(), &[]);
    fs::remove_file(dir.path().join(DB)).unwrap();
    let error = tool_error(&[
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
fn the_snapshot_is_written_even_if_stdout_is_closed() {
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data");
    let output = dir.path().join("saved.db");
    directory::write(&data_dir, 0);
    let (reader, closed_pipe) = std::io::pipe().unwrap();
    drop(reader);
    let mut command = node_bin_command("etcdutl repair --data-dir");
    command.arg(&data_dir).arg("--output").arg(&output);
    let result = command.stdout(closed_pipe).output().unwrap();
    // A process that another test is starting may hold the pipe for a moment. Then the report is printed.
    assert!(
        matches!(result.status.code(), Some(0 | 1)) && output.exists(),
        "{result:?}"
    );
}
