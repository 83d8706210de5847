//! Tests of backup and restore with the command-line tools.

use std::{
    fs,
    io::Write,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Command,
};

use kvstore::pb::etcdserverpb::{AuthEnableRequest, HashKvRequest, HashKvResponse, StatusRequest};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testkit::request;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, command, eventually, program, url},
    tool::{error_of, output_of},
};

fn text(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn save(member: &MemberProcess, to: &Path) {
    let endpoint = format!("--endpoints={}", url(member.ports.client));
    let printed = output_of(&["snapshot", "save", &endpoint, text(to)]);
    let expected = format!("Snapshot saved at {}\n", to.display());
    assert!(printed.starts_with(&expected), "{printed}");
}

fn hash_kv(member: &MemberProcess, revision: i64) -> HashKvResponse {
    let hash = member.call(HashKvRequest { revision });
    HashKvResponse {
        header: None,
        ..hash.unwrap()
    }
}

fn value(member: &MemberProcess, key: &'static str) -> Option<Vec<u8>> {
    let found = member.call(request::get(key)).unwrap().kvs;
    found.first().map(|found| found.value.to_vec())
}

/// A member with some history, a snapshot file of it, and the directory of both.
fn saved() -> (MemberProcess, PathBuf, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::alone(&dir.path().join("old"), &[]);
    for at in 0..50 {
        member
            .put(&format!("k{}", at % 20), &format!("value {at}"))
            .unwrap();
    }
    let snapshot = dir.path().join("backup.db");
    save(&member, &snapshot);
    (member, snapshot, dir)
}

#[test]
fn a_cluster_of_three_is_restored_from_a_snapshot_of_one_member() {
    let (old, snapshot, dir) = saved();
    let expected = hash_kv(&old, 0);
    let output = output_of(&["hashkv", text(&snapshot), "--write-out=json"]);
    let output: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(output["hash"], expected.hash);
    assert_eq!(output["hashRevision"], 51);
    let output = output_of(&["snapshot", "status", "-w", "json", text(&snapshot)]);
    let output: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(
        (&output["revision"], &output["totalKey"]),
        (&51.into(), &20.into())
    );
    old.put("after", "the snapshot").unwrap();
    drop(old);

    let cluster = Cluster::new(3, &[]);
    for (at, ports) in cluster.ports.iter().enumerate() {
        let flags = [
            format!("--name=n{at}"),
            format!("--initial-cluster={}", cluster.list()),
            format!("--initial-advertise-peer-urls={}", url(ports.peer)),
            format!("--data-dir={}", cluster.path(at).display()),
        ];
        let flags = flags.iter().map(String::as_str);
        let restore = ["snapshot", "restore", text(&snapshot)];
        let printed = output_of(&restore.into_iter().chain(flags).collect::<Vec<_>>());
        assert_eq!(printed, "");
    }
    let members = cluster.start();
    for member in &members {
        assert_eq!(hash_kv(member, 51), expected);
        assert_eq!(value(member, "after"), None);
    }
    members[0].put("k0", "goes on").unwrap();
    for member in &members {
        assert_eq!(value(member, "k0").unwrap(), b"goes on");
    }
    drop(dir);
}

#[test]
fn a_restore_can_raise_the_revision_above_all_seen_ones() {
    let (old, snapshot, dir) = saved();
    drop(old);
    let ports = Ports::free();
    let peer = url(ports.peer);
    let data = dir.path().join("new");
    let cluster = format!("--initial-cluster=m={peer}");
    let advertised = format!("--initial-advertise-peer-urls={peer}");
    let data_flag = format!("--data-dir={}", data.display());
    let wal_flag = format!("--wal-dir={}", dir.path().join("log/wal").display());
    let restore = [
        "snapshot",
        "restore",
        text(&snapshot),
        "--name=m",
        &cluster,
        &advertised,
        &data_flag,
        &wal_flag,
        "--initial-memory-map-size=1000",
        "--bump-revision",
        "1000000",
    ];
    let reason = error_of(&restore);
    assert!(reason.contains("--mark-compacted required"), "{reason}");
    output_of(&[&restore[..], &["--mark-compacted"]].concat());

    let mut server = command("m", &data, ports);
    server.arg(&wal_flag);
    let member = MemberProcess::serving(server, ports);
    assert_eq!(value(&member, "k3").unwrap(), b"value 43");
    let at = |revision| request::get_at("k3", revision);
    let refused = member.call(at(51)).unwrap_err();
    assert!(refused.message().contains("compacted"), "{refused}");
    let put = member.put("k3", "new").unwrap();
    assert_eq!(put.header.unwrap().revision, 1_000_052);
}

#[test]
fn command_lines_of_etcdctl_work() {
    let (member, snapshot, dir) = saved();
    let url = url(member.ports.client);
    let to = dir.path().join("new.db");
    let bare = url.strip_prefix("http://").unwrap();
    let slash = format!("{url}/");
    for options in [
        &["--endpoints", &url, "snapshot", "save"][..],
        &["--endpoints", &slash, "--write-out=table", "snap", "save"],
        &[
            "snapshot",
            "--endpoints",
            bare,
            "--dial-timeout=20s",
            "save",
            "--command-timeout=60s",
        ],
    ] {
        output_of(&[options, &[text(&to)]].concat());
        fs::remove_file(&to).unwrap();
    }
    let status = ["--endpoints", &url, "snapshot", "status", text(&snapshot)];
    assert!(output_of(&status).contains(", 51, 20, "));

    let defragmented = output_of(&["defrag", "--cluster", "--endpoints", &url]);
    let expected = format!("Finished defragmenting etcd member[{url}]. took ");
    assert!(defragmented.starts_with(&expected), "{defragmented}");
}

#[test]
fn a_save_checks_where_it_writes_before_the_download() {
    let dir = tempfile::tempdir().unwrap();
    // Nothing listens there: the destination is checked first.
    let endpoint = format!("--endpoints={}", url(Ports::free().client));
    let save = |to: &Path| error_of(&["snapshot", "save", &endpoint, text(to)]);
    assert!(save(dir.path()).contains("is a directory"));
    assert!(save(&dir.path().join("none/backup.db")).contains("No such file"));
}

#[test]
fn an_interrupted_save_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    // Accepts the connection and says nothing.
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoints={}", silent.local_addr().unwrap());
    let mut tool = program("snapshot save");
    tool.args([&endpoint, "--dial-timeout=60s"]);
    let mut tool = tool.arg(dir.path().join("backup.db")).spawn().unwrap();
    let files = || fs::read_dir(dir.path()).unwrap().count();
    eventually("writing", || files() == 1);
    kill_process(Pid::from_child(&tool), Signal::INT).unwrap();
    assert_eq!(tool.wait().unwrap().code(), Some(1));
    assert_eq!(files(), 0);
}

#[test]
fn an_incomplete_snapshot_is_refused() {
    let (old, snapshot, dir) = saved();
    drop(old);
    let data = dir.path().join("default.etcd");
    let data_flag = format!("--data-dir={}", data.display());
    let restore = |file: &Path| ["snapshot", "restore", text(file), &data_flag].map(str::to_owned);
    let error_of = |file: &Path, more: &[&str]| {
        let restore = restore(file);
        let words: Vec<&str> = restore.iter().map(String::as_str).collect();
        error_of(&[&words[..], more].concat())
    };

    let whole = fs::read(&snapshot).unwrap();
    let mut damaged = whole.clone();
    let at = damaged.len() / 2;
    damaged[at] ^= 0x10;
    let wrong = dir.path().join("wrong.db");
    fs::write(&wrong, damaged).unwrap();
    let reason = error_of(&wrong, &[]);
    assert!(reason.contains("expected sha256"), "{reason}");
    let bare = dir.path().join("bare.db");
    fs::write(&bare, &whole[..whole.len() - 32]).unwrap();
    let reason = error_of(&bare, &[]);
    assert!(reason.contains("checksum not found"), "{reason}");
    assert!(reason.contains("--skip-hash-check"), "{reason}");
    let garbage = dir.path().join("garbage.db");
    fs::write(&garbage, [7; 20_000]).unwrap();
    let reason = error_of(&garbage, &["--skip-hash-check"]);
    assert!(reason.contains("not a database file"), "{reason}");
    assert_eq!(fs::read_dir(&data).unwrap().count(), 0, "nothing is left");
    // Every ext4 file system has one.
    fs::create_dir(data.join("lost+found")).unwrap();

    let mut words = restore(&bare).to_vec();
    words.push("--skip-hash-check=true".into());
    output_of(&words.iter().map(String::as_str).collect::<Vec<_>>());
    let member = fs::read(data.join("member/snap/db")).unwrap();
    let reason = error_of(&snapshot, &[]);
    assert!(reason.contains("not empty"), "{reason}");
    assert!(fs::read(data.join("member/snap/db")).unwrap() == member);
}

#[test]
fn a_database_is_defragmented_while_no_member_uses_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::alone(dir.path(), &[]);
    let large = "x".repeat(100_000);
    for at in 0..100 {
        member.put("large", &format!("{at}{large}")).unwrap();
    }
    let status = member.call(StatusRequest {});
    let revision = status.unwrap().header.unwrap().revision;
    member.call(request::physical_compaction(revision)).unwrap();
    let hash = hash_kv(&member, 0);
    let data_flag = format!("--data-dir={}", dir.path().display());
    let reason = error_of(&["defrag", &data_flag]);
    assert!(reason.contains("in use by another process"), "{reason}");

    assert!(member.terminate().success());
    let database = dir.path().join("member/snap/db");
    let before = database.metadata().unwrap().len();
    let printed = output_of(&["defrag", &data_flag]);
    assert!(printed.starts_with("Finished defragmenting "), "{printed}");
    let after = database.metadata().unwrap().len();
    assert!(after < before / 10, "{before} bytes became {after}");
    let member = MemberProcess::alone(dir.path(), &[]);
    assert_eq!(hash_kv(&member, 0), hash);
}

#[test]
fn a_user_with_the_role_root_may_save_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::alone(&dir.path().join("m"), &["--bcrypt-cost=4"]);
    member.call(request::add_user("root", "secret")).unwrap();
    member.call(request::grant_role("root", "root")).unwrap();
    member.call(AuthEnableRequest {}).unwrap();
    let endpoint = format!("--endpoints={}", url(member.ports.client));
    let to = dir.path().join("backup.db");
    let save = ["snapshot", "save", text(&to), &endpoint];
    for (user, reason) in [
        (&[][..], "etcdserver: user name is empty"),
        (&["--user=root"], "--user needs a password"),
        (&["--user=root:guess"], "authentication failed"),
    ] {
        let error = error_of(&[&save[..], user].concat());
        assert!(error.contains(reason), "{error}");
        assert!(!to.exists());
    }
    for user in [
        &["--user=root:secret"][..],
        &["--user=root", "--password=secret"],
    ] {
        output_of(&[&save[..], user].concat());
        fs::remove_file(&to).unwrap();
    }
}

#[test]
fn an_interrupted_restore_leaves_no_data_and_an_ignored_signal_stays_ignored() {
    let dir = tempfile::tempdir().unwrap();
    // The restore waits for more data for as long as this pipe is open.
    let pipe = dir.path().join("pipe");
    assert!(
        Command::new("mkfifo")
            .arg(&pipe)
            .status()
            .unwrap()
            .success()
    );
    let data = dir.path().join("data");
    let interrupt = |prelude: &str, signal: Signal| {
        let mut writer = fs::File::options()
            .read(true)
            .write(true)
            .open(&pipe)
            .unwrap();
        writer.write_all(b"secret").unwrap();
        let mut restore = Command::new("sh")
            .args(["-c", &format!("{prelude} exec \"$@\""), "sh"])
            .arg(program("").get_program())
            .args([
                "etcdutl",
                "snapshot",
                "restore",
                text(&pipe),
                "--skip-hash-check",
            ])
            .args(["--data-dir", text(&data)])
            .spawn()
            .unwrap();
        eventually("copied", || {
            fs::read(data.join("member.part/snap/db")).is_ok_and(|bytes| bytes == b"secret")
        });
        // SIGTERM follows, because the test itself may have been started with the first signal ignored.
        for signal in [signal, Signal::TERM] {
            kill_process(Pid::from_child(&restore), signal).unwrap();
        }
        let status = restore.wait().unwrap();
        assert_eq!(fs::read_dir(&data).unwrap().count(), 0, "{signal:?}");
        status.code()
    };
    for signal in [Signal::HUP, Signal::INT, Signal::TERM] {
        assert!(interrupt("", signal) > Some(128));
    }
    if cfg!(target_os = "linux") {
        assert_eq!(interrupt("trap '' HUP;", Signal::HUP), Some(143));
    }
}
