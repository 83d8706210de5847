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

use crate::member::{MemberProcess, Ports, SERVING, command, startup_error, url};

#[test]
fn a_member_with_data_needs_no_discovery_service() {
    let data_dir = tempfile::tempdir().unwrap();
    let mut member = MemberProcess::start_single(data_dir.path(), &[]);
    member.put("key", "value").unwrap();
    assert_eq!(member.terminate().code(), Some(0));

    let service = TcpListener::bind("127.0.0.1:0").unwrap();
    service.set_nonblocking(true).unwrap();
    let endpoint = format!("--discovery-endpoints={}", service.local_addr().unwrap());
    let mut restart_command = command("m", data_dir.path(), member.ports);
    restart_command.args(["--discovery-token=token", &endpoint]);
    let mut member = MemberProcess::spawn(restart_command, member.ports);
    let lines = member.wait_for_log(SERVING);
    let ignored_message =
        "discovery token is ignored since cluster already initialized; valid logs are found";
    let ignored_line = lines.iter().find(|line| line["msg"] == ignored_message);
    let wal = data_dir.path().join("member/wal");
    assert_eq!(ignored_line.unwrap()["wal-dir"], wal.to_str().unwrap());
    assert_eq!(member.revision(), 2);
    assert_eq!(service.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

/// Starts members with these flags, and checks that they form one cluster.
fn form_a_cluster(dir: &Path, ports: &[Ports], flags: &[String]) {
    let names: Vec<String> = (0..ports.len()).map(|index| format!("n{index}")).collect();
    let start = |(name, ports): (&String, &Ports)| {
        let mut command = command(name, &dir.join(name), *ports);
        // Use the same host name as the DNS records, because names are compared as strings if one of them is
        // `localhost`.
        let advertised_url = format!("http://localhost:{}", ports.peer);
        command
            .args(["--initial-advertise-peer-urls", &advertised_url])
            .args(flags);
        MemberProcess::spawn(command, *ports)
    };
    let mut members: Vec<_> = names.iter().zip(ports).map(start).collect();
    for member in &mut members {
        member.wait_for_log(SERVING);
    }
    let request = MemberListRequest { linearizable: true };
    let response = members[0].call(request).unwrap();
    let mut member_names: Vec<String> = response
        .members
        .into_iter()
        .map(|member| member.name)
        .collect();
    member_names.sort();
    assert_eq!(member_names, names);
}

/// The flags for a discovery service.
fn discovery_flags(service: &MemberProcess, token: &str) -> Vec<String> {
    vec![
        format!("--discovery-endpoints={}", url(service.ports.client)),
        format!("--discovery-token={token}"),
    ]
}

#[test]
fn members_register_with_a_discovery_service() {
    let dir = tempfile::tempdir().unwrap();
    let service = MemberProcess::start_single(&dir.path().join("service"), &[]);
    let late_member_error = |token: &str| {
        let mut command = command("late", &dir.path().join("late"), Ports::free());
        command.args(discovery_flags(&service, token));
        startup_error(command)
    };
    assert!(late_member_error("t").contains("discovery: size key not found"));
    service
        .put("/_etcd/registry/t/_config/size", "many")
        .unwrap();
    assert!(late_member_error("t").contains("discovery: size key is bad"));
    service.put("/_etcd/registry/t/_config/size", "3").unwrap();
    let ports = [0; 3].map(|_| Ports::free());
    form_a_cluster(dir.path(), &ports, &discovery_flags(&service, "t"));
    assert!(late_member_error("t").contains("discovery: cluster is full"));
}

/// Starts a DNS server that responds to SRV queries for one name, and returns NXDOMAIN for all others.
fn start_dns_server(known_name: &'static str, ports: Vec<u16>) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = socket.local_addr().unwrap();
    std::thread::spawn(move || {
        let mut bytes = [0; 512];
        while let Ok((length, client_addr)) = socket.recv_from(&mut bytes) {
            let query = Message::from_octets(&bytes[..length]).unwrap();
            let name = query.sole_question().unwrap().into_qname();
            let is_known = name.to_string() == known_name;
            let code = if is_known {
                Rcode::NOERROR
            } else {
                Rcode::NXDOMAIN
            };
            let response = MessageBuilder::new_vec().start_answer(&query, code);
            let mut response = response.unwrap();
            for port in ports.iter().filter(|_| is_known) {
                let target = Name::vec_from_str("localhost").unwrap();
                response
                    .push((&name, 60, Srv::new(0, 0, *port, target)))
                    .unwrap();
            }
            socket.send_to(&response.finish(), client_addr).unwrap();
        }
    });
    address
}

#[test]
fn members_find_each_other_in_dns() {
    let dir = tempfile::tempdir().unwrap();
    let ports = [0; 3].map(|_| Ports::free());
    let peers = ports.iter().map(|ports| ports.peer).collect();
    let server = start_dns_server("_etcd-server-blue._tcp.cluster.test", peers);
    let flags = |name: &str| {
        vec![
            format!("--discovery-srv-server={server}"),
            "--discovery-srv=cluster.test".into(),
            format!("--discovery-srv-name={name}"),
        ]
    };
    form_a_cluster(dir.path(), &ports, &flags("blue"));
    let late_member_error = |name: &str| {
        let mut command: Command = command("late", &dir.path().join("late"), Ports::free());
        command.args(flags(name));
        startup_error(command)
    };
    assert!(
        late_member_error("blue").contains("cannot find local etcd member \"late\" in SRV records")
    );
    assert!(
        late_member_error("green").contains("_etcd-server-green._tcp.cluster.test: no such host")
    );
}
