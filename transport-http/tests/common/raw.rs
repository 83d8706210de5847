//! A raw HTTP/1.1 client and server, so that the code under test is not checked against itself.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{CLUSTER, with_timeout};

/// A socket with a read buffer.
pub(crate) struct RawConnection {
    pub socket: TcpStream,
    buffer: Vec<u8>,
}

/// Start line and headers. Header names are in lower case.
#[derive(Debug)]
pub(crate) struct Head {
    pub start_line: String,
    pub headers: Vec<(String, String)>,
    /// The head exactly as it was received.
    pub text: String,
}

impl Head {
    pub(crate) fn header(&self, name: &str) -> Option<&str> {
        let name = name.to_ascii_lowercase();
        self.headers
            .iter()
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value.as_str())
    }

    pub(crate) fn status(&self) -> u16 {
        self.start_line.split(' ').nth(1).unwrap().parse().unwrap()
    }

    pub(crate) fn path(&self) -> &str {
        self.start_line.split(' ').nth(1).unwrap()
    }
}

impl RawConnection {
    pub(crate) fn new(socket: TcpStream) -> RawConnection {
        RawConnection {
            socket,
            buffer: Vec::new(),
        }
    }

    pub(crate) async fn connect(address: SocketAddr) -> RawConnection {
        RawConnection::new(
            with_timeout("a connection", TcpStream::connect(address))
                .await
                .unwrap(),
        )
    }

    pub(crate) async fn accept(listener: &TcpListener) -> RawConnection {
        RawConnection::new(with_timeout("a dial", listener.accept()).await.unwrap().0)
    }

    pub(crate) async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        with_timeout("a write", self.socket.write_all(bytes.as_ref()))
            .await
            .unwrap();
    }

    /// Closes the connection on this side.
    pub(crate) async fn shutdown(&mut self) {
        with_timeout("an end", self.socket.shutdown())
            .await
            .unwrap();
    }

    /// Reads more bytes into the buffer. Returns false if the connection was closed or reset.
    pub(crate) async fn fill(&mut self) -> bool {
        let mut buf = [0; 16 << 10];
        match with_timeout("bytes", self.socket.read(&mut buf)).await {
            Ok(0) | Err(_) => false,
            Ok(len) => {
                self.buffer.extend_from_slice(&buf[..len]);
                true
            }
        }
    }

    /// Reads the head of a request or response. Returns `None` if the connection closes first.
    pub(crate) async fn read_head(&mut self) -> Option<Head> {
        loop {
            if let Some(end) = self
                .buffer
                .windows(4)
                .position(|window| window == b"\r\n\r\n")
            {
                let text = String::from_utf8(self.buffer.drain(..end + 4).collect()).unwrap();
                let mut lines = text.trim_end().split("\r\n");
                let start_line = lines.next().unwrap().to_owned();
                let headers = lines
                    .map(|line| line.split_once(':').unwrap())
                    .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
                    .collect();
                return Some(Head {
                    start_line,
                    headers,
                    text,
                });
            }
            if !self.fill().await {
                return None;
            }
        }
    }

    pub(crate) async fn read_exact(&mut self, bytes: usize) -> Vec<u8> {
        while self.buffer.len() < bytes {
            assert!(self.fill().await, "the connection ended early");
        }
        self.buffer.drain(..bytes).collect()
    }

    /// Reads one chunk of a chunked body. Returns `None` for the last one, and an error if the connection ends without
    /// it.
    pub(crate) async fn read_chunk(&mut self) -> Result<Option<Vec<u8>>, &'static str> {
        loop {
            if let Some(end) = self.buffer.windows(2).position(|window| window == b"\r\n") {
                let size = std::str::from_utf8(&self.buffer[..end]).unwrap();
                let size = usize::from_str_radix(size, 16).unwrap();
                if self.buffer.len() >= end + 4 + size {
                    let chunk = self.buffer[end + 2..end + 2 + size].to_vec();
                    self.buffer.drain(..end + 4 + size);
                    return Ok((size > 0).then_some(chunk));
                }
            }
            if !self.fill().await {
                return Err("the connection ended");
            }
        }
    }

    /// Reads a complete chunked body.
    pub(crate) async fn read_chunked_body(&mut self) -> Result<Vec<u8>, &'static str> {
        let mut body = Vec::new();
        while let Some(chunk) = self.read_chunk().await? {
            body.extend_from_slice(&chunk);
        }
        Ok(body)
    }

    /// Reads the body after this head.
    pub(crate) async fn read_body(&mut self, head: &Head) -> Vec<u8> {
        if let Some(length) = head.header("content-length") {
            return self.read_exact(length.parse().unwrap()).await;
        }
        if head.header("transfer-encoding") == Some("chunked") {
            return self.read_chunked_body().await.unwrap();
        }
        Vec::new()
    }
}

/// The headers of a compatible peer.
pub(crate) const PEER_HEADERS: [(&str, &str); 3] = [
    ("X-Server-Version", "3.6.0"),
    ("X-Min-Cluster-Version", "3.0.0"),
    ("X-Etcd-Cluster-ID", "5d9487856336506b"),
];

/// The head of a request with [`PEER_HEADERS`]. `headers` replace those of the same name, or remove them if the value
/// is empty.
pub(crate) fn request(method: &str, path: &str, headers: &[(&str, &str)]) -> String {
    assert_eq!(CLUSTER.to_string(), PEER_HEADERS[2].1);
    let mut text = format!("{method} {path} HTTP/1.1\r\nHost: test\r\n");
    let defaults = PEER_HEADERS
        .iter()
        .filter(|(name, _)| headers.iter().all(|(other, _)| other != name));
    for (name, value) in defaults
        .chain(headers)
        .filter(|(_, value)| !value.is_empty())
    {
        text.push_str(&format!("{name}: {value}\r\n"));
    }
    text + "\r\n"
}

/// Requests a stream from `address` as member `from`.
pub(crate) async fn open_stream(
    address: SocketAddr,
    kind: &str,
    from: u64,
    to: u64,
) -> (RawConnection, Head) {
    let mut connection = RawConnection::connect(address).await;
    let path = format!("/raft/stream/{kind}/{from:x}");
    let to = format!("{to:x}");
    connection
        .write(request("GET", &path, &[("X-Raft-To", &to)]))
        .await;
    let head = connection.read_head().await.unwrap();
    (connection, head)
}

/// Binds a listener for a fake peer that the test controls.
pub(crate) async fn fake_peer() -> (TcpListener, Vec<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = vec![format!("http://{}", listener.local_addr().unwrap())];
    (listener, urls)
}

/// Accepts connections until one requests a stream of this kind. The others are left open without a response.
pub(crate) async fn accept_stream(
    listener: &TcpListener,
    kind: &str,
    other_connections: &mut Vec<RawConnection>,
) -> (RawConnection, Head) {
    loop {
        let mut connection = RawConnection::accept(listener).await;
        let Some(head) = connection.read_head().await else {
            continue;
        };
        if head.path().starts_with(&format!("/raft/stream/{kind}/")) {
            return (connection, head);
        }
        other_connections.push(connection);
    }
}

/// The response that accepts a stream.
pub(crate) const STREAM_OK: &str = "HTTP/1.1 200 OK\r\nX-Server-Version: 3.6.0\r\nX-Etcd-Cluster-ID: 5d9487856336506b\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Encodes one chunk.
pub(crate) fn encode_chunk(bytes: &[u8]) -> Vec<u8> {
    let mut chunk = format!("{:x}\r\n", bytes.len()).into_bytes();
    chunk.extend_from_slice(bytes);
    chunk.extend_from_slice(b"\r\n");
    chunk
}

/// Encodes a short response.
pub(crate) fn encode_response(status: &str, headers: &str, body: &str) -> String {
    format!(
        "HTTP/1.1 {status}\r\n{headers}Content-Length: {}\r\n\r\n{body}",
        body.len()
    )
}
