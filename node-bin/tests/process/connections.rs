//! Tests of members with more client connections than open files.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    time::Duration,
};

use crate::member::{MemberProcess, Ports, command, get, refusal};

/// A member whose process starts with these soft and hard limits of open files.
fn with_files(data: &Path, soft: u32, hard: u32, ports: Ports) -> Command {
    let member = command("m", data, ports);
    let mut command = Command::new("sh");
    let limits = format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$0\" \"$@\"");
    command.args(["-c", &limits]);
    command.arg(member.get_program()).args(member.get_args());
    command
}

#[test]
fn the_soft_limit_of_open_files_is_raised() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let member = MemberProcess::serving(with_files(data.path(), 100, 900, ports), ports);
    assert_eq!(member.metric("process_max_fds"), Some(900.0));
}

#[test]
fn too_few_open_files_prevent_the_start() {
    let data = tempfile::tempdir().unwrap();
    let reason = refusal(with_files(data.path(), 100, 140, Ports::free()));
    let expected = "file descriptor limit of etcd process is too low; please set higher";
    assert!(reason.starts_with(expected), "{reason}");
}

#[test]
fn many_connections_leave_files_for_probes_and_the_disk() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut limited = with_files(data.path(), 200, 200, ports);
    // Snapshots and log segments need open files, too.
    limited.args(["--snapshot-count=5", "--unsafe-wal-segment-bytes=65536"]);
    let mut member = MemberProcess::serving(limited, ports);
    let mut strangers = Vec::new();
    for _ in 0..100 {
        for port in [ports.client, ports.peer, ports.metrics] {
            let mut stranger = TcpStream::connect(("127.0.0.1", port)).unwrap();
            // The connection may be closed already.
            let _ = stranger.write_all(b"PRI");
            strangers.push(stranger);
        }
    }
    for port in [ports.client, ports.metrics] {
        assert_eq!(get(port, "/health").0, 200);
    }
    member.until("too many connections");
    for number in 0..50 {
        member
            .put(&format!("key{number}"), &"x".repeat(4000))
            .unwrap();
    }
    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn connections_that_are_idle_after_a_request_keep_nobody_out() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let member = MemberProcess::serving(with_files(data.path(), 200, 200, ports), ports);
    let mut idle = Vec::new();
    for _ in 0..100 {
        for port in [ports.client, ports.peer, ports.metrics] {
            let mut scraper = TcpStream::connect(("127.0.0.1", port)).unwrap();
            // The server would close idle connections after two minutes.
            scraper
                .set_read_timeout(Some(Duration::from_secs(60)))
                .unwrap();
            scraper
                .write_all(b"GET /version HTTP/1.1\r\nHost: m\r\n\r\n")
                .unwrap();
            scraper.read_exact(&mut [0; 12]).unwrap();
            idle.push(scraper);
        }
    }
    assert_eq!(get(ports.metrics, "/livez").0, 200);
    member.put("key", "value").unwrap();
}
