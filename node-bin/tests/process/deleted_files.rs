//! Members whose files are deleted, moved or replaced while they run.

use std::{fs, path::Path};

use crate::{
    healing::waits_for,
    member::{MemberProcess, Ports, SERVING, command, refusal},
    tool::output_of,
};

/// Starts a sole member, writes a key, and harms its files. Returns its last revision, and why it has ended.
fn end_after(data: &Path, flags: &[&str], harm: impl FnOnce()) -> (i64, String) {
    let mut member = MemberProcess::alone(data, flags);
    member.put("key", "value").unwrap();
    let revision = member.revision();
    harm();
    let (log, code) = member.end();
    let fatal = log.iter().rfind(|line| line["level"] == "fatal").unwrap();
    assert!(code == Some(1) && fatal["help"].is_string(), "{fatal}");
    let reason = fatal["reason"].as_str().unwrap();
    assert!(reason.contains("deleted, moved or replaced"), "{reason}");
    (revision, reason.into())
}

#[test]
fn a_sole_member_whose_directory_is_deleted_saves_its_data_and_founds_no_new_cluster() {
    let root = tempfile::tempdir().unwrap();
    let (data, restored) = (root.path().join("m"), root.path().join("restored"));
    let (revision, reason) = end_after(&data, &[], || fs::remove_dir_all(&data).unwrap());
    let (_, backup) = reason.split_once("to the snapshot file ").expect(&reason);
    assert!(refusal(command("m", &data, Ports::free())).contains(backup));

    let to = restored.to_str().unwrap();
    output_of(&[
        "snapshot",
        "restore",
        backup,
        "--data-dir",
        to,
        "--name=m",
        "--initial-cluster=m=http://localhost:2380",
    ]);
    assert_eq!(MemberProcess::alone(&restored, &[]).revision(), revision);
}

#[test]
fn a_member_whose_log_is_moved_away_ends_and_starts_when_it_is_back() {
    let data = tempfile::tempdir().unwrap();
    let (wal, aside) = (data.path().join("member/wal"), data.path().join("aside"));
    let (revision, reason) = end_after(data.path(), &[], || fs::rename(&wal, &aside).unwrap());
    assert!(!reason.contains("its data"), "{reason}");
    fs::rename(&aside, &wal).unwrap();
    assert_eq!(MemberProcess::alone(data.path(), &[]).revision(), revision);
}

#[test]
fn a_member_whose_database_is_replaced_by_a_copy_ends() {
    let data = tempfile::tempdir().unwrap();
    let (database, copy) = (data.path().join("member/snap/db"), data.path().join("copy"));
    let (_, reason) = end_after(data.path(), &[], || {
        fs::copy(&database, &copy).unwrap();
        fs::rename(&copy, &database).unwrap();
    });
    assert!(reason.contains("saved its data"), "{reason}");
}

#[test]
fn a_sole_member_does_not_wait_for_a_healing_and_creates_nothing_in_the_way_of_its_files() {
    let (data, flags) = (tempfile::tempdir().unwrap(), ["--self-heal"]);
    let (files, aside) = (data.path().join("member"), data.path().join("aside"));
    let (revision, _) = end_after(data.path(), &flags, || fs::rename(&files, &aside).unwrap());
    let mut member = MemberProcess::spawn_alone(data.path(), &flags);
    waits_for(&member, "If there are no others");
    assert!(!files.exists());
    fs::rename(&aside, &files).unwrap();
    member.until(SERVING);
    assert_eq!(member.revision(), revision);
}
