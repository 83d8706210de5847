//! Tests of members on Unix sockets.

use std::{fs, os::unix::net::UnixStream, path::Path};

use kvstore::pb::etcdserverpb::MemberListRequest;
use node_config::version::ANNOUNCED;
use rustix::process::Signal;
use testkit::http_client::exchange;

use crate::member::{DEADLINE, MemberProcess, Ports, SERVING, command, program};

/// Sends a request without a body to a socket. Returns the response body.
fn get(socket: &Path, path: &str) -> String {
    let stream = UnixStream::connect(socket).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    let response = exchange(stream, "GET", "x", path, &[], &[]);
    response.unwrap().text()
}

#[test]
fn clients_connect_through_unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let flag = |flag: &str, name: &str| format!("--{flag}=unix://{}", path(name).display());
    let start = || {
        let ports = Ports::free();
        let mut command = command("m", &path("m"), ports);
        command.args([
            flag("listen-client-urls", "client.sock"),
            flag("advertise-client-urls", "client.sock"),
            flag("listen-metrics-urls", "metrics.sock"),
        ]);
        let mut member = MemberProcess::spawn(command, ports);
        let serving = member.until(SERVING).pop().unwrap();
        assert_eq!(serving["address"], path("client.sock").to_str().unwrap());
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
    let mut save = program("");
    let endpoint = flag("endpoints", "client.sock");
    let saved = save
        .args(["snapshot", "save", &endpoint])
        .arg(path("backup"));
    assert!(saved.output().unwrap().status.success());
    assert!(fs::metadata(path("backup")).unwrap().len() > 0);
    assert_eq!(member.terminate().code(), Some(0));
    assert!(!path("client.sock").exists() && !path("metrics.sock").exists());
}

#[test]
fn clients_use_tls_on_unix_sockets() {
    let dir = tempfile::tempdir().unwrap();
    let url = format!("unixs://{}", dir.path().join("client.sock").display());
    let ports = Ports::free();
    let mut command = command("m", &dir.path().join("m"), ports);
    command.args(["--auto-tls", "--listen-client-urls", &url]);
    let mut member = MemberProcess::spawn(command, ports);
    member.until("serving client traffic securely");
    let mut save = program("snapshot save --endpoints");
    save.args([&url]);
    let saved = save.arg(dir.path().join("backup")).output().unwrap();
    assert!(
        !saved.status.success(),
        "an unknown certificate is accepted"
    );
    let saved = save.arg("--insecure-skip-tls-verify").output().unwrap();
    assert!(saved.status.success(), "{saved:?}");
}

#[test]
fn members_connect_through_unix_sockets_in_their_working_directory() {
    members_connect("unix", &[]);
}

#[test]
fn members_use_tls_on_unix_sockets() {
    members_connect("unixs", &["--peer-auto-tls"]);
}

fn members_connect(scheme: &str, flags: &[&str]) {
    let dir = tempfile::tempdir().unwrap();
    let ports = [0; 3].map(|_| Ports::free());
    let url = |ports: &Ports| format!("{scheme}://localhost:{}", ports.peer);
    let names = ["n0", "n1", "n2"];
    let list = names.iter().zip(&ports);
    let list: Vec<String> = list
        .map(|(name, ports)| format!("{name}={}", url(ports)))
        .collect();
    let start = |at: usize| {
        let mut command = command(names[at], &dir.path().join(names[at]), ports[at]);
        command.current_dir(&dir).args([
            format!("--listen-peer-urls={}", url(&ports[at])),
            format!("--initial-advertise-peer-urls={}", url(&ports[at])),
            format!("--initial-cluster={}", list.join(",")),
        ]);
        command.args(flags);
        MemberProcess::spawn(command, ports[at])
    };
    let mut members = [0, 1, 2].map(start);
    for member in &mut members {
        member.until(SERVING);
    }
    members[0].put("key", "value").unwrap();
    assert_eq!(members[1].terminate().code(), Some(0));
    let name = |at: usize| dir.path().join(format!("localhost:{}", ports[at].peer));
    assert!(!name(1).exists() && name(2).exists());
    members[2].put("key", "another").unwrap();
    members[1] = start(1);
    members[1].until(SERVING);
    assert_eq!(members[1].revision(), 3);

    let request = MemberListRequest { linearizable: true };
    let found = members[1].call(request).unwrap();
    let mut found: Vec<_> = found.members.iter().map(|m| m.peer_urls.clone()).collect();
    let mut expected: Vec<_> = ports.iter().map(|ports| vec![url(ports)]).collect();
    found.sort();
    expected.sort();
    assert_eq!(found, expected);
}
