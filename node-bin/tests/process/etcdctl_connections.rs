//! `etcdctl` behind an HTTP proxy, during an outage, with quoted endpoints, and with options that are 0.

use std::{
    io::{self, BufRead, BufReader, Write},
    net::{TcpListener, TcpStream},
    process::Command,
    sync::mpsc::{self, Receiver},
    thread,
    time::Duration,
};

use kvstore::pb::etcdserverpb::LeaseGrantRequest;
use testkit::{background::Background, process::Process};

use crate::{
    client::wait_for_retries,
    cluster::Cluster,
    member::{DEADLINE, MemberProcess, eventually, program, url},
    tool::try_output,
};

fn etcdctl(endpoint: &str, words: &str) -> Command {
    let mut tool = program(&format!("etcdctl --endpoints {endpoint} {words}"));
    tool.env_clear();
    tool
}

/// An HTTP proxy whose tunnels all lead to one port. Returns its port, and the head of each request.
fn bastion(to: u16) -> (u16, Receiver<Vec<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (asked, heads) = mpsc::channel();
    thread::spawn(move || {
        for mut near in listener.incoming().flatten() {
            let lines = BufReader::new(&near).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let has_user = head.iter().any(|line| line.starts_with("Proxy-Auth"));
            let _ = asked.send(head);
            if !has_user {
                let _ = near.write_all(b"HTTP/1.1 407 Proxy Authentication Required\r\n\r\n");
                continue;
            }
            near.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            let far = TcpStream::connect(("127.0.0.1", to)).unwrap();
            let back = (far.try_clone().unwrap(), near.try_clone().unwrap());
            for (mut from, mut to) in [(near, far), back] {
                thread::spawn(move || io::copy(&mut from, &mut to));
            }
        }
    });
    (port, heads)
}

#[test]
fn a_member_is_reached_through_the_proxy_of_the_environment() {
    let member = MemberProcess::fresh(&[]);
    let (port, heads) = bastion(member.ports.client);
    let put = |endpoint: &str, user: &str, words: &str| {
        let mut tool = etcdctl(endpoint, words);
        let output = tool.env("HTTPS_PROXY", format!("http://{user}127.0.0.1:{port}"));
        let output = output.output().unwrap();
        String::from_utf8([output.stdout, output.stderr].concat()).unwrap()
    };
    assert_eq!(put(&url(member.ports.client), "", "put k v"), "OK\n");
    assert!(heads.try_recv().is_err());
    assert_eq!(put("member.test:1", "ann:p%40ss@", "put k v"), "OK\n");
    assert_eq!(
        heads.recv_timeout(DEADLINE).unwrap(),
        [
            "CONNECT member.test:1 HTTP/1.1",
            "Host: member.test:1",
            "Proxy-Authorization: Basic YW5uOnBAc3M="
        ]
    );
    let refused = put("member.test:1", "", "put k v --command-timeout=3s");
    assert!(
        refused.contains("407") && refused.contains("add member.test to NO_PROXY"),
        "{refused}"
    );
}

#[test]
fn a_lease_is_kept_alive_over_an_outage_that_is_longer_than_the_command_timeout() {
    let cluster = Cluster::new(1, &[]);
    let members = cluster.start();
    let granted = members[0].call(LeaseGrantRequest { ttl: 27, id: 16 });
    granted.unwrap();
    let words = "lease keep-alive 10 --command-timeout=3s";
    let mut tool = etcdctl(&url(members[0].ports.client), words);
    let mut tool = Background::start(&mut tool).unwrap();
    let first = tool.line_within(DEADLINE).ok();
    drop(members);
    wait_for_retries(cluster.ports[0].client, Duration::from_millis(3500));
    let _member = cluster.restart(0);
    let renewals = [first, tool.line_within(DEADLINE).ok()];
    let renewed = Some("lease 0000000000000010 keepalived with TTL(27)".to_owned());
    assert_eq!(renewals, [renewed.clone(), renewed]);
}

#[test]
fn options_that_are_0_mean_what_they_mean_in_go() {
    let data = tempfile::tempdir().unwrap();
    let [member, copy] = ["m", "c"].map(|name| MemberProcess::alone(&data.path().join(name), &[]));
    let endpoint = url(member.ports.client);
    let run = |words: &str| String::from_utf8(etcdctl(&endpoint, words).output().unwrap().stdout);
    let zeros = "--dial-timeout=0 --command-timeout=0 --keepalive-time=0 --keepalive-timeout=0";
    let mut lock = etcdctl(&endpoint, &format!("lock --ttl=0 job {zeros}"));
    let mut lock = Background::start(&mut lock).unwrap();
    let key = lock.line_within(DEADLINE).unwrap();
    let lease = run(&format!("lease timetolive {}", &key["job/".len()..]));
    drop(lock);
    assert!(lease.unwrap().contains("granted with TTL(60s)"));

    for key in ["a/1", "a/2"] {
        member.put(key, "v").unwrap();
    }
    run("del --prefix a/").unwrap();
    let to = url(copy.ports.client);
    let words = format!("make-mirror --max-txn-ops=0 --rev=2 --prefix=a/ {to}");
    let mirror = Process::start(&mut etcdctl(&endpoint, &words)).unwrap();
    member.put("a/3", "v").unwrap();
    let has_last = || !etcdctl(&to, "get a/3").output().unwrap().stdout.is_empty();
    eventually("copied", has_last);
    drop(mirror);
    // Both keys were deleted in one revision.
    assert_eq!(copy.revision(), 5);
}

#[test]
fn endpoints_may_be_quoted_in_the_flag_and_in_the_variable() {
    let member = MemberProcess::fresh(&[]);
    let endpoint = url(member.ports.client);
    let quoted = format!("\"{endpoint}\",\"127.0.0.1:{}\"", member.ports.client);
    let mut by_variable = program("etcdctl endpoint health");
    by_variable.env_clear().env("ETCDCTL_ENDPOINTS", &quoted);
    for mut tool in [etcdctl(&quoted, "endpoint health"), by_variable] {
        let output = tool.output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert!(output.status.success(), "{text}");
        assert_eq!(text.matches(" is healthy").count(), 2, "{text}");
        assert!(!text.contains('"'), "{text}");
    }
    let error = try_output(&mut etcdctl(&format!("\"{endpoint}"), "get k")).unwrap_err();
    assert!(error.contains(&format!("\"{endpoint}")), "{error}");
}
