//! Tests of startup when either the WAL or the database is corrupt, replaced or incomplete.

use std::{
    fs,
    path::{Path, PathBuf},
};

use kvstore::pb::etcdserverpb::{MemberListRequest, MemberRemoveRequest};
use testkit::request;

use crate::{
    cluster::Cluster,
    disk::dir_contents,
    member::{MemberProcess, Ports, SERVING, command, eventually, startup_error, url},
    tool::tool_output,
};

const SMALL_SEGMENTS: &str = "--unsafe-wal-segment-bytes=262144";
/// With this flag, a killed member's database is missing all the entries of that run.
const NO_FLUSH: &str = "--backend-batch-interval=1h";

/// A single-member cluster whose WAL is in a separate directory. Every start uses the same IDs.
struct Fixture {
    temp_dir: tempfile::TempDir,
    ports: Ports,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture {
            temp_dir: tempfile::tempdir().unwrap(),
            ports: Ports::free(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.temp_dir.path().join(name)
    }

    fn command(&self, flags: &[&str]) -> std::process::Command {
        let mut command = command("m", &self.path("data"), self.ports);
        command.arg("--wal-dir").arg(self.path("wal"));
        command.arg(SMALL_SEGMENTS).args(flags);
        command
    }

    fn start(&self, flags: &[&str]) -> MemberProcess {
        MemberProcess::start(self.command(flags), self.ports)
    }

    /// Runs the member, writes ten keys, saves a backup, and stops the member.
    fn populated(flags: &[&str]) -> Fixture {
        let fixture = Fixture::new();
        let mut member = fixture.start(flags);
        put_keys(&member, 0..10);
        let endpoint = format!("--endpoints={}", url(fixture.ports.client));
        tool_output(&[
            "snapshot",
            "save",
            &endpoint,
            path_str(&fixture.path("backup")),
        ]);
        assert_eq!(member.terminate().code(), Some(0));
        fixture
    }

    /// Replaces the data directory with the backup. The new WAL is in `wal`.
    fn restore(&self, wal: &str) {
        fs::remove_dir_all(self.path("data")).unwrap();
        let peer = url(self.ports.peer);
        tool_output(&[
            "snapshot",
            "restore",
            path_str(&self.path("backup")),
            &format!("--data-dir={}", path_str(&self.path("data"))),
            &format!("--wal-dir={}", path_str(&self.path(wal))),
            "--name=m",
            &format!("--initial-cluster=m={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
        ]);
    }

    /// Asserts that startup fails for this reason, that the error mentions the WAL directory, and that no file changes.
    fn assert_start_rejected(&self, reason: &str) {
        let before = dir_contents(self.temp_dir.path());
        let error = startup_error(self.command(&[]));
        let mentions_wal = error.contains(path_str(&self.path("wal")));
        assert!(error.contains(reason) && mentions_wal, "{error}");
        assert!(dir_contents(self.temp_dir.path()) == before, "{error}");
    }

    /// Zeroes `len` bytes of the WAL, starting at the sector that contains `marker`.
    fn zero_wal(&self, marker: &str, len: usize) {
        let (path, mut content) = dir_contents(&self.path("wal")).remove(0);
        let offset = content
            .windows(marker.len())
            .position(|part| part == marker.as_bytes());
        content[offset.unwrap() / 512 * 512..][..len].fill(0);
        fs::write(path, content).unwrap();
    }
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn put_keys(member: &MemberProcess, numbers: std::ops::Range<u32>) {
    for number in numbers {
        member
            .put(&format!("key{number:02}"), &"v".repeat(1000))
            .unwrap();
    }
}

fn key_count(member: &MemberProcess) -> i64 {
    let count_request = request::serializable(request::count_only(request::range("key", "kez")));
    member.call(count_request).unwrap().count
}

#[test]
fn a_hole_in_the_wal_is_rejected_even_if_the_database_ends_before_it() {
    let fixture = Fixture::new();
    put_keys(&fixture.start(&[NO_FLUSH]), 0..10);
    fixture.zero_wal("key04", 512);
    fixture.assert_start_rejected("the log has a hole");
}

#[test]
fn a_wal_that_ends_before_the_database_is_not_repaired() {
    let fixture = Fixture::populated(&[]);
    fixture.zero_wal("key08", 100_000);
    fs::write(fixture.path("wal/0.tmp"), "left over").unwrap();
    fs::write(fixture.path("data/member/snap/broken.snap"), "").unwrap();
    fixture.assert_start_rejected("but the database has applied index");
    fs::remove_dir_all(fixture.path("wal")).unwrap();
    fs::create_dir(fixture.path("wal")).unwrap();
    fixture.assert_start_rejected("there is no WAL");
}

#[test]
fn force_new_cluster_fails_if_the_database_is_ahead_of_the_wal() {
    const MESSAGE: &str = "adjusted commit index is ahead of the last WAL entry";
    let fixture = Fixture::populated(&[]);
    fixture.zero_wal("key08", 100_000);
    let before = dir_contents(fixture.temp_dir.path());

    let force_command = fixture.command(&["--force-new-cluster"]);
    let (log, code) = MemberProcess::spawn(force_command, fixture.ports).wait_for_exit();
    assert_eq!(code, Some(1));
    assert!(
        dir_contents(fixture.temp_dir.path()) == before,
        "a file has changed"
    );
    let line = log.iter().find(|line| line["msg"] == MESSAGE).unwrap();
    assert_eq!(line["level"], "error");
    let applied_index = line["adjusted-commit-index"].as_u64().unwrap();
    let last_index = line["last-wal-entry-index"].as_u64().unwrap();
    let reason =
        format!("ends at index {last_index}, but the database has applied index {applied_index}");
    let fatal_line = log.last().unwrap().to_string();
    assert!(fatal_line.contains(&reason), "{fatal_line}");

    // etcd logs the message only for a forced start.
    let (log, code) = MemberProcess::spawn(fixture.command(&[]), fixture.ports).wait_for_exit();
    assert_eq!(code, Some(1));
    assert!(log.iter().all(|line| line["msg"] != MESSAGE));
}

#[test]
fn an_old_wal_is_not_applied_to_a_restored_database() {
    let fixture = Fixture::populated(&[]);
    // Make the directory look like the mount point of a new disk.
    fs::create_dir_all(fixture.path("new/lost+found")).unwrap();
    fixture.restore("new");
    fixture.assert_start_rejected("the database was restored from a backup");

    // The restored database's own WAL is applied, even if the database has not changed since the restore.
    fs::remove_dir_all(fixture.path("wal")).unwrap();
    fs::rename(fixture.path("new"), fixture.path("wal")).unwrap();
    put_keys(&fixture.start(&[NO_FLUSH]), 10..12);
    assert_eq!(key_count(&fixture.start(&[])), 12);

    // Now the old WAL starts exactly like the new one.
    fixture.restore("new");
    fixture.assert_start_rejected("the database was restored from a backup");
}

#[test]
fn a_database_restored_a_second_time_rejects_the_wal_of_the_first_restore() {
    let fixture = Fixture::populated(&[]);
    fs::remove_dir_all(fixture.path("wal")).unwrap();
    fixture.restore("wal");
    let database = fixture.path("data/member/snap/db");
    let restored_copy = fixture.path("restored");
    fs::copy(&database, &restored_copy).unwrap();
    let member = fixture.start(&[NO_FLUSH]);
    let record = fixture.path("data/member/snap/db.started");
    eventually("moved on", || fs::metadata(&record).unwrap().len() > 0);
    put_keys(&member, 10..12);
    drop(member);
    fs::rename(restored_copy, database).unwrap();
    fixture.assert_start_rejected("the database was restored from a backup");
}

#[test]
fn an_old_wal_with_snapshots_is_not_applied_to_a_restored_database() {
    let fixture = Fixture::populated(&[]);
    take_snapshots(fixture.start(&FREQUENT_SNAPSHOTS), &fixture.path("data"));
    fixture.restore("new");
    fixture.assert_start_rejected("before the WAL's snapshot");
}

#[test]
fn a_database_older_than_the_snapshot_is_corrupt_only_if_a_meta_page_is_invalid() {
    let fixture = Fixture::populated(&[]);
    let path = fixture.path("data/member/snap/db");
    let mut old_db = fs::read(&path).unwrap();
    take_snapshots(fixture.start(&FREQUENT_SNAPSHOTS), &fixture.path("data"));
    for (zeroed_len, reason) in [(0, "do not belong together"), (512, "damaged: a meta page")] {
        old_db[..zeroed_len].fill(0);
        fs::write(&path, &old_db).unwrap();
        let error = startup_error(fixture.command(&[]));
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn the_wal_of_another_cluster_is_rejected() {
    let fixture = Fixture::populated(&[]);
    let other = Fixture::populated(&[]);
    put_keys(&other.start(&[]), 0..5);
    fs::remove_dir_all(fixture.path("wal")).unwrap();
    fs::rename(other.path("wal"), fixture.path("wal")).unwrap();
    fixture.assert_start_rejected("contains none of that cluster's members");
}

const FREQUENT_SNAPSHOTS: [&str; 2] = ["--snapshot-count=5", "--backend-batch-interval=1ms"];

fn snap_files(data_dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data_dir.join("member/snap")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension() == Some("snap".as_ref()))
        .collect()
}

/// Writes until the log records a snapshot and has removed its first segment. Then stops the member.
fn take_snapshots(mut member: MemberProcess, data_dir: &Path) {
    eventually("four snapshots", || {
        member.put("large", &"v".repeat(100_000)).unwrap();
        snap_files(data_dir).len() >= 4
    });
    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn snapshots_do_not_wait_for_the_batch_interval() {
    let fixture = Fixture::new();
    let member = fixture.start(&["--snapshot-count=5", NO_FLUSH]);
    for snapshots in 1..=3 {
        put_keys(&member, 0..6);
        eventually("another snapshot", || {
            snap_files(&fixture.path("data")).len() >= snapshots
        });
    }
}

#[test]
fn a_member_starts_without_snap_files() {
    let fixture = Fixture::populated(&[]);
    take_snapshots(fixture.start(&FREQUENT_SNAPSHOTS), &fixture.path("data"));
    assert!(
        !fixture
            .path("wal/0000000000000000-0000000000000000.wal")
            .exists()
    );
    for path in snap_files(&fixture.path("data")) {
        fs::remove_file(path).unwrap();
    }
    let member = fixture.start(&[]);
    put_keys(&member, 10..11);
    assert_eq!(key_count(&member), 11);
}

fn member_ids(member: &MemberProcess) -> (u64, Vec<u64>) {
    let list = member.call(MemberListRequest::default()).unwrap();
    let ids = list.members.iter().map(|member| member.id);
    (list.header.unwrap().member_id, ids.collect())
}

/// Asserts that `--force-new-cluster` turns the member into a single-member cluster with ten keys, and that it stays
/// that way across restarts.
fn assert_forces_new_cluster(command: impl Fn() -> std::process::Command, ports: Ports) {
    for flags in [&["--force-new-cluster"][..], &[], &["--force-new-cluster"]] {
        let mut command = command();
        command.args(flags);
        let member = MemberProcess::start(command, ports);
        member.put("other", "value").unwrap();
        let (local_id, ids) = member_ids(&member);
        assert_eq!((key_count(&member), ids), (10, vec![local_id]));
    }
}

#[test]
fn force_new_cluster_works_on_a_removed_member() {
    let cluster = Cluster::new(2, &["--strict-reconfig-check=false"]);
    let mut members = cluster.start_leader_first();
    put_keys(&members[0], 0..10);
    // The leader applies its own removal. It may exit before it responds.
    let id = member_ids(&members[0]).0;
    let _ = members[0].call(MemberRemoveRequest { id });
    members[0].wait_for_exit();
    let ports = members[0].ports;
    drop(members);
    assert_forces_new_cluster(|| cluster.command(cluster.position(ports)), ports);
}

#[test]
fn force_new_cluster_works_on_a_learner_not_yet_recorded_in_its_database() {
    let fixture = Fixture::populated(&[]);
    let voter = fixture.start(&[]);
    let ports = Ports::free();
    voter.call(request::add_learner(url(ports.peer))).unwrap();
    let initial_cluster = format!(
        "--initial-cluster=m={},l={}",
        url(voter.ports.peer),
        url(ports.peer)
    );
    let learner_command = || {
        let mut command = command("l", &fixture.path("learner"), ports);
        command.args([
            &initial_cluster,
            "--initial-cluster-state=existing",
            NO_FLUSH,
        ]);
        command
    };
    crate::cluster::wait_for_cluster_version(voter.ports);
    MemberProcess::spawn(learner_command(), ports).wait_for_log(SERVING);
    drop(voter);
    assert_forces_new_cluster(learner_command, ports);
}
