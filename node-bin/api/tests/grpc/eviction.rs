//! Tests of the connection limit with clients that read their responses slowly or not at all.

use std::{assert_matches, io, time::Duration};

use node_admission::{in_flight::InFlightOptions, offload::Offload};
use node_api::client_port::ServerOptions;
use node_host::listen::{ListeningSocket, PeerListener};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, duplex},
    net::{TcpListener, TcpSocket},
    sync::mpsc,
    task::JoinSet,
    time::{sleep, timeout},
};
use transport_http::{
    ConnectionLimit,
    net::{Accepted, BoxIo},
};

use super::{
    MEDIUM_BYTES, Server,
    backend::TestMember,
    server::{DATA, END_HEADERS, END_STREAM, HEADERS, SETTINGS, frame},
    server_options, service_options,
};

const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const ACK: u8 = 1;
/// The kubelet's timeout for a liveness probe under kubeadm.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http1,
    /// HTTP/2 with this initial stream window.
    Http2(u32),
}

/// With the small window, most of a response waits in the server rather than in the socket.
const PROTOCOLS: [Protocol; 3] = [
    Protocol::Http1,
    Protocol::Http2(1 << 20),
    Protocol::Http2(4000),
];

/// A client that reads only when the test tells it to.
struct Reader {
    io: BoxIo,
    protocol: Protocol,
    stream: u32,
}

impl Reader {
    async fn new(mut io: BoxIo, protocol: Protocol) -> Reader {
        if let Protocol::Http2(window) = protocol {
            let settings = [&[0, 4], &window.to_be_bytes()[..]].concat();
            let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
            let handshake = [preface, frame(SETTINGS, 0, 0, &settings)].concat();
            io.write_all(&handshake).await.unwrap();
        }
        Reader {
            io,
            protocol,
            stream: 1,
        }
    }

    /// Requests `/medium`.
    async fn request(&mut self) -> io::Result<()> {
        self.stream += 2;
        let headers = b"\x82\x86\x04\x07/medium\x01\x01a";
        let request = match self.protocol {
            Protocol::Http1 => b"GET /medium HTTP/1.1\r\nhost: a\r\n\r\n".to_vec(),
            Protocol::Http2(_) => frame(HEADERS, END_HEADERS | END_STREAM, self.stream, headers),
        };
        self.io.write_all(&request).await
    }

    async fn read_head(&mut self) -> io::Result<()> {
        if let Protocol::Http2(_) = self.protocol {
            while self.read_frame().await?.0 != HEADERS {}
            return Ok(());
        }
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(self.io.read_u8().await?);
        }
        Ok(())
    }

    /// Reads the body, with a pause after each chunk.
    async fn read_body(&mut self, delay: Duration) -> io::Result<()> {
        let mut remaining = MEDIUM_BYTES;
        while remaining > 0 {
            remaining -= match self.protocol {
                Protocol::Http1 => self.io.read_exact(&mut [0; 10_000]).await?,
                Protocol::Http2(_) => match self.read_frame().await? {
                    (DATA, bytes) => bytes,
                    _ => continue,
                },
            };
            sleep(delay).await;
        }
        Ok(())
    }

    /// Reads and acknowledges a frame. Returns its type and length.
    async fn read_frame(&mut self) -> io::Result<(u8, usize)> {
        let mut head = [0; 9];
        self.io.read_exact(&mut head).await?;
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let mut payload = vec![0; length as usize];
        self.io.read_exact(&mut payload).await?;
        let update = |stream| frame(WINDOW_UPDATE, 0, stream, &length.to_be_bytes());
        let reply = match head[3] {
            DATA if length > 0 => [update(0), update(self.stream)].concat(),
            PING => frame(PING, ACK, 0, &payload),
            _ => return Ok((head[3], payload.len())),
        };
        self.io.write_all(&reply).await?;
        Ok((head[3], payload.len()))
    }

    async fn fetch(&mut self) -> io::Result<()> {
        self.request().await?;
        self.read_head().await?;
        self.read_body(Duration::ZERO).await
    }
}

fn server(listener: PeerListener, connections: ConnectionLimit) -> Server {
    let options = ServerOptions {
        connections,
        ..server_options()
    };
    Server::with_listener(
        listener,
        |recorder| TestMember::with_offload(Offload::on_current_runtime(), recorder, "simple"),
        service_options(),
        options,
        InFlightOptions::default(),
    )
}

/// Checks that a connection with an unread response is still usable after many others have been evicted.
async fn assert_outlives_idle_connections(
    socket: ListeningSocket,
    connect: impl AsyncFn() -> BoxIo,
) {
    let server = server(
        PeerListener::Socket(socket),
        ConnectionLimit::new("client", 8),
    );
    let mut slow_readers = Vec::new();
    for protocol in PROTOCOLS {
        let mut reader = Reader::new(connect().await, protocol).await;
        reader.request().await.unwrap();
        reader.read_head().await.unwrap();
        slow_readers.push(reader);
    }
    let mut idle_clients = Vec::new();
    for _ in 0..12 {
        let mut reader = Reader::new(connect().await, Protocol::Http1).await;
        reader.fetch().await.unwrap();
        idle_clients.push(reader);
    }
    assert!(
        idle_clients[0].fetch().await.is_err(),
        "nothing was evicted"
    );
    for mut reader in slow_readers {
        let protocol = reader.protocol;
        let read = reader.read_body(Duration::ZERO).await;
        assert!(read.is_ok(), "{protocol:?}: {read:?}");
        assert!(reader.fetch().await.is_ok(), "{protocol:?} was evicted");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_response_in_the_send_queue_keeps_a_tcp_connection_open() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let connect = async || {
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(8 << 10).unwrap();
        Box::new(socket.connect(address).await.unwrap()) as BoxIo
    };
    assert_outlives_idle_connections(listener.into(), connect).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn an_unread_response_keeps_a_unix_connection_open() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("socket");
    let socket = transport_http::net::UnixSocket::bind(&path).unwrap();
    let connect = async || Box::new(tokio::net::UnixStream::connect(&path).await.unwrap()) as BoxIo;
    assert_outlives_idle_connections(ListeningSocket::Unix(socket), connect).await;
}

/// A server with in-memory connections, for tests in simulated time.
struct Network {
    server: Server,
    connections: mpsc::Sender<Accepted>,
}

impl Network {
    fn start(limit: ConnectionLimit) -> Network {
        let (connections, accepted) = mpsc::channel(100);
        Network {
            server: server(PeerListener::Given(accepted), limit),
            connections,
        }
    }

    /// Connects over a link that buffers this many bytes.
    async fn connect(&self, protocol: Protocol, buffer_size: usize) -> Reader {
        let (client, server) = duplex(buffer_size);
        let accepted = Accepted::ready(server, ([10, 0, 0, 1], 1).into());
        assert!(self.connections.send(accepted).await.is_ok());
        Reader::new(Box::new(client), protocol).await
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_pauses_mid_response_is_not_evicted_for_a_new_connection() {
    for protocol in PROTOCOLS {
        let network = Network::start(ConnectionLimit::new("client", 1));
        let mut slow_reader = network.connect(protocol, 1000).await;
        slow_reader.request().await.unwrap();
        slow_reader.read_head().await.unwrap();
        let mut next_client = network.connect(Protocol::Http1, 1000).await;
        let read = slow_reader.read_body(Duration::from_secs(20)).await;
        assert!(read.is_ok(), "{protocol:?}: {read:?}");
        timeout(PROBE_TIMEOUT, next_client.fetch())
            .await
            .unwrap()
            .unwrap();
        drop((slow_reader, next_client));
        network.server.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_probe_is_served_among_clients_that_read_slowly_or_never() {
    for protocol in PROTOCOLS {
        for delay in [Duration::from_millis(800), Duration::from_secs(3600)] {
            let network = Network::start(ConnectionLimit::for_probes("metrics", 10));
            let mut slow_clients = JoinSet::new();
            let mut probe = None;
            for number in 0..60 {
                let mut reader = network.connect(protocol, 1000).await;
                reader.request().await.unwrap();
                if number == 30 {
                    probe = Some(reader);
                    continue;
                }
                slow_clients.spawn(async move {
                    while reader.io.read_exact(&mut [0; 500]).await.is_ok() {
                        sleep(delay).await;
                    }
                });
            }
            let mut probe = probe.unwrap();
            let probe_result = timeout(PROBE_TIMEOUT, async {
                probe.read_head().await?;
                probe.read_body(Duration::ZERO).await
            })
            .await;
            assert_matches!(probe_result, Ok(Ok(())), "{protocol:?}: {probe_result:?}");
            drop((probe, slow_clients));
            network.server.stop().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_evicted_client_may_finish_reading_a_response_that_has_left_the_server() {
    let network = Network::start(ConnectionLimit::new("client", 1));
    let protocol = Protocol::Http2(1 << 20);
    let mut slow_reader = network.connect(protocol, 1 << 20).await;
    slow_reader.request().await.unwrap();
    slow_reader.read_head().await.unwrap();
    let mut next_client = network.connect(Protocol::Http1, 1000).await;
    slow_reader.read_body(Duration::from_secs(1)).await.unwrap();
    timeout(PROBE_TIMEOUT, next_client.fetch())
        .await
        .unwrap()
        .unwrap();
    network.server.stop().await;
}
