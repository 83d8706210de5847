//! Members whose files are deleted, moved or replaced while they run.

use std::{fs, path::Path};

use kvstore::pb::etcdserverpb::{MemberRemoveRequest, StatusRequest};
use testkit::request;

use crate::{
    cluster::{Cluster, wait_for_cluster_version},
    healing::waits_for,
    member::{MemberProcess, Ports, SERVING, command, eventually, refusal, url},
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
    let data = root.path().join("m");
    let restored = root.path().join("restored");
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

/// Moves the `member` directory of the last of three running members to `aside`, and checks that the member then stays
/// down in both cluster states. Returns the other members, and its ID.
fn rescue_last(cluster: &Cluster, aside: &Path) -> (Vec<MemberProcess>, u64) {
    let mut members = cluster.start();
    // A put that every member has applied proves that all of them know that the last one has started.
    for member in &members {
        eventually("put", || member.put("key", "value").is_ok());
    }
    let mut last = members.pop().unwrap();
    let header = last.call(StatusRequest {}).unwrap().header.unwrap();
    let files = cluster.path(2).join("member");
    fs::rename(&files, aside).unwrap();
    assert_eq!(last.end().1, Some(1));
    for state in ["new", "existing"] {
        let mut command = cluster.command(2);
        command.args(["--initial-cluster-state", state]);
        let reason = refusal(command);
        assert!(reason.contains("runbooks/deleted-files.md"), "{reason}");
        assert!(!files.exists(), "{state}");
    }
    (members, header.member_id)
}

#[test]
fn a_rescued_member_does_not_rejoin_empty_and_starts_when_its_files_are_back() {
    let cluster = Cluster::new(3, &[]);
    let _others = rescue_last(&cluster, &cluster.path(9));
    fs::rename(cluster.path(9), cluster.path(2).join("member")).unwrap();
    cluster.restart(2);
}

#[test]
fn a_replacement_joins_next_to_a_rescued_snapshot() {
    let cluster = Cluster::new(3, &["--strict-reconfig-check=false"]);
    let (others, id) = rescue_last(&cluster, &cluster.path(9));
    wait_for_cluster_version(others[0].ports);
    eventually("removed", || {
        others[0].call(MemberRemoveRequest { id }).is_ok()
    });
    let add = request::add_voter(url(cluster.ports[2].peer));
    eventually("added", || others[0].call(add.clone()).is_ok());
    eventually("applied", || others[1].put("key", "value").is_ok());
    let mut command = cluster.command(2);
    command.args(["--initial-cluster-state", "existing"]);
    MemberProcess::serving(command, cluster.ports[2]);
}

#[test]
fn a_member_whose_log_is_moved_away_ends_and_starts_when_it_is_back() {
    let data = tempfile::tempdir().unwrap();
    let wal = data.path().join("member/wal");
    let aside = data.path().join("aside");
    let (revision, reason) = end_after(data.path(), &[], || fs::rename(&wal, &aside).unwrap());
    assert!(!reason.contains("its data"), "{reason}");
    fs::rename(&aside, &wal).unwrap();
    assert_eq!(MemberProcess::alone(data.path(), &[]).revision(), revision);
}

#[test]
fn a_member_whose_database_is_replaced_by_a_copy_ends() {
    let data = tempfile::tempdir().unwrap();
    let database = data.path().join("member/snap/db");
    let copy = data.path().join("copy");
    let (_, reason) = end_after(data.path(), &[], || {
        fs::copy(&database, &copy).unwrap();
        fs::rename(&copy, &database).unwrap();
    });
    assert!(reason.contains("saved its data"), "{reason}");
}

#[test]
fn a_sole_member_does_not_wait_for_a_healing_and_creates_nothing_in_the_way_of_its_files() {
    let data = tempfile::tempdir().unwrap();
    let flags = ["--self-heal"];
    let files = data.path().join("member");
    let aside = data.path().join("aside");
    let (revision, _) = end_after(data.path(), &flags, || fs::rename(&files, &aside).unwrap());
    let mut member = MemberProcess::spawn_alone(data.path(), &flags);
    waits_for(&member, "If there are no others");
    assert!(!files.exists());
    fs::rename(&aside, &files).unwrap();
    member.until(SERVING);
    assert_eq!(member.revision(), revision);
}
