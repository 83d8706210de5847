//! One query to one name server, over UDP or TCP (RFC 1035, section 4.2).

use std::{
    io,
    net::{self, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use domain::base::{Message, MessageBuilder, Name, Rtype};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::resolv_conf::Settings;

/// Maximum size of a UDP response. It fits into the minimum IPv6 MTU.
const MAX_DATAGRAM_BYTES: u16 = 1232;

/// Sends a query and returns the response to it. After a truncated response, retries over TCP with a new timeout.
pub(super) async fn exchange(
    server: SocketAddr,
    name: &Name<Vec<u8>>,
    record_type: Rtype,
    settings: &Settings,
) -> io::Result<Message<Vec<u8>>> {
    let query = build_query(name, record_type, settings)?;
    if !settings.tcp_only {
        let response = timeout(settings.timeout, exchange_udp(server, &query)).await??;
        if !response.header().tc() {
            return Ok(response);
        }
    }
    timeout(settings.timeout, exchange_tcp(server, &query)).await?
}

fn build_query(
    name: &Name<Vec<u8>>,
    record_type: Rtype,
    settings: &Settings,
) -> io::Result<Message<Vec<u8>>> {
    let mut query = MessageBuilder::new_vec().question();
    let header = query.header_mut();
    header.set_random_id();
    header.set_rd(true);
    header.set_ad(settings.trust_ad);
    query.push((name, record_type)).map_err(io::Error::other)?;
    let mut query = query.additional();
    if settings.edns {
        let result = query.opt(|opt| {
            opt.set_udp_payload_size(MAX_DATAGRAM_BYTES);
            Ok(())
        });
        result.map_err(io::Error::other)?;
    }
    Ok(query.into_message())
}

/// Opens a UDP socket on a random port. Because it is connected, it receives ICMP errors, and only `remote`'s datagrams.
pub(crate) fn connect_udp(remote: SocketAddr) -> io::Result<net::UdpSocket> {
    let socket = match remote {
        SocketAddr::V4(_) => net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
        SocketAddr::V6(_) => net::UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
    };
    socket.connect(remote)?;
    Ok(socket)
}

async fn exchange_udp(
    server: SocketAddr,
    query: &Message<Vec<u8>>,
) -> io::Result<Message<Vec<u8>>> {
    let socket = connect_udp(server)?;
    socket.set_nonblocking(true)?;
    let socket = UdpSocket::from_std(socket)?;
    socket.send(query.as_slice()).await?;
    loop {
        let mut bytes = vec![0; MAX_DATAGRAM_BYTES.into()];
        let length = socket.recv(&mut bytes).await?;
        bytes.truncate(length);
        // A stray or forged datagram must not divert the query to the next server.
        if let Some(response) = parse_matching_response(query, bytes) {
            return Ok(response);
        }
    }
}

async fn exchange_tcp(
    server: SocketAddr,
    query: &Message<Vec<u8>>,
) -> io::Result<Message<Vec<u8>>> {
    let length = u16::try_from(query.as_slice().len()).map_err(io::Error::other)?;
    let frame = [&length.to_be_bytes(), query.as_slice()].concat();
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&frame).await?;
    let mut bytes = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut bytes).await?;
    parse_matching_response(query, bytes)
        .ok_or_else(|| io::Error::other("the response does not match the query"))
}

/// Returns the message if it is a response with the query's ID and question.
fn parse_matching_response(query: &Message<Vec<u8>>, bytes: Vec<u8>) -> Option<Message<Vec<u8>>> {
    Message::from_octets(bytes)
        .ok()
        .filter(|response| response.is_answer(query))
}
