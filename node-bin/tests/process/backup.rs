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
    member::{MemberProcess, Ports, command, eventually, node_bin_command, url},
    tool::{tool_error, tool_output},
};

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

fn save(member: &MemberProcess, destination: &Path) {
    let endpoint = format!("--endpoints={}", url(member.ports.client));
    let stdout = tool_output(&["snapshot", "save", &endpoint, path_str(destination)]);
    let expected = format!("Snapshot saved at {}\n", destination.display());
    assert!(stdout.starts_with(&expected), "{stdout}");
}

fn hash_kv(member: &MemberProcess, revision: i64) -> HashKvResponse {
    let hash = member.call(HashKvRequest { revision });
    HashKvResponse {
        header: None,
        ..hash.unwrap()
    }
}

fn read_value(member: &MemberProcess, key: &'static str) -> Option<Vec<u8>> {
    let kvs = member.call(request::get(key)).unwrap().kvs;
    kvs.first().map(|kv| kv.value.to_vec())
}

/// Returns a member with some history, a snapshot file of it, and the directory that holds both.
fn member_with_snapshot() -> (MemberProcess, PathBuf, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::start_single(&dir.path().join("old"), &[]);
    for i in 0..50 {
        member
            .put(&format!("k{}", i % 20), &format!("value {i}"))
            .unwrap();
    }
    let snapshot = dir.path().join("backup.db");
    save(&member, &snapshot);
    (member, snapshot, dir)
}

#[test]
fn a_cluster_of_three_is_restored_from_a_snapshot_of_one_member() {
    let (source_member, snapshot, dir) = member_with_snapshot();
    let expected = hash_kv(&source_member, 0);
    let output = tool_output(&["hashkv", path_str(&snapshot), "--write-out=json"]);
    let output: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(output["hash"], expected.hash);
    assert_eq!(output["hashRevision"], 51);
    let output = tool_output(&["snapshot", "status", "-w", "json", path_str(&snapshot)]);
    let output: Value = serde_json::from_str(&output).unwrap();
    assert_eq!(
        (&output["revision"], &output["totalKey"]),
        (&51.into(), &20.into())
    );
    source_member.put("after", "the snapshot").unwrap();
    drop(source_member);

    let cluster = Cluster::new(3, &[]);
    for (index, ports) in cluster.ports.iter().enumerate() {
        let flags = [
            format!("--name=n{index}"),
            format!("--initial-cluster={}", cluster.initial_cluster()),
            format!("--initial-advertise-peer-urls={}", url(ports.peer)),
            format!("--data-dir={}", cluster.default_data_dir(index).display()),
        ];
        let flags = flags.iter().map(String::as_str);
        let restore = ["snapshot", "restore", path_str(&snapshot)];
        let stdout = tool_output(&restore.into_iter().chain(flags).collect::<Vec<_>>());
        assert_eq!(stdout, "");
    }
    let members = cluster.start();
    for member in &members {
        assert_eq!(hash_kv(member, 51), expected);
        assert_eq!(read_value(member, "after"), None);
    }
    members[0].put("k0", "goes on").unwrap();
    for member in &members {
        assert_eq!(read_value(member, "k0").unwrap(), b"goes on");
    }
    drop(dir);
}

#[test]
fn a_restore_can_bump_the_revision_and_mark_it_compacted() {
    let (source_member, snapshot, dir) = member_with_snapshot();
    drop(source_member);
    let ports = Ports::free();
    let peer = url(ports.peer);
    let data_dir = dir.path().join("new");
    let cluster_flag = format!("--initial-cluster=m={peer}");
    let advertise_flag = format!("--initial-advertise-peer-urls={peer}");
    let data_flag = format!("--data-dir={}", data_dir.display());
    let wal_flag = format!("--wal-dir={}", dir.path().join("log/wal").display());
    let restore = [
        "snapshot",
        "restore",
        path_str(&snapshot),
        "--name=m",
        &cluster_flag,
        &advertise_flag,
        &data_flag,
        &wal_flag,
        "--initial-memory-map-size=1000",
        "--bump-revision",
        "1000000",
    ];
    let reason = tool_error(&restore);
    assert!(reason.contains("--mark-compacted required"), "{reason}");
    tool_output(&[&restore[..], &["--mark-compacted"]].concat());

    let mut server = command("m", &data_dir, ports);
    server.arg(&wal_flag);
    let member = MemberProcess::start(server, ports);
    assert_eq!(read_value(&member, "k3").unwrap(), b"value 43");
    let read_at = |revision| request::get_at("k3", revision);
    let error = member.call(read_at(51)).unwrap_err();
    assert!(error.message().contains("compacted"), "{error}");
    let put = member.put("k3", "new").unwrap();
    assert_eq!(put.header.unwrap().revision, 1_000_052);
}

#[test]
fn etcdctl_command_lines_are_accepted() {
    let (member, snapshot, dir) = member_with_snapshot();
    let url = url(member.ports.client);
    let destination = dir.path().join("new.db");
    let without_scheme = url.strip_prefix("http://").unwrap();
    let with_trailing_slash = format!("{url}/");
    for options in [
        &["--endpoints", &url, "snapshot", "save"][..],
        &[
            "--endpoints",
            &with_trailing_slash,
            "--write-out=table",
            "snap",
            "save",
        ],
        &[
            "snapshot",
            "--endpoints",
            without_scheme,
            "--dial-timeout=20s",
            "save",
            "--command-timeout=60s",
        ],
    ] {
        tool_output(&[options, &[path_str(&destination)]].concat());
        fs::remove_file(&destination).unwrap();
    }
    let status = [
        "--endpoints",
        &url,
        "snapshot",
        "status",
        path_str(&snapshot),
    ];
    assert!(tool_output(&status).contains(", 51, 20, "));

    let stdout = tool_output(&["defrag", "--cluster", "--endpoints", &url]);
    let expected = format!("Finished defragmenting etcd member[{url}]. took ");
    assert!(stdout.starts_with(&expected), "{stdout}");
}

#[test]
fn snapshot_save_checks_the_destination_before_downloading() {
    let dir = tempfile::tempdir().unwrap();
    // Nothing listens on this port, so the errors show that the destination is checked first.
    let endpoint = format!("--endpoints={}", url(Ports::free().client));
    let save =
        |destination: &Path| tool_error(&["snapshot", "save", &endpoint, path_str(destination)]);
    assert!(save(dir.path()).contains("is a directory"));
    assert!(save(&dir.path().join("none/backup.db")).contains("No such file"));
}

#[test]
fn an_interrupted_save_leaves_no_file() {
    let dir = tempfile::tempdir().unwrap();
    // Accepts the connection but never responds.
    let silent_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--endpoints={}", silent_listener.local_addr().unwrap());
    let mut tool = node_bin_command("snapshot save");
    tool.args([&endpoint, "--dial-timeout=60s"]);
    let mut tool = tool.arg(dir.path().join("backup.db")).spawn().unwrap();
    let file_count = || fs::read_dir(dir.path()).unwrap().count();
    eventually("writing", || file_count() == 1);
    kill_process(Pid::from_child(&tool), Signal::INT).unwrap();
    assert_eq!(tool.wait().unwrap().code(), Some(1));
    assert_eq!(file_count(), 0);
}

#[test]
fn an_incomplete_snapshot_is_rejected() {
    let (source_member, snapshot, dir) = member_with_snapshot();
    drop(source_member);
    let data_dir = dir.path().join("default.etcd");
    let data_flag = format!("--data-dir={}", data_dir.display());
    let restore =
        |file: &Path| ["snapshot", "restore", path_str(file), &data_flag].map(str::to_owned);
    let restore_error = |file: &Path, extra_args: &[&str]| {
        let restore = restore(file);
        let args: Vec<&str> = restore.iter().map(String::as_str).collect();
        tool_error(&[&args[..], extra_args].concat())
    };

    let intact = fs::read(&snapshot).unwrap();
    let mut corrupt = intact.clone();
    let offset = corrupt.len() / 2;
    corrupt[offset] ^= 0x10;
    let corrupt_file = dir.path().join("wrong.db");
    fs::write(&corrupt_file, corrupt).unwrap();
    let reason = restore_error(&corrupt_file, &[]);
    assert!(reason.contains("expected sha256"), "{reason}");
    let without_checksum = dir.path().join("bare.db");
    fs::write(&without_checksum, &intact[..intact.len() - 32]).unwrap();
    let reason = restore_error(&without_checksum, &[]);
    assert!(reason.contains("checksum not found"), "{reason}");
    assert!(reason.contains("--skip-hash-check"), "{reason}");
    let garbage = dir.path().join("garbage.db");
    fs::write(&garbage, [7; 20_000]).unwrap();
    let reason = restore_error(&garbage, &["--skip-hash-check"]);
    assert!(reason.contains("not a database file"), "{reason}");
    assert_eq!(
        fs::read_dir(&data_dir).unwrap().count(),
        0,
        "nothing is left"
    );
    // Every ext4 file system has this directory.
    fs::create_dir(data_dir.join("lost+found")).unwrap();

    let mut args = restore(&without_checksum).to_vec();
    args.push("--skip-hash-check=true".into());
    tool_output(&args.iter().map(String::as_str).collect::<Vec<_>>());
    let restored_db = fs::read(data_dir.join("member/snap/db")).unwrap();
    let reason = restore_error(&snapshot, &[]);
    assert!(reason.contains("not empty"), "{reason}");
    assert!(fs::read(data_dir.join("member/snap/db")).unwrap() == restored_db);
}

#[test]
fn a_database_is_defragmented_while_no_member_uses_it() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::start_single(dir.path(), &[]);
    let large_value = "x".repeat(100_000);
    for i in 0..100 {
        member.put("large", &format!("{i}{large_value}")).unwrap();
    }
    let status = member.call(StatusRequest {});
    let revision = status.unwrap().header.unwrap().revision;
    member.call(request::physical_compaction(revision)).unwrap();
    let hash = hash_kv(&member, 0);
    let data_flag = format!("--data-dir={}", dir.path().display());
    let reason = tool_error(&["defrag", &data_flag]);
    assert!(reason.contains("in use by another process"), "{reason}");

    assert!(member.terminate().success());
    let database = dir.path().join("member/snap/db");
    let before = database.metadata().unwrap().len();
    let stdout = tool_output(&["defrag", &data_flag]);
    assert!(stdout.starts_with("Finished defragmenting "), "{stdout}");
    let after = database.metadata().unwrap().len();
    assert!(after < before / 10, "{before} bytes became {after}");
    let member = MemberProcess::start_single(dir.path(), &[]);
    assert_eq!(hash_kv(&member, 0), hash);
}

#[test]
fn a_user_with_the_role_root_may_save_a_snapshot() {
    let dir = tempfile::tempdir().unwrap();
    let member = MemberProcess::start_single(&dir.path().join("m"), &["--bcrypt-cost=4"]);
    member.call(request::add_user("root", "secret")).unwrap();
    member.call(request::grant_role("root", "root")).unwrap();
    member.call(AuthEnableRequest {}).unwrap();
    let endpoint = format!("--endpoints={}", url(member.ports.client));
    let destination = dir.path().join("backup.db");
    let save = ["snapshot", "save", path_str(&destination), &endpoint];
    for (user, reason) in [
        (&[][..], "etcdserver: user name is empty"),
        (&["--user=root"], "--user needs a password"),
        (&["--user=root:guess"], "authentication failed"),
    ] {
        let error = tool_error(&[&save[..], user].concat());
        assert!(error.contains(reason), "{error}");
        assert!(!destination.exists());
    }
    for user in [
        &["--user=root:secret"][..],
        &["--user=root", "--password=secret"],
    ] {
        tool_output(&[&save[..], user].concat());
        fs::remove_file(&destination).unwrap();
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
    let data_dir = dir.path().join("data");
    let interrupt = |prelude: &str, signal: Signal| {
        let mut writer = fs::File::options()
            .read(true)
            .write(true)
            .open(&pipe)
            .unwrap();
        writer.write_all(b"secret").unwrap();
        let mut restore = Command::new("sh")
            .args(["-c", &format!("{prelude} exec \"$@\""), "sh"])
            .arg(node_bin_command("").get_program())
            .args([
                "etcdutl",
                "snapshot",
                "restore",
                path_str(&pipe),
                "--skip-hash-check",
            ])
            .args(["--data-dir", path_str(&data_dir)])
            .spawn()
            .unwrap();
        eventually("copied", || {
            fs::read(data_dir.join("member.part/snap/db")).is_ok_and(|bytes| bytes == b"secret")
        });
        // SIGTERM follows, because the test itself may have been started with the first signal ignored.
        for signal in [signal, Signal::TERM] {
            kill_process(Pid::from_child(&restore), signal).unwrap();
        }
        let status = restore.wait().unwrap();
        assert_eq!(fs::read_dir(&data_dir).unwrap().count(), 0, "{signal:?}");
        status.code()
    };
    for signal in [Signal::HUP, Signal::INT, Signal::TERM] {
        assert!(interrupt("", signal) > Some(128));
    }
    if cfg!(target_os = "linux") {
        assert_eq!(interrupt("trap '' HUP;", Signal::HUP), Some(143));
    }
}
