//! Tests of members that find their cluster in a discovery service or in DNS.

use std::{
    io::ErrorKind,
    net::{SocketAddr, TcpListener, UdpSocket},
    path::Path,
    process::Command,
};

use domain::{
    base::{Message, MessageBuilder, Name, iana::Rcode},
    rdata::Srv,
};
use kvstore::pb::etcdserverpb::MemberListRequest;

use crate::member::{MemberProcess, Ports, SERVING, command, refusal, url};

#[test]
fn a_member_with_data_needs_no_discovery_service() {
    let data = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::alone(data.path(), &[]);
    member.put("key", "value").unwrap();
    assert_eq!(member.terminate().code(), Some(0));

    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    service.set_nonblocking(true).unwrap();
    let endpoint = format!("--discovery-endpoints={}", service.local_addr().unwrap());
    let mut again = command("m", data.path(), member.ports);
    again.args(["--discovery-token=token", &endpoint]);
    let mut member = MemberProcess::spawn(again, member.ports);
    let lines = member.until(SERVING);
    let ignored =
        "discovery token is ignored since cluster already initialized; valid logs are found";
    let ignored = lines.iter().find(|line| line["msg"] == ignored);
    let wal = data.path().join("member/wal");
    assert_eq!(ignored.unwrap()["wal-dir"], wal.to_str().unwrap());
    assert_eq!(member.revision(), 2);
    assert_eq!(service.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

/// Starts members with these flags, and checks that they form one cluster.
fn form_a_cluster(dir: &Path, ports: &[Ports], flags: &[String]) {
    let names: Vec<String> = (0..ports.len()).map(|at| format!("n{at}")).collect();
    let start = |(name, ports): (&String, &Ports)| {
        let mut command = command(name, &dir.join(name), *ports);
        // As in DNS, because names are compared as texts if one is `localhost`.
        let advertised = format!("http://localhost:{}", ports.peer);
        command
            .args(["--initial-advertise-peer-urls", &advertised])
            .args(flags);
        MemberProcess::spawn(command, *ports)
    };
    let mut members: Vec<_> = names.iter().zip(ports).map(start).collect();
    for member in &mut members {
        member.until(SERVING);
    }
    let request = MemberListRequest { linearizable: true };
    let found = members[0].call(request).unwrap();
    let mut found: Vec<String> = found.members.into_iter().map(|found| found.name).collect();
    found.sort();
    assert_eq!(found, names);
}

/// The flags for a discovery service.
fn at_service(service: &MemberProcess, token: &str) -> Vec<String> {
    vec![
        format!("--discovery-endpoints={}", url(service.ports.client)),
        format!("--discovery-token={token}"),
    ]
}

#[test]
fn members_register_at_a_discovery_service() {
    let dir = tempfile::tempdir().unwrap();
    let service = MemberProcess::alone(&dir.path().join("service"), &[]);
    let refused = |token: &str| {
        let mut command = command("late", &dir.path().join("late"), Ports::free());
        command.args(at_service(&service, token));
        refusal(command)
    };
    assert!(refused("t").contains("discovery: size key not found"));
    service
        .put("/_etcd/registry/t/_config/size", "many")
        .unwrap();
    assert!(refused("t").contains("discovery: size key is bad"));
    service.put("/_etcd/registry/t/_config/size", "3").unwrap();
    let ports = [0; 3].map(|_| Ports::free());
    form_a_cluster(dir.path(), &ports, &at_service(&service, "t"));
    assert!(refused("t").contains("discovery: cluster is full"));
}

/// Answers questions about the SRV records of one name, and knows no other.
fn name_server(known: &'static str, ports: Vec<u16>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut bytes = [0; 512];
        while let Ok((length, asker)) = socket.recv_from(&mut bytes) {
            let question = Message::from_octets(&bytes[..length]).unwrap();
            let name = question.sole_question().unwrap().into_qname();
            let is_known = name.to_string() == known;
            let code = if is_known {
                Rcode::NOERROR
            } else {
                Rcode::NXDOMAIN
            };
            let answer = MessageBuilder::new_vec().start_answer(&question, code);
            let mut answer = answer.unwrap();
            for port in ports.iter().filter(|_| is_known) {
                let target = Name::vec_from_str("localhost").unwrap();
                answer
                    .push((&name, 60, Srv::new(0, 0, *port, target)))
                    .unwrap();
            }
            socket.send_to(&answer.finish(), asker).unwrap();
        }
    });
    address
}

#[test]
fn members_find_each_other_in_dns() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [0; 3].map(|_| Ports::free());
    let peers = ports.iter().map(|ports| ports.peer).collect();
    let server = name_server("_etcd-server-blue._tcp.cluster.test", peers);
    let flags = |name: &str| {
        vec![
            format!("--discovery-srv-server={server}"),
            "--discovery-srv=cluster.test".into(),
            format!("--discovery-srv-name={name}"),
        ]
    };
    form_a_cluster(dir.path(), &ports, &flags("blue"));
    let late = |name: &str| {
        let mut command: Command = command("late", &dir.path().join("late"), Ports::free());
        command.args(flags(name));
        refusal(command)
    };
    assert!(late("blue").contains("cannot find local etcd member \"late\" in SRV records"));
    assert!(late("green").contains("_etcd-server-green._tcp.cluster.test: no such host"));
}
