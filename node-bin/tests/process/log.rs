//! A member whose log cannot be written.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    os::{fd::OwnedFd, unix::net::UnixStream},
    path::Path,
    process::Command,
};

use rustix::process::{Pid, Signal, kill_process};
use testkit::process::Process;

use crate::member::{
    DEADLINE, MemberProcess, Ports, SERVING, command, eventually, get, program, try_get, wait,
};

/// A process whose standard error is a full socket, as when journald hangs.
struct Unheard {
    process: Process,
    journal: UnixStream,
}

impl Unheard {
    fn spawn(mut command: Command) -> Unheard {
        let (mut stderr, journal) = UnixStream::pair().unwrap();
        stderr.set_nonblocking(true).unwrap();
        while stderr.write(b"\n").is_ok() {}
        stderr.set_nonblocking(false).unwrap();
        journal.set_read_timeout(Some(DEADLINE)).unwrap();
        let process = Process::start(command.stderr(OwnedFd::from(stderr))).unwrap();
        Unheard { process, journal }
    }

    /// Starts a member that also logs to a file, and waits until it serves.
    fn member(data: &Path, ports: Ports) -> Unheard {
        let mut command = command("m", &data.join("m"), ports);
        command.arg(format!("--log-outputs=stderr,{}/log", data.display()));
        let member = Unheard::spawn(command);
        let log = || fs::read_to_string(data.join("log")).unwrap_or_default();
        eventually("serving", || log().contains(SERVING));
        member
    }

    /// Sends SIGTERM and returns the exit code.
    fn terminate(&mut self) -> Option<i32> {
        kill_process(Pid::from_child(&self.process.child), Signal::TERM).unwrap();
        wait(&mut self.process).code()
    }
}

#[test]
fn a_member_whose_log_is_not_read_serves_and_ends_on_a_signal() {
    let (data, ports) = (tempfile::tempdir().unwrap(), Ports::free());
    let mut member = Unheard::member(data.path(), ports);
    ports.put("key", "value").unwrap();
    assert_eq!(get(ports.client, "/livez").0, 200);
    let metrics = get(ports.metrics, "/metrics").1;
    assert!(metrics.contains("\nnode_bin_dropped_log_lines_total 0\n"));
    assert!(metrics.contains("\nnode_bin_log_backlog_bytes "));
    assert!(!metrics.contains("\nnode_bin_log_backlog_bytes 0\n"));
    assert_eq!(member.terminate(), Some(0));
    let log = fs::read_to_string(data.path().join("log")).unwrap();
    assert!(log.contains("received signal; shutting down"), "{log}");
}

#[test]
fn an_output_that_is_read_again_gets_all_lines() {
    let (data, ports) = (tempfile::tempdir().unwrap(), Ports::free());
    let mut member = Unheard::member(data.path(), ports);
    let journal = BufReader::new(member.journal.try_clone().unwrap());
    let lines = journal.lines().map(Result::unwrap);
    let mut lines = lines.filter(|line| !line.is_empty());
    let mut read: Vec<String> = Vec::new();
    while !read.last().is_some_and(|line| line.contains(SERVING)) {
        read.push(lines.next().unwrap());
    }
    kill_process(Pid::from_child(&member.process.child), Signal::TERM).unwrap();
    read.extend(lines);
    assert!(wait(&mut member.process).success());
    let log = fs::read_to_string(data.path().join("log")).unwrap();
    let mut in_file: Vec<&str> = log.lines().collect();
    // Lines that two threads log at the same time may be in either order.
    in_file.sort_unstable();
    read.sort_unstable();
    assert_eq!(read, in_file);
}

#[test]
fn a_member_that_cannot_start_ends_although_its_log_is_not_read() {
    let data = tempfile::NamedTempFile::new().unwrap();
    let mut member = Unheard::spawn(command("m", data.path(), Ports::free()));
    assert_eq!(wait(&mut member.process).code(), Some(1));
}

#[test]
fn a_proxy_whose_log_is_not_read_serves_and_ends_on_a_signal() {
    let member = MemberProcess::fresh(&[]);
    let port = testkit::free_port();
    let mut command = program("gateway start");
    command.arg(format!("--endpoints=127.0.0.1:{}", member.ports.client));
    command.arg(format!("--listen-addr=127.0.0.1:{port}"));
    let mut proxy = Unheard::spawn(command);
    eventually("serving", || try_get(port, "/livez").is_some());
    assert_eq!(proxy.terminate(), Some(128 + 15));
}

#[test]
#[cfg(target_os = "linux")]
fn lines_that_a_full_disk_refuses_are_counted() {
    let flags = ["--log-outputs=/dev/full,stderr"];
    let member = MemberProcess::fresh(&flags);
    let dropped = || member.metric("node_bin_dropped_log_lines_total");
    eventually("counted", || dropped() > Some(0.0));
}
