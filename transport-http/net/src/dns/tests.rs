use domain::{
    base::{Message, MessageBuilder, iana::Rcode},
    rdata::{A, Ptr, Srv},
};
use tokio::{net::UdpSocket, task::JoinSet};

use super::*;

/// How a name server behaves.
#[derive(Clone, Copy)]
enum Server {
    /// Owns these names, each with an IPv4 address. Like some appliances, it answers NXDOMAIN to AAAA queries.
    Authoritative(&'static [(&'static str, &'static str)]),
    /// Responds with this code, no records, and no recursion.
    Empty(Rcode),
    Silent,
}

/// Starts servers on loopback, and returns a client that uses them. `lines` holds additional `resolv.conf` lines.
async fn start_servers(servers: &[Server], lines: &str) -> (Dns, JoinSet<()>) {
    let mut settings = Settings::parse(lines, "");
    let mut tasks = JoinSet::new();
    settings.servers.clear();
    for server in servers {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        settings.servers.push(address);
        tasks.spawn(serve(socket, *server));
    }
    (Dns { settings }, tasks)
}

async fn serve(socket: UdpSocket, server: Server) {
    let mut bytes = [0; 512];
    loop {
        let (length, client) = socket.recv_from(&mut bytes).await.unwrap();
        let request = Message::from_octets(&bytes[..length]).unwrap();
        let question = request.sole_question().unwrap();
        let name = question.qname();
        let start = |code| {
            MessageBuilder::new_vec()
                .start_answer(&request, code)
                .unwrap()
        };
        let response = match server {
            Server::Silent => continue,
            Server::Empty(code) => start(code),
            Server::Authoritative(hosts) => {
                let mut response = start(Rcode::NOERROR);
                for (host, address) in hosts {
                    let reverse = Name::<Vec<u8>>::reverse_from_addr(address.parse().unwrap());
                    let host = Name::vec_from_str(host).unwrap();
                    if question.qtype() == Rtype::A && *name == host {
                        let address = A::new(address.parse().unwrap());
                        response.push((name, 60, address)).unwrap();
                    } else if question.qtype() == Rtype::PTR && *name == reverse.unwrap() {
                        response.push((name, 60, Ptr::new(host))).unwrap();
                    }
                }
                if response.counts().ancount() == 0 {
                    response = start(Rcode::NXDOMAIN);
                }
                response
            }
        };
        socket.send_to(&response.finish(), client).await.unwrap();
    }
}

const PRIVATE: Server = Server::Authoritative(&[
    ("etcd-0.etcd.corp.test", "10.0.0.1"),
    ("both.test", "10.0.0.2"),
    ("both.test.corp.test", "10.0.0.3"),
    ("alias.test", "10.0.0.2"),
]);
const PUBLIC: Server = Server::Authoritative(&[("both.test", "192.0.2.1")]);

async fn resolve(servers: &[Server], lines: &str, host: &str) -> String {
    let (dns, _servers) = start_servers(servers, lines).await;
    match dns.addresses(host).await {
        Ok(addresses) => format!("{addresses:?}"),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn ndots_decides_the_order_but_never_skips_the_search_list() {
    for (ndots, host, expected) in [
        (1, "etcd-0.etcd", "[10.0.0.1]"),
        (5, "etcd-0.etcd", "[10.0.0.1]"),
        (1, "both.test", "[10.0.0.2]"),
        (2, "both.test", "[10.0.0.3]"),
        (2, "both.test.", "[10.0.0.2]"),
        (1, "etcd-0.etcd.", "no such host"),
    ] {
        let lines = format!("search other.test corp.test\noptions ndots:{ndots}");
        assert_eq!(resolve(&[PRIVATE], &lines, host).await, expected, "{host}");
    }
}

#[tokio::test]
async fn the_first_definitive_server_response_is_used() {
    for (first, expected) in [
        (PRIVATE, "[10.0.0.2]"),
        (Server::Authoritative(&[]), "no such host"),
        (Server::Empty(Rcode::SERVFAIL), "[192.0.2.1]"),
        (Server::Empty(Rcode::REFUSED), "[192.0.2.1]"),
        (Server::Empty(Rcode::NOERROR), "[192.0.2.1]"),
    ] {
        assert_eq!(resolve(&[first, PUBLIC], "", "both.test").await, expected);
    }
    let lines = "options timeout:1 attempts:5";
    let addresses = resolve(&[Server::Silent, PUBLIC], lines, "both.test").await;
    assert_eq!(addresses, "[192.0.2.1]");
}

#[tokio::test]
async fn a_reverse_lookup_returns_all_names_of_an_address() {
    let (dns, _servers) = start_servers(&[PRIVATE, PUBLIC], "").await;
    let names = |address: &str| dns.names(address.parse().unwrap());
    assert_eq!(
        names("10.0.0.2").await.unwrap(),
        ["both.test", "alias.test"]
    );
    assert!(names("10.9.9.9").await.unwrap().is_empty());
}

#[tokio::test]
async fn port_unreachable_fails_a_query_without_a_timeout() {
    // A socket that is connected to itself reserves the port, but the kernel rejects datagrams from anyone else.
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    socket.connect(address).await.unwrap();
    let error = Dns::with_server(address)
        .addresses("a.test")
        .await
        .unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused, "{error}");
}

#[test]
fn a_corrupted_response_never_panics_or_yields_an_invalid_host() {
    let name = Name::vec_from_str("a.test").unwrap();
    let mut response = MessageBuilder::new_vec().answer();
    response
        .push((&name, 60, A::from_octets(10, 0, 0, 1)))
        .unwrap();
    response.push((&name, 60, Ptr::new(&name))).unwrap();
    response
        .push((&name, 60, Srv::new(0, 0, 1, &name)))
        .unwrap();
    let intact = response.finish();
    let mut accepted_count = 0;
    for (offset, byte) in
        (0..intact.len()).flat_map(|offset| (0..=255).map(move |byte| (offset, byte)))
    {
        let mut bytes = intact.clone();
        bytes[offset] = byte;
        let response = Message::from_octets(bytes).unwrap();
        if let Ok(Some(answer)) = Answer::from_response(response, Rtype::A) {
            assert!(
                !answer
                    .addresses()
                    .is_ok_and(|addresses| addresses.is_empty())
            );
            let services = answer.services().unwrap_or_default();
            assert!(
                !services
                    .iter()
                    .any(|(host, _)| host.contains([',', '=', '/']))
            );
            accepted_count += usize::from(answer.names().is_ok());
        }
    }
    assert!(accepted_count >= intact.len());
}
