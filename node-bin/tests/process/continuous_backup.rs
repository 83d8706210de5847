//! Tests of `--backup-url` and the `backup` commands, with real member processes.

mod crash_loop;
mod minio;
mod s3;

use std::{
    fs,
    io::ErrorKind,
    net::TcpListener,
    process::Command,
    sync::LazyLock,
    time::{Duration, SystemTime},
};

use age::{pq, secrecy::ExposeSecret};
use kvstore::pb::etcdserverpb::{
    TxnRequest,
    compare::{CompareResult, TargetUnion},
};
use rustix::process::Signal;
use serde_json::Value;
use testkit::request;

use crate::{
    cluster::Cluster,
    member::{
        MemberProcess, Ports, SERVING, command, eventually, eventually_slow, node_bin_command,
        startup_error, try_get, url,
    },
    tool::{output, try_output},
};

/// With this flag, a segment is uploaded every 10 ms, and a base snapshot after 1.2 s at the earliest.
const FAST_MAINTENANCE: &str = "--unsafe-upkeep-speed=500";
const COVERED_METRIC: &str = "node_bin_backup_covered_timestamp_seconds";

/// A backup and its key, with methods that run commands on it.
struct Backup {
    dir: tempfile::TempDir,
    url: String,
    recipient: String,
    variables: Vec<(&'static str, String)>,
}

impl Backup {
    fn in_temp_dir() -> Backup {
        let dir = tempfile::tempdir().unwrap();
        let key = pq::Identity::generate();
        fs::create_dir(dir.path().join("bucket")).unwrap();
        let text = format!("# created by a test\n{}\n", key.to_string().expose_secret());
        fs::write(dir.path().join("key"), text).unwrap();
        Backup {
            url: format!("file://{}/bucket", dir.path().display()),
            recipient: key.to_public().to_string(),
            variables: Vec::new(),
            dir,
        }
    }

    /// Configures a member to upload to this backup.
    fn configure_member(&self, mut member: Command) -> Command {
        // The test keeps only the first recipient's key, which checks that repeated flags accumulate.
        static OTHER_RECIPIENT: LazyLock<String> =
            LazyLock::new(|| pq::Identity::generate().to_public().to_string());
        member.args([FAST_MAINTENANCE, "--backup-url", &self.url]);
        member.args([
            "--backup-recipient",
            &self.recipient,
            "--backup-recipient",
            OTHER_RECIPIENT.as_str(),
        ]);
        member.env_clear().envs(self.variables.clone());
        member
    }

    fn start_single_member(&self) -> MemberProcess {
        let ports = Ports::free();
        let mut member = self.configure_member(command("m", &self.dir.path().join("data"), ports));
        member.arg("--bcrypt-cost=4");
        MemberProcess::start(member, ports)
    }

    /// Runs a subcommand with the backup URL, the key and further arguments. Returns its output or its error.
    fn run(&self, subcommand: &str, args: &str) -> Result<String, String> {
        let mut tool = node_bin_command("");
        tool.current_dir(&self.dir)
            .env_clear()
            .envs(self.variables.clone());
        tool.args(subcommand.split(' '))
            .arg(&self.url)
            .args(args.split_whitespace());
        if !subcommand.ends_with("list") {
            tool.arg("--identity=key");
        }
        try_output(&mut tool)
    }

    /// Returns the histories that have a base snapshot, oldest first.
    fn histories(&self) -> Vec<String> {
        let table = self.run("backup list", "").unwrap();
        let rows = table.lines().filter(|row| row.contains(" to "));
        rows.map(|row| row.split_whitespace().nth(1).unwrap().into())
            .collect()
    }

    /// Exports a state of the newest history, restores it with the command that the export prints, and starts a member
    /// on it.
    fn restore_member(&self, state: &str) -> MemberProcess {
        let history = self.histories().pop().unwrap();
        let stdout = self
            .run("backup export", &format!("{history} out.db {state}"))
            .unwrap();
        let args = stdout.lines().last().unwrap().split_whitespace();
        let mut restore = node_bin_command("");
        restore.current_dir(&self.dir).args(args).arg("--name=m");
        output(restore.arg("--initial-cluster=m=http://localhost:2380"));
        MemberProcess::start_single(&self.dir.path().join("NEW_DIR"), &[])
    }
}

fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64()
}

/// Waits until the metric shows that the backup covers all writes so far.
fn wait_until_backed_up(member: &MemberProcess) {
    let now = now();
    eventually_slow("covered", || member.metric(COVERED_METRIC) > Some(now));
}

fn failure_count(member: &MemberProcess, reason: &str) -> f64 {
    let name = format!("node_bin_backup_failures_total{{reason=\"{reason}\"}}");
    member.metric(&name).unwrap()
}

fn key_count(member: &MemberProcess) -> i64 {
    member
        .call(request::count_only(request::all_keys()))
        .unwrap()
        .count
}

#[test]
fn the_state_before_a_deletion_is_found_and_restored() {
    let backup = Backup::in_temp_dir();
    let mut member = backup.start_single_member();
    wait_until_backed_up(&member);
    for key in ["/config/a", "/config/\u{1b}[2J\n", "/other"] {
        member.put(key, "secret").unwrap();
    }
    for args in [
        "user add root:secret",
        "user grant-role root root",
        "auth enable",
        "--user=root:secret del /config/ --prefix",
        "--user=root:secret put /later secret",
    ] {
        member.etcdctl(args);
    }
    // A clean shutdown uploads the remaining entries.
    assert!(member.terminate().success());

    let [history] = &backup.histories()[..] else {
        panic!("one start makes one history");
    };
    let log = backup
        .run(
            "etcdutl backup log",
            &format!("{history} --prefix /config/ --since 1h"),
        )
        .unwrap();
    let changes: Vec<_> = log
        .lines()
        .map(|line| line.split_once("  revision ").unwrap().1)
        .collect();
    let expected = [
        r#"2  user -  put "/config/a""#,
        r#"3  user -  put "/config/\x1b[2J\x0a""#,
        r#"5  user "root"  delete prefix "/config/"  (keys deleted by the entry: 2)"#,
    ];
    assert_eq!(changes, expected);
    let full_log = backup.run("backup log", history).unwrap();
    assert!(
        full_log.contains(r#"grant role "root" to "root""#) && !full_log.contains("secret"),
        "{full_log}"
    );
    assert!(
        backup
            .run("backup verify", history)
            .unwrap()
            .contains("revision 6")
    );

    let index = log
        .lines()
        .last()
        .unwrap()
        .split_whitespace()
        .nth(2)
        .unwrap();
    let restored_member = backup.restore_member(&format!("--before {index}"));
    let keys = restored_member.etcdctl("--user=root:secret get / --prefix --keys-only");
    assert_eq!(keys, "/config/\u{1b}[2J\n\n\n/config/a\n\n/other\n\n");
    for (args, reason) in [
        ("out.db --end", "out.db already exists"),
        ("new.db", "exactly one of --before"),
    ] {
        let error = backup
            .run("backup export", &format!("{history} {args}"))
            .unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    let (_, metrics) = try_get(restored_member.ports.metrics, "/metrics").unwrap();
    assert!(
        !metrics.contains("node_bin_backup_"),
        "only a sender has these metrics"
    );
}

#[test]
fn backup_commands_support_all_histories_timestamps_and_json_output() {
    let backup = Backup::in_temp_dir();
    let json = |subcommand: &str, args: &str| -> Vec<Value> {
        let stdout = backup.run(subcommand, &format!("{args} -w json")).unwrap();
        stdout.lines().map(|line| line.parse().unwrap()).collect()
    };
    let mut member = backup.start_single_member();
    wait_until_backed_up(&member);
    member.put("/config/a", "v").unwrap();
    assert!(member.terminate().success());
    let mut member = backup.start_single_member();
    // Times are shown in seconds.
    let started = now();
    eventually("a second later", || now().floor() > started);
    member.etcdctl("del /config/ --prefix");
    wait_until_backed_up(&member);

    let [deletion] = &json("backup log", "--deletes")[..] else {
        panic!("one entry has deleted");
    };
    assert_eq!(deletion["change"], r#"delete prefix "/config/""#);
    let [history, time] = ["history", "time"].map(|field| deletion[field].as_str().unwrap());
    assert_eq!(json("backup list", "")[0][1]["history"], history);
    let log_since = backup
        .run("backup log", &format!("--since {time}"))
        .unwrap();
    assert!(
        log_since.starts_with(&format!("{time}  history {history}  index ")),
        "{log_since}"
    );
    assert_eq!(log_since.lines().count(), 1);

    // The history grows between the two exports.
    let bumps = ["one.db", "two.db"].map(|file| {
        member.put("later", "v").unwrap();
        wait_until_backed_up(&member);
        let export_report =
            json("backup export", &format!("{history} {file} --at {time}")).remove(0);
        assert_eq!(export_report["revision"], 2);
        let command = export_report["restore"].as_str().unwrap();
        command.split_once("--bump-revision").unwrap().1.to_owned()
    });
    assert_eq!(bumps[0], bumps[1]);
    assert!(member.terminate().success());

    let verify_report = json("backup verify", "").remove(0);
    assert_eq!(verify_report[1]["status"], "whole");
    assert_eq!(verify_report[1]["comparisons"][0]["result"], "same state");
    assert_eq!(verify_report[1]["uncompared"], Value::Array(Vec::new()));
    let bases = backup.dir.path().join(format!("bucket/{history}/base"));
    let base = fs::read_dir(bases).unwrap().next().unwrap().unwrap();
    fs::write(base.path(), "damaged").unwrap();
    let error = backup.run("backup verify", "").unwrap_err();
    assert!(
        error.ends_with("1 of the backup histories failed\n"),
        "{error}"
    );
}

#[test]
fn histories_that_disagree_fail_verify_and_stop_prune() {
    let backup = Backup::in_temp_dir();
    let run_with_balance = |value| {
        let mut member = backup.start_single_member();
        member.put("balance", value).unwrap();
        wait_until_backed_up(&member);
        assert!(member.terminate().success());
    };
    run_with_balance("0");
    // Two runs continue the same data directory with different writes.
    let [data_dir, copy] = ["data", "copy"].map(|name| backup.dir.path().join(name));
    let copy_status = Command::new("cp")
        .arg("-R")
        .args([&data_dir, &copy])
        .status();
    assert!(copy_status.unwrap().success());
    run_with_balance("1000");
    fs::remove_dir_all(&data_dir).unwrap();
    fs::rename(&copy, &data_dir).unwrap();
    run_with_balance("9000");

    let histories = backup.histories();
    let error = backup.run("backup verify", "").unwrap_err();
    assert!(
        error.ends_with("1 of the backup histories failed\n"),
        "{error}"
    );
    for (subcommand, args) in [
        ("backup verify", &histories[1][..]),
        ("backup prune", "--keep 0 --yes"),
    ] {
        let error = backup.run(subcommand, args).unwrap_err();
        assert!(error.contains("disagree at entry"), "{error}");
    }
    assert_eq!(backup.histories(), histories);

    // Follow the manual's advice for a restored cluster.
    let error = backup.run("backup prune", "--keep 0").unwrap_err();
    let older_history_hint = format!("The older one, {}/{}/,", backup.url, histories[1]);
    assert!(error.contains(&older_history_hint), "{error}");
    let root = backup.dir.path();
    for old_history in &histories[..2] {
        fs::rename(
            root.join("bucket").join(old_history),
            root.join(old_history),
        )
        .unwrap();
    }
    let mut verify = node_bin_command("");
    verify.current_dir(root);
    verify.args(["backup", "verify", "--identity=key"]);
    let verify_output = verify.arg(&backup.url).output().unwrap();
    assert!(verify_output.status.success(), "{verify_output:?}");
    let report = String::from_utf8(verify_output.stdout).unwrap();
    assert!(
        report.contains("is intact") && !report.contains(" not "),
        "{report}"
    );
    let notes = String::from_utf8(verify_output.stderr).unwrap();
    assert!(notes.contains("Verification passed: no errors"), "{notes}");
    backup.run("backup prune", "--keep 0 --yes").unwrap();
}

#[test]
fn backup_log_shows_only_the_actual_effects_of_txns_and_lease_revocations() {
    let backup = Backup::in_temp_dir();
    let mut member = backup.start_single_member();
    wait_until_backed_up(&member);
    let delete = |key, range_end| vec![request::op(request::delete(key, range_end))];
    // The key does not exist, so this compare fails.
    let failing_compare = request::compare("absent", CompareResult::Equal, TargetUnion::Version(1));
    let nested_txn = TxnRequest {
        compare: Vec::new(),
        success: delete("/a", "/c"),
        failure: delete("/b/inner", ""),
    };
    let txn = TxnRequest {
        compare: vec![failing_compare],
        success: delete("/b/outer", ""),
        failure: vec![request::op(nested_txn)],
    };
    member.put("/b/1", "v").unwrap();
    // The second transaction finds nothing to delete.
    for _ in 0..2 {
        member.call(txn.clone()).unwrap();
    }
    let grant_output = member.etcdctl("lease grant 1000");
    let lease = grant_output.split(' ').nth(1).unwrap();
    member.etcdctl(&format!("put /b/2 v --lease={lease}"));
    member.etcdctl(&format!("lease revoke {lease}"));
    assert!(member.terminate().success());

    let log = backup
        .run(
            "backup log",
            &format!("{} --prefix /b/", backup.histories()[0]),
        )
        .unwrap();
    let changes: Vec<_> = log
        .lines()
        .map(|line| line.split("  ").nth(4).unwrap())
        .collect();
    let revoke = format!("revoke lease {lease}");
    assert_eq!(
        changes,
        [
            r#"put "/b/1""#,
            r#"delete from "/a" before "/c""#,
            r#"put "/b/2""#,
            &revoke
        ]
    );
}

#[test]
fn backed_up_writes_survive_kills_a_partition_and_the_loss_of_all_members() {
    let backup = Backup::in_temp_dir();
    let cluster = Cluster::new(3, &["--snapshot-count=10", "--snapshot-catchup-entries=5"]);
    let start = |index, command| MemberProcess::spawn(command, cluster.ports[index]);
    let start_sender = || {
        let mut sender = start(0usize, backup.configure_member(cluster.command(0)));
        sender.wait_for_log(SERVING);
        sender
    };
    let others = [1, 2].map(|index| start(index, cluster.command(index)));
    // Let the others elect a leader first, so that the sender is a follower and killing it causes no election.
    others[0].wait_healthy();
    let mut write_count = 0;
    let mut write = |puts| {
        for _ in 0..puts {
            eventually("written", || {
                others[0].put(&format!("k{write_count}"), "v").is_ok()
            });
            write_count += 1;
        }
    };
    let sender = start_sender();
    write(5);
    wait_until_backed_up(&sender);

    // In the meantime, the other members compact their logs, so the sender needs a snapshot.
    drop(sender);
    let snapshots = || {
        others
            .iter()
            .map(|member| member.metric("etcd_debugging_snap_save_total_duration_seconds_count"))
    };
    let before: Vec<_> = snapshots().collect();
    eventually_slow("compacted", || {
        write(10);
        snapshots()
            .zip(&before)
            .all(|(now, before)| now.unwrap() >= before.unwrap() + 2.0)
    });
    let mut sender = start(0, backup.configure_member(cluster.command(0)));
    sender.wait_for_log("applied snapshot");
    write(5);
    wait_until_backed_up(&sender);

    others.iter().for_each(|other| other.signal(Signal::STOP));
    let failures_before = failure_count(&sender, "quorum");
    // A response may still have been in flight.
    std::thread::sleep(Duration::from_millis(500));
    let partitioned_at = now();
    eventually("noticed", || {
        failure_count(&sender, "quorum") > failures_before
    });
    assert!(sender.metric(COVERED_METRIC) < Some(partitioned_at));
    others.iter().for_each(|other| other.signal(Signal::CONT));
    write(5);
    wait_until_backed_up(&sender);
    drop((sender, others));

    assert!(
        backup
            .run("backup prune", "--keep 0")
            .unwrap()
            .ends_with("Add --yes to delete them.\n")
    );
    assert!(backup.histories().len() > 1);
    backup.run("backup prune", "--keep 0 --yes").unwrap();
    assert_eq!(backup.histories().len(), 1);
    assert_eq!(key_count(&backup.restore_member("--end")), write_count);
}

#[test]
fn a_member_starts_without_its_backup_dir_and_uploads_once_it_is_back() {
    let backup = Backup::in_temp_dir();
    let [bucket_dir, moved_dir] = ["bucket", "aside"].map(|name| backup.dir.path().join(name));
    fs::rename(&bucket_dir, &moved_dir).unwrap();
    let member = backup.start_single_member();
    member.put("key", "value").unwrap();
    eventually("reported", || failure_count(&member, "bucket") > 0.0);
    assert_eq!(
        (member.metric(COVERED_METRIC), bucket_dir.exists()),
        (Some(0.0), false)
    );
    fs::rename(&moved_dir, &bucket_dir).unwrap();
    wait_until_backed_up(&member);
}

#[test]
fn incomplete_backup_settings_fail_startup_without_connecting() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = url(listener.local_addr().unwrap().port());
    let endpoint = ("AWS_ENDPOINT_URL", &endpoint[..]);
    let id = ("AWS_ACCESS_KEY_ID", "id");
    let secret = ("AWS_SECRET_ACCESS_KEY", "hidden");
    let private_key = pq::Identity::generate().to_string();
    let s3 = "s3://bucket/path";
    #[rustfmt::skip]
    let cases: [(_, _, &[_], _); 7] = [
        (s3, "none", &[id, secret], "set AWS_ENDPOINT_URL"),
        (s3, "none", &[id, secret, ("AWS_ENDPOINT_URL", "127.0.0.1:1")], "must be http://"),
        (s3, "none", &[endpoint], "set AWS_ACCESS_KEY_ID"),
        (s3, "none", &[endpoint, secret, ("AWS_ACCESS_KEY_ID", "")], "set AWS_ACCESS_KEY_ID"),
        (s3, "none", &[endpoint, secret, ("AWS_ACCESS_KEY_ID", "a\nb")], "not allowed in an HTTP header"),
        (s3, private_key.expose_secret(), &[endpoint, id, secret], "invalid --backup-recipient (value 1)"),
        ("s3://id:hidden@bucket", "none", &[endpoint, id, secret], "the backup URL must be"),
    ];
    let data_dir = dir.path().join("data");
    for (url, recipient, variables, expected) in cases {
        let mut member = command("m", &data_dir, Ports::free());
        member.args(["--backup-url", url, "--backup-recipient", recipient]);
        member.env_clear().envs(variables.iter().copied());
        let reason = startup_error(member);
        assert!(reason.contains(expected), "{reason}");
        assert!(
            !reason.contains("hidden") && !reason.contains("AGE-SECRET"),
            "{reason}"
        );
    }
    listener.set_nonblocking(true).unwrap();
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
    assert!(!data_dir.exists());
}

#[test]
fn a_recovery_uses_a_newer_backup_and_is_not_compared_with_it() {
    let backup = Backup::in_temp_dir();
    let [data, old] = ["data", "old"].map(|name| backup.dir.path().join(name));
    backup.start_single_member().terminate();
    output(Command::new("cp").arg("-r").args([&data, &old]));
    let mut member = backup.start_single_member();
    wait_until_backed_up(&member);
    member.put("only in the backup", "").unwrap();
    member.terminate();
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&old, &data).unwrap();

    let report = backup.run("etcdutl recover", "--data-dir=data").unwrap();
    assert!(report.contains("The data comes from file://"), "{report}");
    let old_histories = backup.histories();
    let mut member = backup.start_single_member();
    assert_eq!(key_count(&member), 1);
    member.put("later", "").unwrap();
    wait_until_backed_up(&member);
    member.terminate();
    backup.run("backup verify", "").unwrap();
    assert_eq!(backup.histories().len(), old_histories.len() + 1);

    // The same backup now has histories from both sides of the recovery.
    backup.run("etcdutl recover", "--data-dir=data").unwrap();
    assert_eq!(key_count(&backup.start_single_member()), 2);
}

#[test]
fn a_recovery_refuses_a_backup_whose_member_was_rolled_back() {
    let backup = Backup::in_temp_dir();
    let [data, old] = ["data", "old"].map(|name| backup.dir.path().join(name));
    let run_with_puts = |count| {
        let mut member = backup.start_single_member();
        wait_until_backed_up(&member);
        (0..count).for_each(|_| drop(member.put("key", "").unwrap()));
        member.terminate();
    };
    run_with_puts(0);
    output(Command::new("cp").arg("-r").args([&data, &old]));
    run_with_puts(20);
    fs::remove_dir_all(&data).unwrap();
    fs::rename(&old, &data).unwrap();
    run_with_puts(1);
    let error = backup
        .run("etcdutl recover", "--data-dir=data")
        .unwrap_err();
    assert!(error.contains("before and after a restore"), "{error}");
}
