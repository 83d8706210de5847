//! Tests of `etcdctl` with members and leases that end, of the tools' exit statuses, and of their work on files.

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
use testkit::{background::Background, internal, raftpb, request};
use transport_core::raftpb::HardState;

use crate::{
    cluster::Cluster,
    member::{DEADLINE, MemberProcess, Ports, command, eventually, program, url},
    tool::{self, error_of, output_of, try_output},
};

#[test]
fn a_watch_goes_on_after_the_end_of_its_member() {
    let cluster = Cluster::new(3, &[]);
    let mut members = cluster.start();
    let endpoints = Vec::from_iter(cluster.ports.iter().map(|ports| url(ports.client))).join(",");
    let mut tool = program(&format!("etcdctl --endpoints {endpoints} watch --rev=1 k"));
    let mut watch = Background::start(&mut tool).unwrap();
    let mut event = || [(); 3].map(|()| watch.line_within(DEADLINE).unwrap());

    members[0].put("k", "1").unwrap();
    assert_eq!(event(), ["PUT", "k", "1"]);
    // It is the first endpoint, so the watch is there.
    drop(members.remove(0));
    eventually("writing", || members[0].put("k", "2").is_ok());
    assert_eq!(event(), ["PUT", "k", "2"]);
    drop(watch);
    let get = format!("etcdctl get k --print-value-only --endpoints {endpoints}");
    assert_eq!(output_of(&Vec::from_iter(get.split(' '))), "2\n");
}

#[test]
fn a_waiter_whose_lease_has_ended_gets_no_lock_and_does_not_lead() {
    let member = MemberProcess::fresh(&[]);
    let endpoint = url(member.ports.client);
    let etcdctl = ["etcdctl", "--endpoints", &endpoint];
    let run = |words: &[&str]| output_of(&[&etcdctl[..], words].concat());
    for waiter in [
        &["lock", "--ttl=600", "job", "echo", "ran"][..],
        &["lock", "--ttl=600", "job"],
        &["elect", "job", "me"],
    ] {
        run(&["put", "job/holder", ""]);
        let mut tool = program("");
        tool.args(etcdctl).args(waiter);
        let waiting = tool.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
        // The hexadecimal id of the lease sorts before "holder".
        let own = || run(&["get", "job/", "job/holder", "--keys-only"]);
        eventually("the waiter has its key", || !own().is_empty());
        run(&["lease", "revoke", &own().trim_end()["job/".len()..]]);
        run(&["del", "job/holder"]);
        let ended = waiting.unwrap().wait_with_output().unwrap();
        assert_eq!(
            (ended.status.code(), &*ended.stdout, &*ended.stderr),
            (Some(1), &b""[..], &b"Error: session expired\n"[..]),
            "{waiter:?}"
        );
    }
    assert_eq!(run(&["lock", "job", "echo", "ran"]), "ran\n");
}

#[test]
fn a_token_takes_the_place_of_a_user() {
    let member = MemberProcess::fresh(&["--bcrypt-cost=4"]);
    let endpoint = url(member.ports.client);
    let etcdctl = ["etcdctl", "--endpoints", &endpoint];
    member.etcdctl("user add root:secret");
    member.etcdctl("auth enable");
    let login = member.call(request::authenticate("root", "secret"));
    let token = String::from_utf8(login.unwrap().token.into()).unwrap();
    let put = [&etcdctl[..], &["put", "k", "v", "--auth-jwt-token", &token]];
    assert_eq!(output_of(&put.concat()), "OK\n");
    let refused = error_of(&[&etcdctl[..], &["get", "k"]].concat());
    assert_eq!(refused, "etcdserver: user name is empty");
}

#[test]
fn etcdutl_has_the_exit_statuses_of_gos_tool_for_wrong_arguments() {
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
        let ended = program("etcdutl").args(line.split(' ')).output().unwrap();
        assert_eq!(ended.status.code(), Some(expected), "{line}");
    }
}

#[test]
fn an_unknown_or_missing_command_fails_in_every_tool() {
    let status = |line: &str| try_output(&mut program(line));
    let groups = "snapshot lease member endpoint alarm downgrade auth user role check";
    let groups = groups.split(' ').map(|group| format!("etcdctl {group}"));
    let others = ["etcdctl", "etcdutl", "etcdutl snapshot"].map(String::from);
    for group in groups.chain(others) {
        for wrong in [
            "nonsense",
            "nonsense a --data-dir d",
            "-w json nonsense",
            "nonsense --help",
        ] {
            let errors = status(&format!("{group} {wrong}")).expect_err(&group);
            assert!(errors.contains("nonsense"), "{group} {wrong}: {errors}");
        }
        assert!(status(&format!("{group} --nonsense")).is_err(), "{group}");
        for help in ["", "--help", "-w json", "-w json -h"] {
            assert!(status(&format!("{group} {help}")).is_ok(), "{group} {help}");
        }
    }
    assert!(status("etcdctl auth --user enable").is_err());
    for group in ["snapshot", "gateway", "grpc-proxy"] {
        for wrong in ["", "nonsense", "nonsense --data-dir d", "-w json nonsense"] {
            assert!(
                status(&format!("{group} {wrong}")).is_err(),
                "{group} {wrong}"
            );
        }
    }
}

#[test]
fn etcdctl_works_on_files_as_until_3_5() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name).display().to_string();
    let file = path("backup.db");
    let restored = path("restored");
    let member = MemberProcess::alone(&dir.path().join("old"), &[]);
    member.put("k", "v").unwrap();
    let endpoint = url(member.ports.client);
    // Scripts give the options of the connection to every command.
    let etcdctl = ["etcdctl", "--endpoints", &endpoint];
    let run = |words: &[&str]| output_of(&[&etcdctl[..], words].concat());
    let fail = |words: &[&str]| error_of(&[&etcdctl[..], words].concat());
    run(&["snapshot", "save", &file]);
    assert!(fail(&["defrag", "--data-dir", &path("old")]).starts_with("Failed to defragment"));
    drop(member);

    let status = ["-w", "json", "snapshot", "status", &file];
    assert_eq!(
        run(&status),
        output_of(&[&["etcdutl"], &status[..]].concat())
    );
    let restore = ["--data-dir", &restored, "snapshot", "restore", &file];
    run(&restore);
    assert!(fail(&restore).contains("not empty"));
    assert!(run(&["defrag", "--data-dir", &restored]).starts_with("Finished defragmenting"));
    fail(&["defrag", "--data-dir", &path("missing")]);
    fail(&["snapshot", "status", &path("missing")]);
    let member = MemberProcess::alone(restored.as_ref(), &[]);
    assert_eq!(member.etcdctl("get k"), "k\nv\n");
}

#[test]
fn a_migration_needs_a_log_that_the_older_version_understands() {
    let dir = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::alone(dir.path(), &[]);
    eventually("the cluster has its version", || {
        let status = member.call(StatusRequest {});
        status.is_ok_and(|status| status.storage_version == "3.6.0")
    });
    assert!(member.terminate().success());
    // Returns the last line.
    let migrate = |target: &str, more: &[&str]| {
        let mut tool = program("etcdutl migrate --target-version");
        tool.arg(target).args(more);
        tool.arg("--data-dir").arg(dir.path());
        let errors = String::from_utf8(tool.output().unwrap().stderr).unwrap();
        errors.lines().last().unwrap().to_owned()
    };
    let version = || {
        let database = dir.path().join("member/snap/db");
        let status = output_of(&["etcdutl", "snapshot", "status", database.to_str().unwrap()]);
        let last = status.rsplit(", ").next().unwrap();
        last.trim_end().to_owned()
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
    let opened = Wal::open(Arc::new(RealDisk), &wal, None, WalOptions::default());
    let (mut log, replay) = opened.unwrap();
    let last = replay.entries.last().unwrap();
    let request = internal!(
        downgrade_version_test = DowngradeVersionTestRequest {
            ver: "3.6.0".into(),
        }
    );
    let entry = raftpb::entry(last.index + 1, last.term, request.encode_to_vec());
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
fn a_lock_is_waited_for_only_so_long_and_its_loss_stops_the_command() {
    let member = MemberProcess::fresh(&[]);
    let endpoint = format!("--endpoints=[:{}, ]", member.ports.client);
    let etcdctl = [
        "etcdctl",
        &endpoint,
        "--keepalive-time=0",
        "--command-timeout=0",
    ];
    let words = |words: &[&'static str]| [&etcdctl[..], words].concat();
    let script =
        "trap 'echo stopped; exit 0' TERM; echo $ETCD_LOCK_KEY; while sleep 0.1; do :; done";
    let mut tool = program("");
    tool.args(words(&["lock", "--ttl=3", "job", "--", "sh", "-c", script]));
    let mut holder = Background::start(tool.stderr(Stdio::null())).unwrap();
    let key = holder.line_within(DEADLINE).unwrap();
    let late = error_of(&words(&["lock", "--timeout=1s", "job", "true"]));
    assert_eq!(late, "could not acquire the lock within --timeout=1s");
    let keys = output_of(&words(&[
        "get",
        "--stream",
        "--prefix",
        "--keys-only",
        "job/",
    ]));
    assert_eq!(keys.trim(), key);
    output_of(&[&etcdctl[..], &["lease", "revoke", &key["job/".len()..]]].concat());
    assert_eq!(holder.line_within(DEADLINE).unwrap(), "stopped");
    assert_eq!(holder.wait().unwrap().code(), Some(1));
}

#[test]
fn a_password_comes_from_a_pipe_and_is_not_shown() {
    let member = MemberProcess::fresh(&["--bcrypt-cost=4"]);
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
    let shown = String::from_utf8(output.unwrap().stdout).unwrap();
    assert!(
        shown.ends_with("k\nthe-value\n") && !shown.contains("secret"),
        "{shown}"
    );
}

#[test]
fn a_backup_job_waits_for_a_restart_and_needs_no_authentication_for_its_user() {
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
    output_of(&["snapshot", "status", file.to_str().unwrap()]);
}
