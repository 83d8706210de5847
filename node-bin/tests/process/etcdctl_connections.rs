//! Tests of `etcdctl` behind an HTTP proxy, during an outage, with quoted endpoints, and with options set to 0.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use kvstore::pb::etcdserverpb::LeaseGrantRequest;
use testkit::{background::BackgroundProcess, process::Process};

use crate::{
    client::wait_for_retries,
    cluster::Cluster,
    member::{MemberProcess, WAIT_TIMEOUT, eventually, node_bin_command, url},
    tool::try_output,
};

fn etcdctl(endpoint: &str, args: &str) -> Command {
    let mut tool = node_bin_command(&format!("etcdctl --endpoints {endpoint} {args}"));
    tool.env_clear();
    tool
}

/// Starts an HTTP proxy whose tunnels all lead to one port. Returns the proxy's port, and a channel that receives the
/// head of each request.
fn start_http_proxy(target_port: u16) -> (u16, Receiver<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (head_tx, heads) = mpsc::channel();
    thread::spawn(move || {
        for mut downstream in listener.incoming().flatten() {
            let lines = BufReader::new(&downstream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let has_user = head.iter().any(|line| line.starts_with("Proxy-Auth"));
            let _ = head_tx.send(head);
            if !has_user {
                let _ = downstream.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
                continue;
            }
            downstream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            let upstream = TcpStream::connect(("127.0.0.1", target_port)).unwrap();
            let reverse = (
                upstream.try_clone().unwrap(),
                downstream.try_clone().unwrap(),
            );
            for (mut from, mut to) in [(downstream, upstream), reverse] {
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    (port, heads)
}

#[test]
fn a_member_is_reached_through_the_proxy_in_https_proxy() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let (port, heads) = start_http_proxy(member.ports.client);
    let put = |endpoint: &str, user: &str, args: &str| {
        let mut tool = etcdctl(endpoint, args);
        let output = tool.env("HTTPS_PROXY", format!("http://{user}127.0.0.1:{port}"));
        let output = output.output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert_eq!(put(&url(member.ports.client), "", "put k v"), "OK\n");
    assert!(heads.try_recv().is_err());
    assert_eq!(put("member.test:1", "ann:p%40ss@", "put k v"), "OK\n");
    assert_eq!(
        heads.recv_timeout(WAIT_TIMEOUT).unwrap(),
        [
            "CONNECT member.test:1 HTTP/1.1",
            "Host: member.test:1",
            "Proxy-Authorization: Basic YW5uOnBAc3M="
        ]
    );
    let error = put("member.test:1", "", "put k v --command-timeout=3s");
    assert!(
        error.contains("407") && error.contains("add member.test to NO_PROXY"),
        "{error}"
    );
}

#[test]
fn a_lease_is_kept_alive_over_an_outage_that_is_longer_than_the_command_timeout() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let grant = members[0].call(LeaseGrantRequest { ttl: 27, id: 16 });
    grant.unwrap();
    let args = "lease keep-alive 10 --command-timeout=3s";
    let mut tool = etcdctl(&url(members[0].ports.client), args);
    let mut tool = BackgroundProcess::start(&mut tool).unwrap();
    let first_renewal = tool.read_line_within(WAIT_TIMEOUT).ok();
    drop(members);
    wait_for_retries(cluster.ports[0].client, Duration::from_millis(3500));
    let _member = cluster.restart(0);
    let renewals = [first_renewal, tool.read_line_within(WAIT_TIMEOUT).ok()];
    let expected_line = Some("lease 0000000000000010 keepalived with TTL(27)".to_owned());
    assert_eq!(renewals, [expected_line.clone(), expected_line]);
}

#[test]
fn zero_valued_options_behave_as_in_etcd() {
    let temp_dir = tempfile::tempdir().unwrap();
    let [member, replica] =
        ["m", "c"].map(|name| MemberProcess::start_single(&temp_dir.path().join(name), &[]));
    let endpoint = url(member.ports.client);
    let run = |args: &str| String::from_utf8(etcdctl(&endpoint, args).output().unwrap().stdout);
    let zero_timeouts =
        "--dial-timeout=0 --command-timeout=0 --keepalive-time=0 --keepalive-timeout=0";
    let mut lock = etcdctl(&endpoint, &format!("lock --ttl=0 job {zero_timeouts}"));
    let mut lock = BackgroundProcess::start(&mut lock).unwrap();
    let key = lock.read_line_within(WAIT_TIMEOUT).unwrap();
    let lease = run(&format!("lease timetolive {}", &key["job/".len()..]));
    drop(lock);
    assert!(lease.unwrap().contains("granted with TTL(60s)"));

    for key in ["a/1", "a/2"] {
        member.put(key, "v").unwrap();
    }
    run("del --prefix a/").unwrap();
    let replica_url = url(replica.ports.client);
    let args = format!("make-mirror --max-txn-ops=0 --rev=2 --prefix=a/ {replica_url}");
    let mirror = Process::start(&mut etcdctl(&endpoint, &args)).unwrap();
    member.put("a/3", "v").unwrap();
    let has_last_key = || {
        !etcdctl(&replica_url, "get a/3")
            .output()
            .unwrap()
            .stdout
            .is_empty()
    };
    eventually("copied", has_last_key);
    drop(mirror);
    // Both keys were deleted in one revision.
    assert_eq!(replica.revision(), 5);
}

#[test]
fn endpoints_may_be_quoted_in_the_flag_and_in_the_variable() {
    let member = MemberProcess::start_in_temp_dir(&[]);
    let endpoint = url(member.ports.client);
    let quoted_endpoints = format!("\"{endpoint}\",\"127.0.0.1:{}\"", member.ports.client);
    let mut env_var_command = node_bin_command("etcdctl endpoint health");
    env_var_command
        .env_clear()
        .env("ETCDCTL_ENDPOINTS", &quoted_endpoints);
    for mut tool in [
        etcdctl(&quoted_endpoints, "endpoint health"),
        env_var_command,
    ] {
        let output = tool.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success(), "{text}");
        assert_eq!(text.matches(" is healthy").count(), 2, "{text}");
        assert!(!text.contains('"'), "{text}");
    }
    let error = try_output(&mut etcdctl(&format!("\"{endpoint}"), "get k")).unwrap_err();
    assert!(error.contains(&format!("\"{endpoint}")), "{error}");
}
