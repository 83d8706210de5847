//! Name servers with one fault each, which record the queries that they receive.

use std::{
    io::{Read, Write},
    net::{Ipv4Addr, Ipv6Addr, TcpListener, TcpStream, UdpSocket},
    sync::{
        Arc, OnceLock,
        mpsc::{self, Receiver, Sender},
    },
    thread,
    time::Duration,
};

use anyhow::{Context, Result};
use domain::{
    base::{
        Message, MessageBuilder, Name, Rtype,
        iana::{OptRcode, Rcode},
        rdata::RecordData,
    },
    rdata::{A, Aaaa, Cname, Ptr, Srv, ZoneRecordData},
};

use self::Server::*;

const HEADER_BYTES: usize = 12;

macro_rules! servers {
    ($($(#[$doc:meta])* $name:ident,)*) => {
        /// A name server. Its records contain its number, so a result shows which server it came from.
        #[derive(Clone, Copy, Debug, PartialEq)]
        pub enum Server { $($(#[$doc])* $name,)* }
        const SERVERS: &[Server] = &[$($name),*];
    };
}

servers! {
    /// Healthy, at the default address 127.0.0.1.
    Private,
    /// Healthy, and has an address for every name.
    Public,
    /// Healthy, at an IPv6 address with a zone.
    LinkLocal,
    /// Nothing listens on the port.
    Down,
    Unroutable,
    Silent,
    Slow,
    DropsAaaa,
    FailsA,
    Denies,
    NoData,
    Fails,
    Refuses,
    /// Sends an empty response that is neither authoritative nor recursive.
    Lame,
    LameWithEdns,
    /// Reports an error only in the EDNS part of the response code.
    BadVersion,
    RejectsEdns,
    /// Sets the truncation flag over UDP.
    Truncates,
    TruncatesTcpToo,
    TruncatesThenCloses,
    TruncatesThenHangs,
    /// Ignores the UDP size limit.
    Oversized,
    /// Sends messages that do not match the query before the real response.
    Noisy,
    ChangesCase,
    /// Cuts the response short inside the first record's header.
    CutsHeader,
    /// Cuts the response short inside the last record's data.
    CutsData,
}

impl Server {
    fn number(self) -> u8 {
        self as u8 + 1
    }

    fn address(self) -> String {
        match self {
            LinkLocal => "fe80::1%v0".into(),
            Unroutable => "192.0.2.53".into(),
            _ => format!("127.0.0.{}", self.number()),
        }
    }
}

/// The `nameserver` lines for these servers.
pub fn resolv_conf(servers: &[Server]) -> String {
    let line = |server: &Server| format!("nameserver {}\n", server.address());
    servers.iter().map(line).collect()
}

/// A query that a server received.
#[derive(Debug, PartialEq)]
pub struct Query {
    pub server: Server,
    pub kind: Rtype,
    name: String,
    is_tcp: bool,
    flags: String,
    edns_bytes: Option<u16>,
}

/// All name servers. They run until the process exits.
pub struct NameServers {
    queries: Receiver<Query>,
    member_ports: Arc<OnceLock<Vec<u16>>>,
}

impl NameServers {
    pub fn start() -> Result<NameServers> {
        let (log, queries) = mpsc::channel();
        let member_ports = Arc::default();
        for &server in SERVERS
            .iter()
            .filter(|server| !matches!(server, Down | Unroutable))
        {
            let address = (server.address(), 53);
            let bind_error = || format!("cannot listen on {address:?}");
            let socket = UdpSocket::bind(&address).with_context(bind_error)?;
            let listener = TcpListener::bind(&address).with_context(bind_error)?;
            let udp = Responder {
                server,
                log: log.clone(),
                member_ports: Arc::clone(&member_ports),
            };
            let tcp = udp.clone();
            thread::spawn(move || udp.serve_udp(&socket));
            thread::spawn(move || {
                for stream in listener.incoming().map_while(Result::ok) {
                    let tcp = tcp.clone();
                    thread::spawn(move || tcp.serve_tcp(stream));
                }
            });
        }
        Ok(NameServers {
            queries,
            member_ports,
        })
    }

    /// Publishes an SRV record in `cluster.test` for each peer port on localhost.
    pub fn publish_members(&self, ports: Vec<u16>) {
        self.member_ports.get_or_init(|| ports);
    }

    /// The queries since the last call, in order of arrival.
    pub fn take_queries(&self) -> Vec<Query> {
        self.queries.try_iter().collect()
    }
}

type Rdata = ZoneRecordData<Vec<u8>, Name<Vec<u8>>>;

#[derive(Clone)]
struct Responder {
    server: Server,
    log: Sender<Query>,
    member_ports: Arc<OnceLock<Vec<u16>>>,
}

impl Responder {
    fn serve_udp(&self, socket: &UdpSocket) -> Result<()> {
        let mut bytes = [0; 512];
        loop {
            let (length, client) = socket.recv_from(&mut bytes)?;
            for message in self.respond(&bytes[..length], false)? {
                socket.send_to(&message, client)?;
            }
        }
    }

    fn serve_tcp(&self, mut stream: TcpStream) -> Result<()> {
        loop {
            let mut length = [0; 2];
            stream.read_exact(&mut length)?;
            let mut bytes = vec![0; u16::from_be_bytes(length).into()];
            stream.read_exact(&mut bytes)?;
            let messages = self.respond(&bytes, true)?;
            if self.server == TruncatesThenCloses {
                return Ok(());
            }
            for message in messages {
                stream.write_all(&u16::try_from(message.len())?.to_be_bytes())?;
                stream.write_all(&message)?;
            }
        }
    }

    /// Records a query, and returns the messages to send back.
    fn respond(&self, bytes: &[u8], is_tcp: bool) -> Result<Vec<Vec<u8>>> {
        let server = self.server;
        let request = Message::from_octets(bytes)?;
        let question = request.sole_question()?;
        let kind = question.qtype();
        let edns_bytes = request.opt().map(|opt| opt.udp_payload_size());
        self.log.send(Query {
            server,
            kind,
            name: question.qname().to_string(),
            is_tcp,
            flags: request.header().flags().to_string(),
            edns_bytes,
        })?;
        let mut response = self.response(&request)?;
        let question_end = request.answer()?.pos();
        let mut empty = MessageBuilder::new_vec().start_answer(&request, Rcode::NOERROR)?;
        empty.header_mut().set_ra(true);
        let limit = match server {
            Truncates | TruncatesTcpToo | TruncatesThenCloses | TruncatesThenHangs => 0,
            Oversized => u16::MAX,
            _ => edns_bytes.unwrap_or(512),
        };
        if !is_tcp && response.len() > usize::from(limit) {
            empty.header_mut().set_tc(true);
            return Ok(vec![empty.finish()]);
        }
        match server {
            Silent | TruncatesThenHangs => return Ok(Vec::new()),
            DropsAaaa if kind == Rtype::AAAA => return Ok(Vec::new()),
            Slow if kind == Rtype::A => thread::sleep(Duration::from_millis(1300)),
            ChangesCase => response[HEADER_BYTES..question_end - 4].make_ascii_uppercase(),
            CutsHeader => response.truncate(question_end + 3),
            CutsData => response.truncate(question_end.max(response.len() - 1)),
            Noisy => {
                let corrupt_at = |offset: usize| {
                    let mut message = empty.as_slice().to_vec();
                    message[offset] ^= 0x80;
                    message
                };
                // The ID, the response flag, and the question's name, type and class.
                let fields = [0, 2, HEADER_BYTES + 1, question_end - 3, question_end - 1];
                let mut messages = fields.map(corrupt_at).to_vec();
                messages.extend([Vec::new(), response[..HEADER_BYTES].to_vec(), response]);
                return Ok(messages);
            }
            _ => {}
        }
        Ok(vec![response])
    }

    fn response(&self, request: &Message<&[u8]>) -> Result<Vec<u8>> {
        let question = request.sole_question()?;
        let mut owner = question.qname().to_string();
        let kind = question.qtype();
        let (code, records) = match (self.server, self.records(&owner.to_lowercase())?) {
            (Fails, _) => (Rcode::SERVFAIL, Vec::new()),
            (FailsA, _) if kind == Rtype::A => (Rcode::SERVFAIL, Vec::new()),
            (Refuses, _) => (Rcode::REFUSED, Vec::new()),
            (RejectsEdns, _) if request.opt().is_some() => (Rcode::FORMERR, Vec::new()),
            (NoData | Lame | LameWithEdns, _) => (Rcode::NOERROR, Vec::new()),
            _ if owner.ends_with(".broken.test") => (Rcode::SERVFAIL, Vec::new()),
            (Denies, _) | (_, None) => (Rcode::NXDOMAIN, Vec::new()),
            (_, Some(records)) => (Rcode::NOERROR, records),
        };
        let mut response = MessageBuilder::new_vec().start_answer(request, code)?;
        let header = response.header_mut();
        header.set_ra(!matches!(self.server, Lame | LameWithEdns));
        header.set_tc(self.server == TruncatesTcpToo);
        for data in records
            .iter()
            .filter(|data| [kind, Rtype::CNAME].contains(&data.rtype()))
        {
            response.push((Name::vec_from_str(&owner)?, 60, data))?;
            if let Rdata::Cname(alias) = data {
                owner = alias.cname().to_string();
            }
        }
        let mut response = response.additional();
        if matches!(self.server, LameWithEdns | BadVersion) {
            response.opt(|opt| {
                if self.server == BadVersion {
                    opt.set_rcode(OptRcode::BADVERS);
                }
                Ok(())
            })?;
        }
        Ok(response.finish())
    }

    /// The records of all types for a name, or `None` if the name does not exist.
    fn records(&self, owner: &str) -> Result<Option<Vec<Rdata>>> {
        let number = self.server.number();
        let name = Name::vec_from_str;
        let v4 = |host| Rdata::A(A::from_octets(10, 0, number, host));
        let v6 = |first| {
            Rdata::Aaaa(Aaaa::new(Ipv6Addr::new(
                first,
                0xdb8,
                0,
                0,
                0,
                0,
                0,
                number.into(),
            )))
        };
        let srv = |host, port| Rdata::Srv(Srv::new(0, 0, port, host));
        let ptr = |host| Rdata::Ptr(Ptr::new(host));
        let server_name = Name::vec_from_str(&format!("from-{number}.test"))?;
        let alias = Rdata::Cname(Cname::new(server_name.clone()));
        Ok(Some(match owner {
            "db.corp.test" => vec![v4(1), v6(0x2001)],
            "db.corp.test.other.test" | "db.other.test" => vec![v4(2)],
            "v4.corp.test" | "etcd-0.etcd.corp.test" => vec![v4(9), v4(3), v4(5)],
            "v6.corp.test" => vec![v6(0xfd00), v6(0x2001)],
            "ula.corp.test" => vec![v4(1), v6(0xfd00)],
            "alias.corp.test" => vec![alias, v4(4)],
            "dangling.corp.test" | "v4.other.test" => vec![alias],
            "some.corp.test" => (1..25).map(v4).collect(),
            "many.corp.test" => (1..100).map(v4).collect(),
            "_s._tcp.corp.test" => vec![srv(server_name, 2), srv(name("db.corp.test")?, 1)],
            "_alias._tcp.corp.test" => vec![alias, srv(server_name, 1)],
            "_none._tcp.corp.test" => vec![srv(Name::root(), 0)],
            "_invalid._tcp.corp.test" => vec![srv(server_name, 1), srv(name("a/b.test")?, 1)],
            "7.0.0.10.in-addr.arpa" => vec![ptr(server_name), ptr(name("DB.corp.test")?)],
            "8.0.0.10.in-addr.arpa" => vec![alias, ptr(name("*.test")?), ptr(server_name)],
            _ if owner.ends_with(".ip6.arpa") => vec![ptr(server_name)],
            _ if self.server == Public => vec![v4(99)],
            "localhost" => vec![Rdata::A(A::new(Ipv4Addr::LOCALHOST))],
            "_etcd-server._tcp.cluster.test" => {
                let host = name("localhost")?;
                let ports = self.member_ports.get();
                ports
                    .into_iter()
                    .flatten()
                    .map(|port| srv(host.clone(), *port))
                    .collect()
            }
            _ => return Ok(None),
        }))
    }
}
