//! Tests of a member's profiling endpoints, memory use and metrics compression.

use std::{
    io::{Read, Write},
    net::TcpStream,
    thread,
    time::Duration,
};

use flate2::read::GzDecoder;
use testkit::http_client::Response;

use crate::member::{MemberProcess, Ports, WAIT_TIMEOUT, command, eventually, get, send};

/// Returns a response and its decompressed body.
fn get_gzip(port: u16, path: &str) -> (Response, Vec<u8>) {
    let mut response = send(port, "GET", path, &[("accept-encoding", "gzip")], "");
    let mut decoder = GzDecoder::new(&mut response.body);
    let mut body = Vec::new();
    decoder.read_to_end(&mut body).unwrap();
    (response, body)
}

#[test]
fn a_cpu_profile_names_functions() {
    let temp_dir = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let mut command = command("m", &temp_dir.path().join("m"), ports);
    // As in the container image.
    command.env("TMPDIR", temp_dir.path().join("missing"));
    command.arg("--enable-pprof");
    let member = MemberProcess::start(command, ports);
    let port = ports.client;
    let profile = thread::scope(|scope| {
        let recording = scope.spawn(|| get_gzip(port, "/debug/pprof/profile?seconds=2").1);
        // A profile counts CPU time. A put mostly waits for the disk, which may leave no sample.
        while !recording.is_finished() {
            assert_eq!(get(member.ports.metrics, "/metrics").0, 200);
        }
        recording.join().unwrap()
    });
    let text = String::from_utf8_lossy(&profile);
    assert!(text.contains("node_http::"), "{text}");
    // Profile scrapers request these too.
    assert!(!get_gzip(port, "/debug/pprof/heap").1.is_empty());
    assert_eq!(get(port, "/debug/pprof/trace").0, 404);
    // Profiles are not served on the metrics URLs, which anyone can access.
    assert_eq!(get(member.ports.metrics, "/debug/pprof/heap").0, 404);
}

#[test]
#[cfg(target_os = "linux")]
fn profiles_leave_little_memory_behind() {
    let member = MemberProcess::start_in_temp_dir(&["--enable-pprof"]);
    let resident_bytes = || member.metric("process_resident_memory_bytes").unwrap();
    let before = resident_bytes();
    for _ in 0..2 {
        get_gzip(member.ports.client, "/debug/pprof/profile?seconds=1");
    }
    eventually("small again", || resident_bytes() < before + 64e6);
}

#[test]
fn one_profile_runs_at_a_time_and_stops_when_its_client_disconnects() {
    let member = MemberProcess::start_in_temp_dir(&["--enable-pprof"]);
    let request_profile = |seconds: u32| {
        let mut stream = TcpStream::connect(("127.0.0.1", member.ports.client)).unwrap();
        let path = format!("/debug/pprof/profile?seconds={seconds}");
        write!(stream, "GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").unwrap();
        stream
    };
    let responds_with = |mut stream: &TcpStream, status: &str, timeout| {
        stream.set_read_timeout(Some(timeout)).unwrap();
        let mut status_line = [0; 12];
        stream.read_exact(&mut status_line).is_ok() && status_line.ends_with(status.as_bytes())
    };
    let streams = [request_profile(600), request_profile(600)];
    let is_rejected = |stream| responds_with(stream, "500", Duration::from_millis(10));
    eventually("refused", || streams.iter().any(is_rejected));
    drop(streams);
    eventually("free again", || {
        responds_with(&request_profile(1), "200", WAIT_TIMEOUT)
    });
}

#[test]
#[cfg(target_os = "linux")]
fn a_member_disables_transparent_huge_pages() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let status = std::fs::read_to_string(format!("/proc/{}/status", member.pid())).unwrap();
    assert!(status.contains("THP_enabled:\t0"), "{status}");
}

#[test]
fn metrics_are_compressed_if_the_client_accepts_gzip() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let (response, text) = get_gzip(member.ports.metrics, "/metrics");
    assert_eq!(response.headers["content-encoding"], "gzip");
    let text = String::from_utf8(text).unwrap();
    assert!(text.contains("\netcd_server_has_leader 1\n"), "{text}");
    assert_eq!(get(member.ports.client, "/debug/pprof/heap").0, 404);
}
