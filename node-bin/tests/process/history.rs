//! Tests of starts on a log and a database of which one is damaged, replaced or incomplete.

use std::{
    fs,
    path::{Path, PathBuf},
};

use kvstore::pb::etcdserverpb::{MemberListRequest, MemberRemoveRequest};
use testkit::request;

use crate::{
    cluster::Cluster,
    disk::contents,
    member::{MemberProcess, Ports, SERVING, command, eventually, refusal, url},
    tool::output_of,
};

const SMALL_SEGMENTS: &str = "--unsafe-wal-segment-bytes=262144";
/// After a kill, the database lacks all entries of this process.
const NO_FLUSH: &str = "--backend-batch-interval=1h";

/// The only member of a cluster, with its log in a directory of its own. Each start has the same ids.
struct Split {
    home: tempfile::TempDir,
    ports: Ports,
}

impl Split {
    fn new() -> Split {
        Split {
            home: tempfile::tempdir().unwrap(),
            ports: Ports::free(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn command(&self, flags: &[&str]) -> std::process::Command {
        let mut command = command("m", &self.path("data"), self.ports);
        command.arg("--wal-dir").arg(self.path("wal"));
        command.arg(SMALL_SEGMENTS).args(flags);
        command
    }

    fn start(&self, flags: &[&str]) -> MemberProcess {
        MemberProcess::serving(self.command(flags), self.ports)
    }

    /// Runs the member, writes ten keys and stops it.
    fn used(flags: &[&str]) -> Split {
        let split = Split::new();
        let mut member = split.start(flags);
        put_keys(&member, 0..10);
        let endpoint = format!("--endpoints={}", url(split.ports.client));
        output_of(&["snapshot", "save", &endpoint, text(&split.path("backup"))]);
        assert_eq!(member.terminate().code(), Some(0));
        split
    }

    /// Replaces the data directory by the backup. The new log is in `wal`.
    fn restore(&self, wal: &str) {
        fs::remove_dir_all(self.path("data")).unwrap();
        let peer = url(self.ports.peer);
        output_of(&[
            "snapshot",
            "restore",
            text(&self.path("backup")),
            &format!("--data-dir={}", text(&self.path("data"))),
            &format!("--wal-dir={}", text(&self.path(wal))),
            "--name=m",
            &format!("--initial-cluster=m={peer}"),
            &format!("--initial-advertise-peer-urls={peer}"),
        ]);
    }

    /// Asserts that the start is refused for this reason, that the log is named, and that no file changes.
    fn is_refused(&self, reason: &str) {
        let before = contents(self.home.path());
        let error = refusal(self.command(&[]));
        let names_log = error.contains(text(&self.path("wal")));
        assert!(error.contains(reason) && names_log, "{error}");
        assert!(contents(self.home.path()) == before, "{error}");
    }

    /// Zeros `bytes` of the log, from the sector with this text on.
    fn zero(&self, from: &str, bytes: usize) {
        let (path, mut content) = contents(&self.path("wal")).remove(0);
        let found = content
            .windows(from.len())
            .position(|part| part == from.as_bytes());
        content[found.unwrap() / 512 * 512..][..bytes].fill(0);
        fs::write(path, content).unwrap();
    }
}

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn put_keys(member: &MemberProcess, numbers: std::ops::Range<u32>) {
    for number in numbers {
        member
            .put(&format!("key{number:02}"), &"v".repeat(1000))
            .unwrap();
    }
}

fn keys(member: &MemberProcess) -> i64 {
    let all = request::serializable(request::count_only(request::range("key", "kez")));
    member.call(all).unwrap().count
}

#[test]
fn a_hole_in_the_log_is_refused_even_if_the_database_ends_before_it() {
    let split = Split::new();
    put_keys(&split.start(&[NO_FLUSH]), 0..10);
    split.zero("key04", 512);
    split.is_refused("the log has a hole");
}

#[test]
fn a_log_that_ends_before_the_database_is_not_repaired() {
    let split = Split::used(&[]);
    split.zero("key08", 100_000);
    fs::write(split.path("wal/0.tmp"), "left over").unwrap();
    fs::write(split.path("data/member/snap/broken.snap"), "").unwrap();
    split.is_refused("but the database has applied index");
    fs::remove_dir_all(split.path("wal")).unwrap();
    fs::create_dir(split.path("wal")).unwrap();
    split.is_refused("there is no WAL");
}

#[test]
fn a_new_cluster_cannot_be_forced_if_the_database_is_ahead_of_the_log() {
    const MESSAGE: &str = "adjusted commit index is ahead of the last WAL entry";
    let split = Split::used(&[]);
    split.zero("key08", 100_000);
    let before = contents(split.home.path());

    let forced = split.command(&["--force-new-cluster"]);
    let (log, code) = MemberProcess::spawn(forced, split.ports).end();
    assert_eq!(code, Some(1));
    assert!(contents(split.home.path()) == before, "a file has changed");
    let line = log.iter().find(|line| line["msg"] == MESSAGE).unwrap();
    assert_eq!(line["level"], "error");
    let applied = line["adjusted-commit-index"].as_u64().unwrap();
    let last = line["last-wal-entry-index"].as_u64().unwrap();
    let reason = format!("ends at index {last}, but the database has applied index {applied}");
    let fatal = log.last().unwrap().to_string();
    assert!(fatal.contains(&reason), "{fatal}");

    // etcd logs the message only for a forced start.
    let (log, code) = MemberProcess::spawn(split.command(&[]), split.ports).end();
    assert_eq!(code, Some(1));
    assert!(log.iter().all(|line| line["msg"] != MESSAGE));
}

#[test]
fn an_old_log_is_not_applied_to_a_restored_database() {
    let split = Split::used(&[]);
    // As the mount point of a new disk.
    fs::create_dir_all(split.path("new/lost+found")).unwrap();
    split.restore("new");
    split.is_refused("the database was restored from a backup");

    // Its own log is applied, even if the database is still as the restore has left it.
    fs::remove_dir_all(split.path("wal")).unwrap();
    fs::rename(split.path("new"), split.path("wal")).unwrap();
    put_keys(&split.start(&[NO_FLUSH]), 10..12);
    assert_eq!(keys(&split.start(&[])), 12);

    // Now the old log begins exactly as the new one.
    split.restore("new");
    split.is_refused("the database was restored from a backup");
}

#[test]
fn the_start_of_one_restored_database_does_not_vouch_for_the_next() {
    let split = Split::used(&[]);
    fs::remove_dir_all(split.path("wal")).unwrap();
    split.restore("wal");
    let database = split.path("data/member/snap/db");
    let restored = split.path("restored");
    fs::copy(&database, &restored).unwrap();
    let member = split.start(&[NO_FLUSH]);
    let record = split.path("data/member/snap/db.started");
    eventually("moved on", || fs::metadata(&record).unwrap().len() > 0);
    put_keys(&member, 10..12);
    drop(member);
    fs::rename(restored, database).unwrap();
    split.is_refused("the database was restored from a backup");
}

#[test]
fn an_old_log_with_snapshots_is_not_applied_to_a_restored_database() {
    let split = Split::used(&[]);
    take_snapshots(split.start(&OFTEN), &split.path("data"));
    split.restore("new");
    split.is_refused("before the WAL's snapshot");
}

#[test]
fn a_database_before_the_snapshot_is_damaged_only_if_a_meta_page_is_invalid() {
    let split = Split::used(&[]);
    let path = split.path("data/member/snap/db");
    let mut old = fs::read(&path).unwrap();
    take_snapshots(split.start(&OFTEN), &split.path("data"));
    for (zeroed, reason) in [(0, "do not belong together"), (512, "damaged: a meta page")] {
        old[..zeroed].fill(0);
        fs::write(&path, &old).unwrap();
        let error = refusal(split.command(&[]));
        assert!(error.contains(reason), "{error}");
    }
}

#[test]
fn the_log_of_another_cluster_is_refused() {
    let split = Split::used(&[]);
    let other = Split::used(&[]);
    put_keys(&other.start(&[]), 0..5);
    fs::remove_dir_all(split.path("wal")).unwrap();
    fs::rename(other.path("wal"), split.path("wal")).unwrap();
    split.is_refused("contains none of that cluster's members");
}

const OFTEN: [&str; 2] = ["--snapshot-count=5", "--backend-batch-interval=1ms"];

fn snap_files(data: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(data.join("member/snap")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths
        .filter(|path| path.extension() == Some("snap".as_ref()))
        .collect()
}

/// Writes until the log records a snapshot and has removed its first segment. Then stops the member.
fn take_snapshots(mut member: MemberProcess, data: &Path) {
    eventually("four snapshots", || {
        member.put("large", &"v".repeat(100_000)).unwrap();
        snap_files(data).len() >= 4
    });
    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn snapshots_do_not_wait_for_the_batch_interval() {
    let split = Split::new();
    let member = split.start(&["--snapshot-count=5", NO_FLUSH]);
    for snapshots in 1..=3 {
        put_keys(&member, 0..6);
        eventually("another snapshot", || {
            snap_files(&split.path("data")).len() >= snapshots
        });
    }
}

#[test]
fn a_member_starts_without_snap_files() {
    let split = Split::used(&[]);
    take_snapshots(split.start(&OFTEN), &split.path("data"));
    assert!(
        !split
            .path("wal/0000000000000000-0000000000000000.wal")
            .exists()
    );
    for path in snap_files(&split.path("data")) {
        fs::remove_file(path).unwrap();
    }
    let member = split.start(&[]);
    put_keys(&member, 10..11);
    assert_eq!(keys(&member), 11);
}

fn member_ids(member: &MemberProcess) -> (u64, Vec<u64>) {
    let list = member.call(MemberListRequest::default()).unwrap();
    let ids = list.members.iter().map(|member| member.id);
    (list.header.unwrap().member_id, ids.collect())
}

/// Asserts that the member becomes a cluster of one with ten keys, and stays one.
fn is_forced(command: impl Fn() -> std::process::Command, ports: Ports) {
    for flags in [&["--force-new-cluster"][..], &[], &["--force-new-cluster"]] {
        let mut command = command();
        command.args(flags);
        let member = MemberProcess::serving(command, ports);
        member.put("other", "value").unwrap();
        let (own, ids) = member_ids(&member);
        assert_eq!((keys(&member), ids), (10, vec![own]));
    }
}

#[test]
fn a_removed_member_can_be_forced_to_become_a_cluster() {
    let cluster = Cluster::new(2, &["--strict-reconfig-check=false"]);
    let mut members = cluster.start_leader_first();
    put_keys(&members[0], 0..10);
    // The leader applies its own removal. It may end before it answers.
    let id = member_ids(&members[0]).0;
    let _ = members[0].call(MemberRemoveRequest { id });
    members[0].end();
    let ports = members[0].ports;
    drop(members);
    is_forced(|| cluster.command(cluster.position(ports)), ports);
}

#[test]
fn a_learner_can_be_forced_to_become_a_cluster_before_its_database_knows_it() {
    let split = Split::used(&[]);
    let voter = split.start(&[]);
    let ports = Ports::free();
    voter.call(request::add_learner(url(ports.peer))).unwrap();
    let list = format!(
        "--initial-cluster=m={},l={}",
        url(voter.ports.peer),
        url(ports.peer)
    );
    let learner = || {
        let mut command = command("l", &split.path("learner"), ports);
        command.args([&list, "--initial-cluster-state=existing", NO_FLUSH]);
        command
    };
    crate::cluster::wait_for_cluster_version(voter.ports);
    MemberProcess::spawn(learner(), ports).until(SERVING);
    drop(voter);
    is_forced(learner, ports);
}
