//! Tests of members with more client connections than their open file limit allows.

use std::{
    io::{Read, Write},
    net::TcpStream,
    path::Path,
    process::Command,
    time::Duration,
};

use crate::member::{MemberProcess, Ports, command, get, startup_error};

/// Builds the command for a member that starts with these soft and hard limits on open files.
fn with_open_file_limit(data_dir: &Path, soft: u32, hard: u32, ports: Ports) -> Command {
    let member = command("m", data_dir, ports);
    let mut command = Command::new("sh");
    let limits = format!("ulimit -Sn {soft} && ulimit -Hn {hard} && exec \"$0\" \"$@\"");
    command.args(["-c", &limits]);
    command.arg(member.get_program()).args(member.get_args());
    command
}

#[test]
fn the_soft_limit_of_open_files_is_raised() {
    let data_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let member = MemberProcess::start(
        with_open_file_limit(data_dir.path(), 100, 900, ports),
        ports,
    );
    assert_eq!(member.metric("process_max_fds"), Some(900.0));
}

#[test]
fn a_low_open_file_limit_prevents_startup() {
    let data_dir = tempfile::tempdir().unwrap();
    let reason = startup_error(with_open_file_limit(
        data_dir.path(),
        100,
        140,
        Ports::free(),
    ));
    let expected = "file descriptor limit of etcd process is too low; please set higher";
    assert!(reason.starts_with(expected), "{reason}");
}

#[test]
fn many_connections_leave_file_descriptors_for_probes_and_storage() {
    let data_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut limited_command = with_open_file_limit(data_dir.path(), 200, 200, ports);
    // Snapshots and log segments need open files, too.
    limited_command.args(["--snapshot-count=5", "--unsafe-wal-segment-bytes=65536"]);
    let mut member = MemberProcess::start(limited_command, ports);
    let mut connections = Vec::new();
    for _ in 0..100 {
        for port in [ports.client, ports.peer, ports.metrics] {
            let mut connection = TcpStream::connect(("127.0.0.1", port)).unwrap();
            // The connection may be closed already.
            let _ = connection.write_all(b"PRI");
            connections.push(connection);
        }
    }
    for port in [ports.client, ports.metrics] {
        assert_eq!(get(port, "/health").0, 200);
    }
    member.wait_for_log("too many connections");
    for number in 0..50 {
        member
            .put(&format!("key{number}"), &"x".repeat(4000))
            .unwrap();
    }
    assert_eq!(member.terminate().code(), Some(0));
}

#[test]
fn idle_keep_alive_connections_do_not_lock_out_new_clients() {
    let data_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let member = MemberProcess::start(
        with_open_file_limit(data_dir.path(), 200, 200, ports),
        ports,
    );
    let mut idle_connections = Vec::new();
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
            idle_connections.push(scraper);
        }
    }
    assert_eq!(get(ports.metrics, "/livez").0, 200);
    member.put("key", "value").unwrap();
}
