//! Tests of members on Unix sockets.

use std::{
    fs,
    io::{self, Write},
    os::unix::net::UnixStream,
    path::Path,
};

use kvstore::pb::etcdserverpb::MemberListRequest;
use node_config::version::ANNOUNCED;
use rustix::process::Signal;

use crate::{
    cluster::Cluster,
    member::{MemberProcess, Ports, SERVING, WAIT_TIMEOUT, node_bin_command},
    tool::{output, try_output},
};

/// Sends a request without a body to a socket. Returns the response body.
fn get(socket: &Path, path: &str) -> String {
    let mut stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    write!(stream, "GET {path} HTTP/1.0\r\nhost: x\r\n\r\n").unwrap();
    let response = io::read_to_string(stream).unwrap();
    response.split_once("\r\n\r\n").unwrap().1.into()
}

#[test]
fn clients_connect_through_unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let flag = |flag: &str, name: &str| format!("--{flag}=unix://{}", path(name).display());
    let start = || {
        let mut member = MemberProcess::spawn_single(
            &path("m"),
            &[
                &flag("listen-client-urls", "client.sock"),
                &flag("advertise-client-urls", "client.sock"),
                &flag("listen-metrics-urls", "metrics.sock"),
            ],
        );
        let serving_line = member.wait_for_log(SERVING).pop().unwrap();
        assert_eq!(
            serving_line["address"],
            path("client.sock").to_str().unwrap()
        );
        member
    };
    let member = start();
    let version = format!(r#""etcdserver":"{ANNOUNCED}""#);
    assert!(get(&path("client.sock"), "/version").contains(&version));
    assert!(get(&path("metrics.sock"), "/health").contains("\"health\":\"true\""));
    member.signal(Signal::KILL);
    drop(member);
    assert!(path("client.sock").exists());

    let mut member = start();
    let mut save = node_bin_command("");
    let endpoint = flag("endpoints", "client.sock");
    save.args(["snapshot", "save", &endpoint]);
    output(save.arg(path("backup")));
    assert!(fs::metadata(path("backup")).unwrap().len() > 0);
    assert_eq!(member.terminate().code(), Some(0));
    assert!(!path("client.sock").exists() && !path("metrics.sock").exists());
}

#[test]
fn clients_use_tls_on_unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("unixs://{}", dir.path().join("client.sock").display());
    let mut member = MemberProcess::spawn_single(
        &dir.path().join("m"),
        &["--auto-tls", "--listen-client-urls", &url],
    );
    member.wait_for_log("serving client traffic securely");
    let mut save = node_bin_command("snapshot save --endpoints");
    save.arg(&url).arg(dir.path().join("backup"));
    try_output(&mut save).expect_err("an unknown certificate is accepted");
    output(save.arg("--insecure-skip-tls-verify"));
}

#[test]
fn members_connect_through_unix_sockets_in_their_working_directory() {
    assert_members_connect("unix", &[]);
}

#[test]
fn members_use_tls_on_unix_sockets() {
    assert_members_connect("unixs", &["--peer-auto-tls"]);
}

fn assert_members_connect(scheme: &str, flags: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = Cluster::new(3, flags).with_peer_origin(&format!("{scheme}://localhost"));
    let ports = &cluster.ports;
    let url = |ports: &Ports| format!("{scheme}://localhost:{}", ports.peer);
    let start = |index: usize| {
        let mut command = cluster.command(index);
        command.current_dir(&dir);
        MemberProcess::spawn(command, ports[index])
    };
    let mut members = [0, 1, 2].map(start);
    for member in &mut members {
        member.wait_for_log(SERVING);
    }
    members[0].put("key", "value").unwrap();
    assert_eq!(members[1].terminate().code(), Some(0));
    let socket_path = |index: usize| dir.path().join(format!("localhost:{}", ports[index].peer));
    assert!(!socket_path(1).exists() && socket_path(2).exists());
    members[2].put("key", "another").unwrap();
    members[1] = start(1);
    members[1].wait_for_log(SERVING);
    assert_eq!(members[1].revision(), 3);

    let request = MemberListRequest { linearizable: true };
    let response = members[1].call(request).unwrap();
    let mut actual: Vec<_> = response
        .members
        .iter()
        .map(|m| m.peer_urls.clone())
        .collect();
    let mut expected: Vec<_> = ports.iter().map(|ports| vec![url(ports)]).collect();
    actual.sort();
    expected.sort();
    assert_eq!(actual, expected);
}
