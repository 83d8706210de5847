//! Tests of TLS between members.

use std::{io::Write, net::TcpStream};

use testkit::{
    authority::{Authority, LEAF, Leaf, TlsFiles},
    request,
};

use crate::{
    cluster::Cluster,
    member::{MemberProcess, SERVING, startup_error},
};

fn tls_cluster(members: usize, flags: &[&str]) -> Cluster {
    Cluster::new(members, flags).with_peer_origin("https://127.0.0.1")
}

/// Two members bootstrap a cluster and a third one joins it. Then all three must agree.
fn bootstrap_and_join(flags: &[&str]) -> Cluster {
    let cluster = tls_cluster(3, flags);
    let start = |index: usize, flag: &str| {
        let mut command = cluster.command(index);
        // Allows adding a member before all others have been connected for five seconds.
        command.args(["--strict-reconfig-check=false", flag]);
        MemberProcess::spawn(command, cluster.ports[index])
    };
    let list = cluster.initial_cluster();
    let first_two = format!("--initial-cluster={}", list.rsplit_once(',').unwrap().0);
    let mut members = vec![start(0, &first_two), start(1, &first_two)];
    members.iter().for_each(MemberProcess::wait_healthy);
    let request = request::add_voter(cluster.members[2].peer_url.clone());
    members[0].call(request).unwrap();
    members.push(start(2, "--initial-cluster-state=existing"));
    members[2].wait_for_log(SERVING);
    for (index, member) in members.iter().enumerate() {
        member.put(&format!("key{index}"), "value").unwrap();
    }
    for member in &members {
        let response = member.call(request::range("key", "kez")).unwrap();
        assert_eq!(response.count, 3);
    }
    for member in &mut members {
        assert_eq!(member.terminate().code(), Some(0));
    }
    cluster
}

#[test]
fn members_with_certificate_files_bootstrap_and_join_a_cluster() {
    let common_name = "peer";
    let files = TlsFiles::new(
        &Authority::new("ca"),
        Leaf {
            common_name,
            ..LEAF
        },
    );
    let file_flag = |flag: &str, name| format!("--peer-{flag}={}", files.path(name).display());
    bootstrap_and_join(&[
        &file_flag("trusted-ca-file", "ca.pem"),
        &file_flag("cert-file", "cert.pem"),
        &file_flag("key-file", "key.pem"),
        "--peer-client-cert-auth",
        "--peer-cert-allowed-cn=other,peer",
    ]);
}

#[test]
fn members_with_auto_tls_bootstrap_and_join_a_cluster() {
    let cluster = bootstrap_and_join(&["--peer-auto-tls"]);
    assert!(
        cluster
            .default_data_dir(2)
            .join("fixtures/peer/cert.pem")
            .exists()
    );
}

#[test]
fn peers_with_the_wrong_scheme_are_logged() {
    let cluster = tls_cluster(1, &["--peer-auto-tls"]);
    let secure = cluster.spawn(0);
    let plain = MemberProcess::start_in_temp_dir(&[]);
    let cases = [
        (secure, &b"GET / HTTP/1.1\r\n\r\n"[..], "http"),
        (plain, &[0x16, 3, 1, 2, 0, 1, 0], "https"),
    ];
    for (mut member, bytes, text) in cases {
        member.wait_healthy();
        let mut socket = TcpStream::connect(("127.0.0.1", member.ports.peer)).unwrap();
        socket.write_all(bytes).unwrap();
        let lines = member.wait_for_log("rejected connection on peer endpoint");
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
fn unusable_tls_files_prevent_startup() {
    let flags = [
        "--peer-cert-file=/nonexistent/c",
        "--peer-key-file=/nonexistent/k",
    ];
    let cluster = tls_cluster(1, &flags);
    assert_eq!(
        startup_error(cluster.command(0)),
        "open /nonexistent/c: No such file or directory (os error 2)"
    );
    assert!(!cluster.default_data_dir(0).exists());
}
