//! Tests of `etcdctl undelete`: its sources, the limits of a member, and what happens between its read and its write.

use std::{
    cell::Cell,
    env, fs,
    io::{self, Read, Write},
    net::{Ipv4Addr, Shutdown, TcpListener, TcpStream},
    path::Path,
    process::{Child, Command, Output, Stdio},
    sync::{Arc, Mutex, mpsc},
    thread,
};

use kvstore::pb::etcdserverpb::{AlarmType, alarm_request::AlarmAction};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use testkit::{
    relay::{Relay, Step},
    request,
};

use crate::{
    member::{MemberProcess, Ports, WAIT_TIMEOUT},
    tool::etcdctl,
};

/// The value of the deleted keys. Of the tool's requests, only a write contains it.
const OLD_VALUE: &str = "the old value";

/// Puts the keys in this order, deletes all keys, and returns the revision just before the deletion.
fn put_then_delete_all(member: &MemberProcess, keys: impl IntoIterator<Item: AsRef<[u8]>>) -> i64 {
    for key in keys {
        member.call(request::put(key, OLD_VALUE)).unwrap();
    }
    let revision = member.revision();
    member.call(request::delete("\0", "\0")).unwrap();
    revision
}

/// All keys, as `key=value`.
fn state(member: &MemberProcess) -> Vec<String> {
    let records = member.call(request::all_keys()).unwrap().kvs;
    let pairs = records.iter().map(|record| (&record.key, &record.value));
    let formatted =
        pairs.map(|(key, value)| format!("{}={}", key.escape_ascii(), value.escape_ascii()));
    formatted
        .map(|pair| pair.replace(OLD_VALUE, "old"))
        .collect()
}

/// The counts of a JSON report that are not 0.
fn counts(report: &[u8]) -> Value {
    let mut counts = serde_json::from_slice::<Value>(report).unwrap()["counts"].take();
    let fields = counts.as_object_mut().unwrap();
    fields.retain(|_, count| *count != 0);
    counts
}

fn undelete(member: &MemberProcess, line: &str) -> Value {
    counts(
        member
            .etcdctl(&format!("undelete -w json {line}"))
            .as_bytes(),
    )
}

fn assert_fails(result: &Output, reason: &str) {
    let error = String::from_utf8_lossy(&result.stderr);
    assert!(
        !result.status.success() && error.contains(reason),
        "{error}"
    );
}

fn run_undelete(member: &MemberProcess, line: &str) -> Output {
    let mut command = etcdctl(member.ports, &format!("undelete {line}"));
    command.output().unwrap()
}

#[test]
fn missing_keys_are_restored_from_the_history_and_from_a_file() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("later.db").display().to_string();
    for (lease, key) in [(1, "a/leased"), (2, "a/ended"), (0x1f, "a/lock/1f")] {
        member.call(request::grant_lease(lease, 900)).unwrap();
        member
            .call(request::leased_put(key, OLD_VALUE, lease))
            .unwrap();
    }
    member.call(request::put(b"a/\x1b\xff", b"\0")).unwrap();
    let revision = put_then_delete_all(&member, ["a/new", "b", "c"]);
    member.etcdctl(&format!("snapshot save {file}"));
    member.etcdctl("lease revoke 2");
    let saved = fs::read(&file).unwrap();
    for source in ["", &format!("--from {file}")] {
        member.call(request::delete("\0", "\0")).unwrap();
        member.put("a/new", "new").unwrap();
        let line = format!("--prefix a/ --prefix b --prefix a/l --rev {revision} {source}");
        let listing = member.etcdctl(&format!("undelete {line}"));
        assert!(
            listing.contains("create      \"a/\\x1b\\xff\"\n"),
            "{listing}"
        );
        assert_eq!(state(&member), ["a/new=new"]);

        let report = undelete(&member, &format!("{line} --yes"));
        assert_eq!(
            report,
            json!({"create": 3, "changed": 1, "lease_ended": 1, "lock": 1})
        );
        assert_eq!(
            state(&member),
            [r"a/\x1b\xff=\x00", "a/leased=old", "a/new=new", "b=old"]
        );
        assert_eq!(
            member.call(request::get("a/leased")).unwrap().kvs[0].lease,
            1
        );

        let report = undelete(&member, &format!("{line} --yes --overwrite"));
        assert_eq!(
            report,
            json!({"overwrite": 1, "unchanged": 3, "lease_ended": 1, "lock": 1})
        );
        assert_eq!(state(&member)[2], "a/new=old");
        member.call(request::compaction(member.revision())).unwrap();
    }
    assert_eq!(fs::read(&file).unwrap(), saved);
}

#[test]
fn undelete_with_overwrite_skips_a_key_now_attached_to_another_lease() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    for lease in [1, 2] {
        member.call(request::grant_lease(lease, 900)).unwrap();
    }
    member
        .call(request::leased_put("leader", OLD_VALUE, 1))
        .unwrap();
    let revision = put_then_delete_all(&member, ["config"]);
    member
        .call(request::leased_put("leader", "new", 2))
        .unwrap();
    member.put("config", "new").unwrap();
    let report = undelete(
        &member,
        &format!("--prefix= --rev {revision} --overwrite --yes"),
    );
    assert_eq!(report, json!({"overwrite": 1, "held": 1}));
    assert_eq!(state(&member), ["config=old", "leader=new"]);
}

#[test]
fn keys_are_restored_in_creation_order_within_the_request_limits() {
    let member = MemberProcess::start_in_temp_dir(&["--max-txn-ops=3", "--max-request-bytes=2000"]);
    // The put fits, but a transaction that contains its key twice does not.
    member.put(&"k".repeat(600), &"v".repeat(1000)).unwrap();
    member.put("large", &"v".repeat(1800)).unwrap();
    let keys = Vec::from_iter((0..30).rev().map(|number| format!("{number:0>60}")));
    let revision = put_then_delete_all(&member, &keys);
    let line = format!("--prefix= --rev {revision} --yes -w json --max-recv-bytes=2000");
    let result = run_undelete(&member, &line);
    assert_fails(&result, "--max-request-bytes");
    assert_eq!(
        counts(&result.stdout),
        json!({"create": 31, "too_large": 1})
    );
    let records = member.call(request::range("0", "1")).unwrap().kvs;
    assert_eq!(records.len(), keys.len());
    assert!(records.is_sorted_by_key(|record| -record.create_revision));
}

#[test]
fn the_printed_command_works_with_permissions_on_only_the_prefix() {
    let member = MemberProcess::start_in_temp_dir(&["--bcrypt-cost=4"]);
    let compact_revision = put_then_delete_all(&member, ["a/compacted"]) + 1;
    member.call(request::compaction(compact_revision)).unwrap();
    member.call(request::grant_lease(1, 900)).unwrap();
    member
        .call(request::leased_put("a/shared", OLD_VALUE, 1))
        .unwrap();
    let revision = put_then_delete_all(&member, ["a/1", "a/2", "b"]);
    member.call(request::leased_put("foreign", "", 1)).unwrap();
    for line in [
        "user add root:root",
        "user add alice:secret",
        "role add app",
        "role grant-permission app readwrite a/ --prefix",
        "user grant-role alice app",
        "auth enable",
    ] {
        member.etcdctl(line);
    }
    let report = member.etcdctl("undelete --prefix a/ --user alice:secret");
    let commands = Vec::from_iter(report.lines().filter(|line| line.starts_with("  ")));
    let suffix = format!(" --user=alice undelete --prefix a/ --rev {revision} --yes");
    assert!(
        commands.len() == 1 && commands[0].ends_with(&suffix),
        "{report}"
    );
    let mut shell = Command::new("sh");
    shell
        .args(["-c", commands[0]])
        .env("ETCDCTL_PASSWORD", "secret");
    assert_fails(
        &shell.output().unwrap(),
        "all other keys attached to their leases",
    );
    let result = run_undelete(&member, "--prefix b --user alice:secret");
    assert_fails(&result, "permission denied");
    let result = run_undelete(&member, "--kubernetes-namespace shop --user alice:secret");
    assert_fails(&result, "write all keys with the prefix \"/registry/\"");
    member.etcdctl("auth disable --user root:root");
    assert_eq!(state(&member), ["a/1=old", "a/2=old", "foreign="]);
}

#[test]
fn one_suggested_undelete_command_restores_a_burst_of_range_deletes() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    for step in 10..40 {
        member.put(&format!("{step}/a"), OLD_VALUE).unwrap();
        member.put(&format!("{step}/b"), OLD_VALUE).unwrap();
    }
    let before = state(&member);
    for step in 10..40 {
        let delete = request::delete(format!("{step}/"), format!("{step}0"));
        member.call(delete).unwrap();
    }
    let report = member.etcdctl("undelete --prefix=");
    let mut lines = report.lines();
    let burst = lines.find(|line| line.starts_with("Revisions 62 to 91 deleted 60 keys"));
    let command = burst.and(lines.next()).expect(&report);
    let result = Command::new("sh").args(["-c", command]).output().unwrap();
    assert!(result.status.success(), "{result:?}");
    assert_eq!(state(&member), before);
}

/// Relays connections to a member but, like etcd's gRPC proxy, never forwards a progress request.
fn without_progress_requests(member: Ports) -> Ports {
    /// A gRPC message that consists of an empty field 3, which is `progress_request`.
    const REQUEST: &[u8] = b"\0\0\0\0\x02\x1a\0";
    const UNKNOWN_FIELD: u8 = 15 << 3 | 2;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let client_port = listener.local_addr().unwrap().port();
    let copy = |from: &TcpStream, to: &TcpStream| {
        let mut from = from.try_clone().unwrap();
        let mut to = to.try_clone().unwrap();
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(len @ 1..) = from.read(&mut buffer) {
                let bytes = &mut buffer[..len];
                while let Some(offset) = bytes
                    .windows(REQUEST.len())
                    .position(|window| window == REQUEST)
                {
                    bytes[offset + 5] = UNKNOWN_FIELD;
                }
                let _ = to.write_all(bytes);
            }
            let _ = to.shutdown(Shutdown::Write);
        });
    };
    thread::spawn(move || {
        for client_stream in listener.incoming().flatten() {
            let server = TcpStream::connect((Ipv4Addr::LOCALHOST, member.client)).unwrap();
            copy(&client_stream, &server);
            copy(&server, &client_stream);
        }
    });
    Ports {
        client: client_port,
        ..member
    }
}

#[test]
fn undelete_finds_deletions_behind_a_proxy_that_ignores_progress_requests() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let revision = put_then_delete_all(&member, ["a/1", "a/2", "b"]);
    put_then_delete_all(&member, ["other"]);
    for (ports, expects_warning) in [
        (member.ports, false),
        (without_progress_requests(member.ports), true),
    ] {
        let mut command = etcdctl(ports, "undelete --prefix a/ -w json");
        let result = command.output().unwrap();
        let stderr = String::from_utf8_lossy(&result.stderr);
        assert_eq!(
            stderr.contains("progress requests"),
            expects_warning,
            "{stderr}"
        );
        let report: Value = serde_json::from_slice(&result.stdout).unwrap();
        let [deletion] = &report["deletions"].as_array().unwrap()[..] else {
            panic!("{report}");
        };
        assert_eq!(deletion["first_revision"], revision + 1);
        assert_eq!(deletion["count"], 2);
    }
}

#[test]
fn undelete_warns_that_a_compaction_may_hide_earlier_deletions() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let keys = ["a/1", "a/2", "a/3"];
    for key in keys {
        member.put(key, OLD_VALUE).unwrap();
    }
    for key in keys {
        member.call(request::delete(key, "")).unwrap();
    }
    assert!(!member.etcdctl("undelete --prefix a/").contains("--from"));
    member
        .call(request::compaction(member.revision() - 1))
        .unwrap();
    let report = member.etcdctl("undelete --prefix a/");
    assert!(report.contains("may hide earlier ones"), "{report}");
}

#[test]
fn errors_suggest_a_fix() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let revision = put_then_delete_all(&member, ["a", "b"]);
    member.call(request::compaction(revision)).unwrap();
    let nospace_alarm = request::alarm(AlarmAction::Activate, 1, AlarmType::Nospace);
    member.call(nospace_alarm).unwrap();
    for (line, reason) in [
        ("--rev 3", "needs --prefix"),
        ("--prefix a --yes", "needs --rev or --from"),
        ("--prefix a --rev 2", "compacted; pass --from"),
        ("--prefix a --from file:///backup", "backup export"),
        ("--prefix a --rev 5", "the cluster is at 4"),
        ("--prefix a --rev 4", "before the deletion"),
        ("--prefix a --rev 3 --yes", "alarm disarm"),
    ] {
        assert_fails(&run_undelete(&member, line), reason);
    }
}

#[test]
fn nothing_is_written_if_the_keys_would_exceed_the_quota() {
    let member = MemberProcess::start_in_temp_dir(&["--quota-backend-bytes=8000000"]);
    for number in 0..50 {
        member
            .put(&format!("{number:02}"), &"v".repeat(100_000))
            .unwrap();
    }
    let revision = put_then_delete_all(&member, ["last"]);
    // The database size counts only committed writes, and a defragmentation commits them.
    member.etcdctl("defrag");
    let all_keys_args = format!("--prefix= --rev {revision}");
    let listing = member.etcdctl(&format!("undelete {all_keys_args}"));
    assert!(
        listing.contains("--yes would fail, because the keys need about 5."),
        "{listing}"
    );
    assert_fails(
        &run_undelete(&member, &format!("{all_keys_args} --yes")),
        "exceed the space quota",
    );
    assert_eq!(member.revision(), revision + 1);

    let some_keys_args = format!("--prefix=0 --rev {revision}");
    let listing = member.etcdctl(&format!("undelete {some_keys_args}"));
    assert!(listing.contains("would take about 1.1 MB"), "{listing}");
    assert_eq!(
        undelete(&member, &format!("{some_keys_args} --yes")),
        json!({"create": 10})
    );
    member.put("another client", "v").unwrap();
}

#[test]
fn the_force_flag_overrides_a_quota_check_that_overestimates_the_size() {
    let member = MemberProcess::start_in_temp_dir(&["--quota-backend-bytes=3000000"]);
    // Two such values are just too large for a page, which is the worst case for etcd.
    for batch in 0..5 {
        let put = |number| request::put(format!("{batch}{number:02}"), [0; 2100]);
        member.call(request::txn((0..100).map(put))).unwrap();
    }
    let line = format!(
        "--prefix= --rev {} --yes",
        put_then_delete_all(&member, ["last"])
    );
    // The database size counts only committed writes, and a defragmentation commits them.
    member.etcdctl("defrag");
    assert_fails(&run_undelete(&member, &line), "add --force");
    let report = undelete(&member, &format!("{line} --force"));
    assert_eq!(report, json!({"create": 501}));
    member.etcdctl("defrag");
    member.put("another client", "v").unwrap();
}

#[test]
fn a_source_file_must_be_intact_and_its_leases_must_match_the_cluster() {
    let [member, other] = [(); 2].map(|()| MemberProcess::start_in_temp_dir(&[]));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("other.db").display().to_string();
    member.call(request::grant_lease(1, 600)).unwrap();
    other.call(request::grant_lease(1, 900)).unwrap();
    other
        .call(request::leased_put("leased", OLD_VALUE, 1))
        .unwrap();
    other.put("plain", OLD_VALUE).unwrap();
    other.etcdctl(&format!("snapshot save {file}"));
    let line = format!("--prefix= --from {file} --yes");
    assert_eq!(
        undelete(&member, &line),
        json!({"create": 1, "lease_ended": 1})
    );
    assert_fails(
        &run_undelete(&member, &format!("{line} --rev 9")),
        "covers revisions 1 to 3",
    );
    let mut bytes = fs::read(&file).unwrap();
    let value_offset = bytes
        .windows(OLD_VALUE.len())
        .position(|window| window == OLD_VALUE.as_bytes());
    bytes[value_offset.unwrap()] ^= 1;
    fs::write(&file, bytes).unwrap();
    assert_fails(&run_undelete(&member, &line), "expected sha256");
}

#[test]
fn a_closed_stdout_does_not_stop_the_writes() {
    let member = MemberProcess::start_in_temp_dir(&["--max-txn-ops=1"]);
    let revision = put_then_delete_all(&member, ["a", "b"]);
    let line = format!("undelete --prefix= --rev {revision} --yes");
    let (_, output) = io::pipe().unwrap();
    let result = etcdctl(member.ports, &line).stdout(output).output();
    assert_eq!(result.unwrap().stderr, b"");
    assert_eq!(state(&member), ["a=old", "b=old"]);
}

/// What happens to the response to the tool's first write.
#[derive(PartialEq)]
enum ResponseDelivery {
    Delivered,
    Lost,
}

/// Runs the tool, and holds back its first write while `while_held` runs.
fn run_with_held_write(
    member: &MemberProcess,
    line: &str,
    while_held: impl FnOnce(&Child) -> ResponseDelivery,
) -> Output {
    run_with_held_write_in(member, line, &env::temp_dir(), while_held)
}

fn run_with_held_write_in(
    member: &MemberProcess,
    line: &str,
    tmpdir: &Path,
    while_held: impl FnOnce(&Child) -> ResponseDelivery,
) -> Output {
    let (held_tx, held_rx) = mpsc::channel();
    let (release_tx, release_rx) = mpsc::channel();
    let first_write_channels = Arc::new(Mutex::new(Some((held_tx, release_rx))));
    let relay = Relay::start(0, member.ports.client, move |_| {
        let first_write_channels = Arc::clone(&first_write_channels);
        let is_lost = Cell::new(false);
        async move |step: Step<'_>| match step {
            Step::Request(bytes)
                if bytes
                    .windows(OLD_VALUE.len())
                    .any(|window| window == OLD_VALUE.as_bytes()) =>
            {
                if let Some((held_tx, release_rx)) = first_write_channels.lock().unwrap().take() {
                    held_tx.send(()).unwrap();
                    is_lost.set(release_rx.recv() == Ok(ResponseDelivery::Lost));
                }
                true
            }
            Step::Response(_) => !is_lost.get(),
            _ => true,
        }
    });
    let relay = relay.unwrap();
    let ports = Ports {
        client: relay.port,
        ..member.ports
    };
    let mut command = etcdctl(ports, &format!("undelete --prefix= --yes -w json {line}"));
    command.env("TMPDIR", tmpdir);
    let command = command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = command.spawn().unwrap();
    let release_tx = release_tx;
    held_rx.recv_timeout(WAIT_TIMEOUT).unwrap();
    release_tx.send(while_held(&child)).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn undelete_skips_keys_changed_or_whose_lease_is_revoked_while_it_runs() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    member.call(request::grant_lease(1, 900)).unwrap();
    member
        .call(request::leased_put("leased", OLD_VALUE, 1))
        .unwrap();
    let revision = put_then_delete_all(&member, ["a", "b", "c", "d"]);
    member.put("c", "earlier").unwrap();
    member.put("d", "earlier").unwrap();
    let result = run_with_held_write(&member, &format!("--rev {revision} --overwrite"), |_| {
        member.put("a", "later").unwrap();
        member.put("c", "later").unwrap();
        ResponseDelivery::Delivered
    });
    assert_eq!(
        counts(&result.stdout),
        json!({"create": 2, "overwrite": 1, "changed": 2})
    );
    assert_eq!(
        state(&member),
        ["a=later", "b=old", "c=later", "d=old", "leased=old"]
    );

    member.call(request::delete("\0", "\0")).unwrap();
    let result = run_with_held_write(&member, &format!("--rev {revision}"), |_| {
        member.etcdctl("lease revoke 1");
        ResponseDelivery::Delivered
    });
    assert_eq!(
        counts(&result.stdout),
        json!({"create": 4, "lease_ended": 1})
    );
}

#[test]
fn a_write_whose_response_is_lost_is_applied_once() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let revision = put_then_delete_all(&member, ["a", "b"]);
    let result = run_with_held_write(&member, &format!("--rev {revision}"), |_| {
        ResponseDelivery::Lost
    });
    assert!(result.status.success(), "{result:?}");
    assert_eq!(state(&member), ["a=old", "b=old"]);
    assert_eq!(member.revision(), revision + 2);
}

#[test]
fn undelete_survives_a_compaction_and_can_be_interrupted_and_repeated() {
    let member = MemberProcess::start_in_temp_dir(&["--max-txn-ops=1"]);
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("later.db").display().to_string();
    let line = format!("--rev {}", put_then_delete_all(&member, ["a", "b", "c"]));
    member.etcdctl(&format!("snapshot save {file}"));
    let result = run_with_held_write(&member, &line, |_| {
        member.call(request::compaction(member.revision())).unwrap();
        ResponseDelivery::Delivered
    });
    assert_eq!(counts(&result.stdout), json!({"create": 3}));

    member.call(request::delete("\0", "\0")).unwrap();
    let line = format!("{line} --from {file}");
    let result = run_with_held_write(&member, &line, |child| {
        kill_process(Pid::from_child(child), Signal::INT).unwrap();
        ResponseDelivery::Lost
    });
    assert_fails(&result, "interrupted");
    undelete(&member, &format!("--prefix= --yes {line}"));
    assert_eq!(state(&member), ["a=old", "b=old", "c=old"]);
}

#[test]
fn no_temporary_file_is_left_after_a_signal() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let dir = tempfile::tempdir().unwrap();
    let file_count = || fs::read_dir(&dir).unwrap().count();
    for signal in [Signal::INT, Signal::TERM, Signal::KILL] {
        let key = signal.as_raw().to_string();
        let line = format!("--rev {}", put_then_delete_all(&member, [key]));
        let result = run_with_held_write_in(&member, &line, dir.path(), |child| {
            // The values are in a file in that directory, but the file has no name.
            if cfg!(target_os = "linux") {
                let open_fds = fs::read_dir(format!("/proc/{}/fd", child.id())).unwrap();
                let mut paths = open_fds.flatten().flat_map(|fd| fs::read_link(fd.path()));
                let dir = dir.path().canonicalize().unwrap();
                assert!(paths.any(|path| path.starts_with(&dir)));
            }
            assert_eq!(file_count(), 0);
            kill_process(Pid::from_child(child), signal).unwrap();
            ResponseDelivery::Lost
        });
        assert!(!result.status.success(), "{result:?}");
        assert_eq!(file_count(), 0);
    }
}
