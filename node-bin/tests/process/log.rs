//! Tests of a member whose log output is blocked, and of the etcd log lines that other tools match on.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::{
        fd::OwnedFd,
        unix::{fs::MetadataExt, net::UnixStream},
    },
    path::Path,
    process::Command,
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use testkit::process::Process;

use crate::{
    healing::wait_for_readyz_failure,
    member::{
        MemberProcess, Ports, SERVING, WAIT_TIMEOUT, command, eventually, get, node_bin_command,
        try_get, url, wait_for_process,
    },
};

/// A process whose standard error is a full socket, as when journald hangs.
struct BlockedLogProcess {
    process: Process,
    journal: UnixStream,
}

impl BlockedLogProcess {
    fn spawn(mut command: Command) -> BlockedLogProcess {
        let (mut stderr, journal) = UnixStream::pair().unwrap();
        stderr.set_nonblocking(true).unwrap();
        while stderr.write(b"\n").is_ok() {}
        stderr.set_nonblocking(false).unwrap();
        journal.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let process = Process::start(command.stderr(OwnedFd::from(stderr))).unwrap();
        BlockedLogProcess { process, journal }
    }

    /// Starts a member that also logs to a file, and waits until it serves.
    fn start_member(temp_dir: &Path, ports: Ports) -> BlockedLogProcess {
        let mut command = command("m", &temp_dir.join("m"), ports);
        command.arg(format!("--log-outputs=stderr,{}/log", temp_dir.display()));
        let member = BlockedLogProcess::spawn(command);
        let log = || fs::read_to_string(temp_dir.join("log")).unwrap_or_default();
        eventually("serving", || log().contains(SERVING));
        member
    }

    /// Sends SIGTERM and returns the exit code.
    fn terminate(&mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.process.child), Signal::TERM).unwrap();
        wait_for_process(&mut self.process).code()
    }
}

#[test]
fn a_member_with_a_blocked_log_serves_and_exits_on_a_signal() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut member = BlockedLogProcess::start_member(temp_dir.path(), ports);
    ports.put("key", "value").unwrap();
    assert_eq!(get(ports.client, "/livez").0, 200);
    let metrics = get(ports.metrics, "/metrics").1;
    assert!(metrics.contains("\nnode_bin_dropped_log_lines_total 0\n"));
    assert!(metrics.contains("\nnode_bin_log_backlog_bytes "));
    assert!(!metrics.contains("\nnode_bin_log_backlog_bytes 0\n"));
    assert_eq!(member.terminate(), Some(0));
    let log = fs::read_to_string(temp_dir.path().join("log")).unwrap();
    assert!(log.contains("received signal; shutting down"), "{log}");
}

#[test]
fn an_unblocked_log_output_receives_all_lines() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut member = BlockedLogProcess::start_member(temp_dir.path(), ports);
    let journal = BufReader::new(member.journal.try_clone().unwrap());
    let lines = journal.lines().map(Result::unwrap);
    let mut lines = lines.filter(|line| !line.is_empty());
    let mut journal_lines: Vec<String> = Vec::new();
    while !journal_lines
        .last()
        .is_some_and(|line| line.contains(SERVING))
    {
        journal_lines.push(lines.next().unwrap());
    }
    kill_process(Pid::from_child(&member.process.child), Signal::TERM).unwrap();
    journal_lines.extend(lines);
    assert!(wait_for_process(&mut member.process).success());
    let log = fs::read_to_string(temp_dir.path().join("log")).unwrap();
    let mut file_lines: Vec<&str> = log.lines().collect();
    // Lines that two threads log at the same time may be in either order.
    file_lines.sort_unstable();
    journal_lines.sort_unstable();
    assert_eq!(journal_lines, file_lines);
}

#[test]
fn a_failed_start_exits_even_if_the_log_is_blocked() {
    let temp_file = tempfile::NamedTempFile::new().unwrap();
    let mut member = BlockedLogProcess::spawn(command("m", temp_file.path(), Ports::free()));
    assert_eq!(wait_for_process(&mut member.process).code(), Some(1));
}

#[test]
fn a_proxy_with_a_blocked_log_serves_and_exits_on_a_signal() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let port = testkit::free_port();
    let mut command = node_bin_command("gateway start");
    command.arg(format!("--endpoints=127.0.0.1:{}", member.ports.client));
    command.arg(format!("--listen-addr=127.0.0.1:{port}"));
    let mut proxy = BlockedLogProcess::spawn(command);
    eventually("serving", || try_get(port, "/livez").is_some());
    assert_eq!(proxy.terminate(), Some(128 + 15));
}

#[test]
#[cfg(target_os = "linux")]
fn log_lines_dropped_on_a_full_disk_are_counted() {
    let flags = ["--log-outputs=/dev/full,stderr"];
    let member = MemberProcess::start_in_temp_dir(&flags);
    let dropped = || member.metric("node_bin_dropped_log_lines_total");
    eventually("counted", || dropped() > Some(0.0));
}

/// The level and message of each line above the level `info`.
fn warnings_and_errors(log: &[Value]) -> Vec<String> {
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let lines = log.iter().filter(|line| line["level"] != "info");
    lines
        .map(|line| text(&line["level"]) + ": " + &text(&line["msg"]))
        .collect()
}

// The expected lines are those of etcd 3.6.18 with the same flags.
#[test]
fn a_failed_start_logs_etcd_compatible_lines_before_its_own() {
    const BOOTSTRAP: &str = "error: bootstrap failed";
    const DISCOVERY: &str = "fatal: discovery failed";
    let occupied_listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let occupied_url = url(occupied_listener.local_addr().unwrap().port());
    let file = tempfile::NamedTempFile::new().unwrap();
    let ports = Ports::free();
    let absent_member_flags = format!(
        "--initial-cluster-state=existing --initial-cluster=m={},n={}",
        url(ports.peer),
        url(testkit::free_port())
    );
    for (flags, expected) in [
        (
            format!("--listen-peer-urls={occupied_url}"),
            &["error: creating peer listener failed", DISCOVERY][..],
        ),
        (format!("--listen-client-urls={occupied_url}"), &[DISCOVERY]),
        (
            format!("--initial-cluster=other={occupied_url}"),
            &[BOOTSTRAP, DISCOVERY],
        ),
        (
            absent_member_flags,
            &["warn: failed to get cluster response", BOOTSTRAP, DISCOVERY],
        ),
        (
            "--auth-token=jwt,sign-method=RS256,priv-key=absent.pem".into(),
            &["warn: failed to create token provider", DISCOVERY],
        ),
        (
            format!("--data-dir={}", file.path().display()),
            &["fatal: failed to list data directory"],
        ),
    ] {
        let temp_dir = tempfile::tempdir().unwrap();
        let mut command = command("m", temp_dir.path(), ports);
        command.args(flags.split(' '));
        let (log, code) = MemberProcess::spawn(command, ports).wait_for_exit();
        let mut logged_problems = warnings_and_errors(&log);
        assert_eq!(
            logged_problems.pop().unwrap(),
            "fatal: failed to start the member"
        );
        let last_problems =
            &logged_problems[logged_problems.len().saturating_sub(expected.len())..];
        assert_eq!(last_problems, expected, "{flags}");
        assert_eq!(code, Some(1), "{flags}");
    }
}

#[test]
fn questionable_settings_log_the_same_warnings_as_etcd() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut command = command("default", temp_dir.path(), ports);
    command.args([
        "--quota-backend-bytes=8589934593",
        "--max-request-bytes=10485761",
        "--feature-gates=LeaseCheckpoint=true",
    ]);
    command.arg(format!("--initial-cluster=default={}", url(ports.peer)));
    let logged_problems =
        warnings_and_errors(&MemberProcess::spawn(command, ports).wait_for_log(SERVING));
    for prefix in [
        "warn: it isn't recommended to use default name, please set a value for --name. Note that",
        "warn: this member has the default name",
        "warn: quota exceeds the maximum value",
        "warn: exceeded recommended request limit",
        "warn: Detected that checkpointing is enabled without persistence.",
    ] {
        assert!(
            logged_problems.iter().any(|line| line.starts_with(prefix)),
            "{prefix}: {logged_problems:#?}"
        );
    }
}

#[test]
fn members_with_different_peer_lists_report_the_mismatch() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = [(); 3].map(|()| Ports::free());
    let start = |index: usize, peer_count: usize| {
        let name = format!("n{index}");
        let initial_cluster: Vec<_> = (0..peer_count)
            .map(|index| format!("n{index}={}", url(ports[index].peer)))
            .collect();
        let mut command = command(&name, &temp_dir.path().join(&name), ports[index]);
        command.arg(format!("--initial-cluster={}", initial_cluster.join(",")));
        MemberProcess::spawn(command, ports[index])
    };
    for member in &[start(0, 2), start(1, 3)] {
        wait_for_readyz_failure(member, "cluster ID mismatch");
    }
}

#[test]
fn lines_have_their_priority_only_if_standard_error_is_the_journal() {
    let temp_dir = tempfile::tempdir().unwrap();
    for (format, is_journal) in [("json", true), ("console", true), ("json", false)] {
        let log = tempfile::NamedTempFile::new().unwrap();
        let file = log.as_file().metadata().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut ports = Ports::free();
        ports.client = listener.local_addr().unwrap().port();
        let mut command = command("m", &temp_dir.path().join("m"), ports);
        command.args([
            "--log-outputs=stderr,systemd/journal",
            "--log-format",
            format,
        ]);
        let inode = file.ino() + u64::from(!is_journal);
        command.env("JOURNAL_STREAM", format!("{}:{inode}", file.dev()));
        assert!(
            !command
                .stderr(log.reopen().unwrap())
                .status()
                .unwrap()
                .success()
        );
        let text = fs::read_to_string(log.path()).unwrap();
        let lines: Vec<_> = text.lines().collect();
        assert!(
            lines.iter().all(|line| line.starts_with('<') == is_journal),
            "{text}"
        );
        let has_priority = |prefix| lines.iter().filter(|line| line.starts_with(prefix)).count();
        assert!(
            !is_journal || (has_priority("<2>") > 0 && has_priority("<6>") > 0),
            "{text}"
        );
    }
}
