//! Tests of `etcdctl` when members exit and leases expire, of the tools' exit statuses, and of their operations on
//! files.

use std::{
    process::{Command, Stdio},
    sync::Arc,
};

use kvstore::pb::etcdserverpb::{DowngradeVersionTestRequest, StatusRequest};
use prost::Message;
use raft_node::{
    disk::RealDisk,
    wal::{Wal, WalOptions},
};
use testkit::{background::BackgroundProcess, internal, raftpb, request};
use transport_core::raftpb::HardState;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, WAIT_TIMEOUT, command, eventually, node_bin_command, url},
    tool::{self, tool_error, tool_output, try_output},
};

#[test]
fn a_watch_continues_after_its_member_exits() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let endpoints = Vec::from_iter(cluster.ports.iter().map(|ports| url(ports.client))).join(",");
    let mut tool = node_bin_command(&format!("etcdctl --endpoints {endpoints} watch --rev=1 k"));
    let mut watch = BackgroundProcess::start(&mut tool).unwrap();
    let mut next_event = || [(); 3].map(|()| watch.read_line_within(WAIT_TIMEOUT).unwrap());

    members[0].put("k", "1").unwrap();
    assert_eq!(next_event(), ["PUT", "k", "1"]);
    // This member is the first endpoint, so it serves the watch.
    drop(members.remove(0));
    eventually("writing", || members[0].put("k", "2").is_ok());
    assert_eq!(next_event(), ["PUT", "k", "2"]);
    drop(watch);
    let get = format!("etcdctl get k --print-value-only --endpoints {endpoints}");
    assert_eq!(tool_output(&Vec::from_iter(get.split(' '))), "2\n");
}

#[test]
fn a_waiter_whose_lease_is_revoked_neither_gets_the_lock_nor_wins_the_election() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let endpoint = url(member.ports.client);
    let etcdctl = ["etcdctl", "--endpoints", &endpoint];
    let run = |args: &[&str]| tool_output(&[&etcdctl[..], args].concat());
    for waiter in [
        &["lock", "--ttl=600", "job", "echo", "ran"][..],
        &["lock", "--ttl=600", "job"],
        &["elect", "job", "me"],
    ] {
        run(&["put", "job/holder", ""]);
        let mut tool = node_bin_command("");
        tool.args(etcdctl).args(waiter);
        let child = tool.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        // The hexadecimal id of the lease sorts before "holder".
        let waiter_key = || run(&["get", "job/", "job/holder", "--keys-only"]);
        eventually("the waiter has its key", || !waiter_key().is_empty());
        run(&["lease", "revoke", &waiter_key().trim_end()["job/".len()..]]);
        run(&["del", "job/holder"]);
        let output = child.unwrap().wait_with_output().unwrap();
        assert_eq!(
            (output.status.code(), &*output.stdout, &*output.stderr),
            (Some(1), &b""[..], &b"Error: session expired\n"[..]),
            "{waiter:?}"
        );
    }
    assert_eq!(run(&["lock", "job", "echo", "ran"]), "ran\n");
}

#[test]
fn a_token_can_replace_user_credentials() {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    let endpoint = url(member.ports.client);
    let etcdctl = ["etcdctl", "--endpoints", &endpoint];
    member.etcdctl("user add root:secret");
    member.etcdctl("auth enable");
    let login = member.call(request::authenticate("root", "secret"));
    let token = String::from_utf8(login.unwrap().token.into()).unwrap();
    let put = [&etcdctl[..], &["put", "k", "v", "--auth-jwt-token", &token]];
    assert_eq!(tool_output(&put.concat()), "OK\n");
    let error = tool_error(&[&etcdctl[..], &["get", "k"]].concat());
    assert_eq!(error, "etcdserver: user name is empty");
}

#[test]
fn etcdutl_exit_statuses_for_invalid_arguments_match_etcd() {
    for (line, expected) in [
        ("snapshot status", 128),
        ("snapshot status a b", 128),
        ("snapshot restore", 128),
        ("snapshot restore a --mark-compacted", 128),
        ("snapshot status --nonsense", 1),
        ("snapshot status a -w protobuf", 4),
        ("hashkv", 1),
        ("hashkv a --rev=x", 1),
        ("defrag", 1),
        ("completion x", 1),
        ("nonsense", 1),
        ("snapshot", 0),
        ("version x -w x", 0),
        ("migrate --data-dir=d --target-version=3.4", 128),
    ] {
        let output = node_bin_command("etcdutl")
            .args(line.split(' '))
            .output()
            .unwrap();
        assert_eq!(output.status.code(), Some(expected), "{line}");
    }
}

#[test]
fn an_unknown_or_missing_command_fails_in_every_tool() {
    let run = |line: &str| try_output(&mut node_bin_command(line));
    let groups = "snapshot lease member endpoint alarm downgrade auth user role check";
    let groups = groups.split(' ').map(|group| format!("etcdctl {group}"));
    let others = ["etcdctl", "etcdutl", "etcdutl snapshot"].map(String::from);
    for group in groups.chain(others) {
        for invalid_args in [
            "nonsense",
            "nonsense a --data-dir d",
            "-w json nonsense",
            "nonsense --help",
        ] {
            let errors = run(&format!("{group} {invalid_args}")).expect_err(&group);
            assert!(
                errors.contains("nonsense"),
                "{group} {invalid_args}: {errors}"
            );
        }
        assert!(run(&format!("{group} --nonsense")).is_err(), "{group}");
        for help in ["", "--help", "-w json", "-w json -h"] {
            assert!(run(&format!("{group} {help}")).is_ok(), "{group} {help}");
        }
    }
    assert!(run("etcdctl auth --user enable").is_err());
    for group in ["snapshot", "gateway", "grpc-proxy"] {
        for invalid_args in ["", "nonsense", "nonsense --data-dir d", "-w json nonsense"] {
            assert!(
                run(&format!("{group} {invalid_args}")).is_err(),
                "{group} {invalid_args}"
            );
        }
    }
}

#[test]
fn etcdctl_supports_the_offline_file_commands_of_v3_5() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name).display().to_string();
    let file = path("backup.db");
    let restored_dir = path("restored");
    let member = MemberProcess::start_single(&dir.path().join("old"), &[]);
    member.put("k", "v").unwrap();
    let endpoint = url(member.ports.client);
    // Scripts pass the connection options to every command.
    let etcdctl = ["etcdctl", "--endpoints", &endpoint];
    let run = |args: &[&str]| tool_output(&[&etcdctl[..], args].concat());
    let run_expecting_error = |args: &[&str]| tool_error(&[&etcdctl[..], args].concat());
    run(&["snapshot", "save", &file]);
    assert!(
        run_expecting_error(&["defrag", "--data-dir", &path("old")])
            .starts_with("Failed to defragment")
    );
    drop(member);

    let status = ["-w", "json", "snapshot", "status", &file];
    assert_eq!(
        run(&status),
        tool_output(&[&["etcdutl"], &status[..]].concat())
    );
    let restore = ["--data-dir", &restored_dir, "snapshot", "restore", &file];
    run(&restore);
    assert!(run_expecting_error(&restore).contains("not empty"));
    assert!(run(&["defrag", "--data-dir", &restored_dir]).starts_with("Finished defragmenting"));
    run_expecting_error(&["defrag", "--data-dir", &path("missing")]);
    run_expecting_error(&["snapshot", "status", &path("missing")]);
    let member = MemberProcess::start_single(restored_dir.as_ref(), &[]);
    assert_eq!(member.etcdctl("get k"), "k\nv\n");
}

#[test]
fn a_migration_needs_a_wal_that_the_older_version_understands() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::start_single(dir.path(), &[]);
    eventually("the cluster has its version", || {
        let status = member.call(StatusRequest {});
        status.is_ok_and(|status| status.storage_version == "3.6.0")
    });
    assert!(member.terminate().success());
    // Runs `etcdutl migrate`, and returns the last line of its standard error.
    let migrate = |target: &str, extra_args: &[&str]| {
        let mut tool = node_bin_command("etcdutl migrate --target-version");
        tool.arg(target).args(extra_args);
        tool.arg("--data-dir").arg(dir.path());
        let stderr = String::from_utf8(tool.output().unwrap().stderr).unwrap();
        stderr.lines().last().unwrap().to_owned()
    };
    let version = || {
        let database = dir.path().join("member/snap/db");
        let status = tool_output(&["etcdutl", "snapshot", "status", database.to_str().unwrap()]);
        let last_column = status.rsplit(", ").next().unwrap();
        last_column.trim_end().to_owned()
    };
    assert!(migrate("3.6", &[]).contains("storage version up-to-date"));
    assert!(migrate("3.5", &[]).contains("updated storage version"));
    assert_eq!(version(), "");
    assert!(migrate("3.6", &[]).contains("updated storage version"));
    assert_eq!(version(), "3.6.0");
    // A member runs on a 3.7 directory without any flag, so the tool must know that version too.
    assert!(migrate("3.7", &[]).contains("updated storage version"));
    assert_eq!(version(), "3.7.0");
    assert!(migrate("3.8", &[]).contains("is not supported; the limit is 3.7"));
    assert!(migrate("3.6", &[]).contains("updated storage version"));

    let wal = dir.path().join("member/wal");
    let open_result = Wal::open(Arc::new(RealDisk), &wal, None, WalOptions::default());
    let (mut log, replay) = open_result.unwrap();
    let last_entry = replay.entries.last().unwrap();
    let request = internal!(
        downgrade_version_test = DowngradeVersionTestRequest {
            ver: "3.6.0".into(),
        }
    );
    let entry = raftpb::entry(
        last_entry.index + 1,
        last_entry.term,
        request.encode_to_vec(),
    );
    let state = HardState {
        commit: entry.index,
        ..replay.hard_state
    };
    log.append(Some(&state), &[entry]).unwrap();
    log.sync().unwrap();
    drop(log);
    assert_eq!(
        migrate("3.5", &[]),
        "Error: cannot downgrade storage, WAL contains newer entries, as the target version (3.5.0) is lower than the \
         version (3.6.0) detected from WAL logs"
    );
    assert_eq!(version(), "3.6.0");
    assert!(migrate("3.5", &["--force"]).contains("forcefully cleared storage version"));
    assert_eq!(version(), "");
}

#[test]
fn lock_honors_its_timeout_and_stops_the_command_when_the_lock_is_lost() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let endpoint = format!("--endpoints=[:{}, ]", member.ports.client);
    let etcdctl = [
        "etcdctl",
        &endpoint,
        "--keepalive-time=0",
        "--command-timeout=0",
    ];
    let full_args = |full_args: &[&'static str]| [&etcdctl[..], full_args].concat();
    let script =
        "trap 'echo stopped; exit 0' TERM; echo $ETCD_LOCK_KEY; while sleep 0.1; do :; done";
    let mut tool = node_bin_command("");
    tool.args(full_args(&[
        "lock", "--ttl=3", "job", "--", "sh", "-c", script,
    ]));
    let mut holder = BackgroundProcess::start(tool.stderr(Stdio::null())).unwrap();
    let key = holder.read_line_within(WAIT_TIMEOUT).unwrap();
    let timeout_error = tool_error(&full_args(&["lock", "--timeout=1s", "job", "true"]));
    assert_eq!(
        timeout_error,
        "could not acquire the lock within --timeout=1s"
    );
    let keys = tool_output(&full_args(&[
        "get",
        "--stream",
        "--prefix",
        "--keys-only",
        "job/",
    ]));
    assert_eq!(keys.trim(), key);
    tool_output(&[&etcdctl[..], &["lease", "revoke", &key["job/".len()..]]].concat());
    assert_eq!(holder.read_line_within(WAIT_TIMEOUT).unwrap(), "stopped");
    assert_eq!(holder.wait().unwrap().code(), Some(1));
}

#[test]
fn a_password_is_read_from_a_pipe_and_not_echoed() {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    let endpoint = url(member.ports.client);
    let etcdctl = ["etcdctl", "--endpoints", &endpoint];
    member.put("k", "the-value").unwrap();
    member.etcdctl("user add root:secret");
    member.etcdctl("auth enable");
    let output = Command::new("sh")
        .args(["-c", r#"echo secret | "$0" "$@" --user root get k 2>&1"#])
        .arg(env!("CARGO_BIN_EXE_node-bin"))
        .args(etcdctl)
        .output();
    let stdout = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(
        stdout.ends_with("k\nthe-value\n") && !stdout.contains("secret"),
        "{stdout}"
    );
}

#[test]
fn snapshot_save_waits_for_a_restart_and_accepts_a_user_when_auth_is_disabled() {
    let dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let file = dir.path().join("backup.db");
    let line = "--user=root:secret --dial-timeout=30s --command-timeout=30s snapshot save";
    let mut job = tool::etcdctl(ports, line)
        .arg(&file)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    std::thread::sleep(std::time::Duration::from_millis(500));
    let _member = MemberProcess::spawn(command("m", &dir.path().join("m"), ports), ports);
    assert!(job.wait().unwrap().success());
    tool_output(&["snapshot", "status", file.to_str().unwrap()]);
}
