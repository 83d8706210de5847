//! Tests of TLS between members.

use std::{io::Write, net::TcpStream, path::Path, process::Command};

use testkit::{
    authority::{Authority, Files, LEAF, Leaf},
    request,
};

use crate::member::{MemberProcess, Ports, SERVING, command, refusal};

fn secure_url(ports: Ports) -> String {
    format!("https://127.0.0.1:{}", ports.peer)
}

/// The value of `--initial-cluster` for members `n0`, `n1`, …
fn listed(ports: &[Ports]) -> String {
    let members = ports.iter().enumerate();
    let members: Vec<String> = members
        .map(|(at, ports)| format!("n{at}={}", secure_url(*ports)))
        .collect();
    members.join(",")
}

/// The command for member `at` of `ports`, with TLS on its peer port.
fn secure(data: &Path, ports: &[Ports], at: usize, flags: &[String]) -> Command {
    let name = format!("n{at}");
    let mut command = command(&name, &data.join(&name), ports[at]);
    let url = secure_url(ports[at]);
    command
        .args([
            "--listen-peer-urls",
            &url,
            "--initial-advertise-peer-urls",
            &url,
        ])
        .args(["--initial-cluster", &listed(ports)])
        // Allows adding a member before all others have been connected for five seconds.
        .arg("--strict-reconfig-check=false")
        .args(flags);
    command
}

/// Two members bootstrap a cluster and a third one joins it. Then all three must agree.
fn found_and_join(data: &Path, flags: &[String]) {
    let ports: Vec<Ports> = (0..3).map(|_| Ports::free()).collect();
    let start = |ports: &[Ports], at: usize, flags: &[String]| {
        MemberProcess::spawn(secure(data, ports, at, flags), ports[at])
    };
    let mut members: Vec<MemberProcess> = (0..2).map(|at| start(&ports[..2], at, flags)).collect();
    members.iter().for_each(MemberProcess::wait_healthy);
    let request = request::add_voter(secure_url(ports[2]));
    members[0].call(request).unwrap();
    let mut joining = flags.to_vec();
    joining.push("--initial-cluster-state=existing".into());
    members.push(start(&ports, 2, &joining));
    members[2].until(SERVING);
    for (at, member) in members.iter().enumerate() {
        member.put(&format!("key{at}"), "value").unwrap();
    }
    for member in &members {
        let found = member.call(request::range("key", "kez")).unwrap();
        assert_eq!(found.count, 3);
    }
    for member in &mut members {
        assert_eq!(member.terminate().code(), Some(0));
    }
}

#[test]
fn members_with_certificate_files_bootstrap_and_join_a_cluster() {
    let data = tempfile::tempdir().unwrap();
    let common_name = "peer";
    let files = Files::new(
        &Authority::new("ca"),
        Leaf {
            common_name,
            ..LEAF
        },
    );
    let file = |flag: &str, name| format!("--peer-{flag}={}", files.path(name).display());
    found_and_join(
        data.path(),
        &[
            file("trusted-ca-file", "ca.pem"),
            file("cert-file", "cert.pem"),
            file("key-file", "key.pem"),
            "--peer-client-cert-auth".into(),
            "--peer-cert-allowed-cn=other,peer".into(),
        ],
    );
}

#[test]
fn members_with_auto_tls_bootstrap_and_join_a_cluster() {
    let data = tempfile::tempdir().unwrap();
    found_and_join(data.path(), &["--peer-auto-tls".into()]);
    assert!(data.path().join("n2/fixtures/peer/cert.pem").exists());
}

#[test]
fn peers_with_the_wrong_scheme_are_logged() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let flags = ["--peer-auto-tls".to_string()];
    let secure = MemberProcess::spawn(secure(data.path(), &[ports], 0, &flags), ports);
    let plain = MemberProcess::alone(&data.path().join("plain"), &[]);
    let cases = [
        (secure, &b"GET / HTTP/1.1\r\n\r\n"[..], "http"),
        (plain, &[0x16, 3, 1, 2, 0, 1, 0], "https"),
    ];
    for (mut member, bytes, text) in cases {
        member.wait_healthy();
        let mut socket = TcpStream::connect(("127.0.0.1", member.ports.peer)).unwrap();
        socket.write_all(bytes).unwrap();
        let lines = member.until("rejected connection on peer endpoint");
        let line = lines.last().unwrap();
        assert_eq!(line["cause"], "scheme_mismatch", "{line}");
        let error = line["error"].as_str().unwrap();
        assert!(
            error.contains(&format!("the peer connected with {text},")),
            "{error}"
        );
        assert_eq!(
            line["remote-addr"],
            socket.local_addr().unwrap().to_string()
        );
    }
}

#[test]
fn unusable_tls_files_prevent_the_start() {
    let data = tempfile::tempdir().unwrap();
    let ports = Ports::free();
    let flags = [
        "--peer-cert-file=/nonexistent/c",
        "--peer-key-file=/nonexistent/k",
    ];
    let reason = refusal(secure(data.path(), &[ports], 0, &flags.map(Into::into)));
    assert_eq!(
        reason,
        "open /nonexistent/c: No such file or directory (os error 2)"
    );
    assert!(!data.path().join("n0").exists());
}
