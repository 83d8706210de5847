//! A mixed cluster whose members find each other in DNS.

use std::{
    env,
    net::{Ipv4Addr, UdpSocket},
    path::Path,
    thread,
};

use anyhow::{Context, Result};
use domain::{
    base::{Message, MessageBuilder, Name, Rtype, iana::Rcode},
    rdata::{A, Srv},
};

use super::{FLAGS, mixed_cluster};
use crate::{
    go_etcd::GoEtcd,
    steps::{put_many, same_everywhere},
    workspace,
};

/// Set for the run with its own network.
const ALONE: &str = "INTEROP_DNS_ALONE";
/// Go's server asks the name servers of the system, and always on port 53.
const NAME_SERVER: &str = "127.0.0.1:53";
/// Switches loopback on, replaces the list of name servers, and becomes the program.
const START: &str =
    "ip link set lo up && mount --bind \"$0\" /etc/resolv.conf && exec \"$@\" interop dns";
/// The name with the records.
const RECORDS: &str = "_etcd-server._tcp.cluster.test";
/// Number of puts in the new cluster.
const PUTS: usize = 100;

/// Two members of ours and one of Go form a cluster only if all read the same records, and compute the same ids. To have
/// a name server of its own, the scenario runs again in a network and with a list of files of its own.
pub fn dns(server: &Path, go: &GoEtcd) -> Result<()> {
    if env::var_os(ALONE).is_some() {
        return form_cluster(server, go);
    }
    let dir = crate::tempdir()?;
    let list = dir.path().join("resolv.conf");
    workspace::write(&list, "nameserver 127.0.0.1\n")?;
    let program = env::current_exe().context("cannot run again")?;
    let mut alone = workspace::command("unshare --net --mount --map-root-user sh -c");
    workspace::run(alone.arg(START).arg(list).arg(program).env(ALONE, "1"))
}

fn form_cluster(server: &Path, go: &GoEtcd) -> Result<()> {
    let mut cluster = mixed_cluster(server, go, FLAGS)?;
    for member in &mut cluster.members {
        // The host is that of the records.
        member.peer_url = member.peer_url.replace("127.0.0.1", "localhost");
    }
    let ports = cluster.members.iter().filter_map(|member| {
        let (_, port) = member.peer_url.rsplit_once(':')?;
        port.parse().ok()
    });
    let (ports, socket) = (ports.collect(), UdpSocket::bind(NAME_SERVER));
    let socket = socket.with_context(|| format!("cannot listen at {NAME_SERVER}"))?;
    thread::spawn(move || answer(&socket, ports));
    cluster.discovery = vec!["--discovery-srv=cluster.test".into()];
    cluster.run(|cluster| {
        put_many(&cluster.members[0].client_url, "found", PUTS)?;
        same_everywhere(cluster)
    })
}

/// Answers questions until this process ends: the records have a member for each port, and every host is this machine.
fn answer(socket: &UdpSocket, ports: Vec<u16>) -> Option<()> {
    const SECONDS: u32 = 60;
    let mut bytes = [0; 512];
    loop {
        let (length, asker) = socket.recv_from(&mut bytes).ok()?;
        let question = Message::from_octets(&bytes[..length]).ok()?;
        let asked = question.sole_question().ok()?;
        let (name, kind) = (asked.qname(), asked.qtype());
        let code = match kind == Rtype::SRV && name.to_string() != RECORDS {
            true => Rcode::NXDOMAIN,
            false => Rcode::NOERROR,
        };
        let answer = MessageBuilder::new_vec().start_answer(&question, code);
        let mut answer = answer.ok()?;
        if kind == Rtype::A {
            let address = A::new(Ipv4Addr::LOCALHOST);
            answer.push((name, SECONDS, address)).ok()?;
        }
        for port in ports.iter().filter(|_| name.to_string() == RECORDS) {
            let host = Name::vec_from_str("localhost").ok()?;
            let member = Srv::new(0, 0, *port, host);
            answer.push((name, SECONDS, member)).ok()?;
        }
        socket.send_to(&answer.finish(), asker).ok()?;
    }
}
