//! Protocol sniffing: detects a connection's protocol from its first bytes, as etcd does with cmux.
//!
//! The inspected bytes are replayed to the reader. Invariant: the reader of a [`SniffedIo`] receives every byte exactly
//! once, in order.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use super::authority::FrameInspector;

/// Start of the HTTP/2 preface; no HTTP/1.1 endpoint accepts this method.
const PREFACE: &[u8] = b"PRI";
/// First byte of a TLS connection: a handshake record.
const TLS_HANDSHAKE: u8 = 0x16;

/// Size of each read while a connection is being inspected.
const READ_BYTES: usize = 4 * 1024;

/// Protocol of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
    Tls,
}

/// A connection whose first bytes have been inspected. It replays them before reading more from the socket.
pub(crate) struct SniffedIo<T> {
    io: T,
    /// Bytes received but not yet passed to the reader: at most one frame plus one read.
    unread: BytesMut,
    /// Number of bytes in `unread` that have been inspected and can be passed on.
    inspected: usize,
    /// Inspects the requests on an HTTP/2 connection. `None` if the data passes through without inspection.
    inspector: Option<FrameInspector>,
}

/// Reads until the protocol is known. The caller is responsible for the timeout.
pub(crate) async fn sniff<T: AsyncRead + Unpin>(mut io: T) -> io::Result<(Protocol, SniffedIo<T>)> {
    let mut unread = BytesMut::with_capacity(READ_BYTES);
    let protocol = loop {
        if io.read_buf(&mut unread).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if unread[0] == TLS_HANDSHAKE {
            break Protocol::Tls;
        }
        if unread.starts_with(PREFACE) {
            break Protocol::Http2;
        }
        if !PREFACE.starts_with(&unread) {
            break Protocol::Http1;
        }
    };
    let sniffed = SniffedIo {
        io,
        inspected: unread.len(),
        unread,
        inspector: None,
    };
    Ok((protocol, sniffed))
}

impl<T> SniffedIo<T> {
    /// Enables rewriting of invalid `:authority` values on this HTTP/2 connection.
    pub(crate) fn with_valid_authorities(mut self) -> Self {
        let mut inspector = FrameInspector::new();
        self.inspected = inspector.inspect(&mut self.unread);
        self.inspector = Some(inspector);
        self
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for SniffedIo<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let SniffedIo {
            io,
            unread,
            inspected,
            inspector,
        } = &mut *self;
        while *inspected == 0 {
            let Some(inspector) = inspector else {
                return Pin::new(io).poll_read(cx, buffer);
            };
            unread.reserve(READ_BYTES);
            if ready!(poll_read_buf(Pin::new(&mut *io), cx, unread))? == 0 {
                // At EOF, pass on what remains of an incomplete frame.
                *inspected = unread.len();
                break;
            }
            *inspected = inspector.inspect(unread);
        }
        let len = buffer.remaining().min(*inspected);
        buffer.put_slice(&unread.split_to(len));
        *inspected -= len;
        if unread.is_empty()
            && inspector
                .as_ref()
                .is_none_or(FrameInspector::is_passthrough)
        {
            *inspector = None;
            *unread = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for SniffedIo<T> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use http::{Request, Response};
    use http_body_util::Empty;
    use hyper::{body::Incoming, server::conn::http2, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::{io::AsyncWriteExt, sync::mpsc};

    use super::*;

    /// Sends `bytes` one at a time. Returns the detected protocol and everything that the reader receives.
    async fn sniff_bytewise(bytes: &[u8]) -> io::Result<(Protocol, Vec<u8>)> {
        let (server_io, mut client_io) = tokio::io::duplex(1);
        let send_bytes = async {
            client_io.write_all(bytes).await?;
            drop(client_io);
            Ok(())
        };
        let read_bytes = async {
            let (protocol, mut sniffed) = sniff(server_io).await?;
            let mut bytes = Vec::new();
            sniffed.read_to_end(&mut bytes).await?;
            Ok::<_, io::Error>((protocol, bytes))
        };
        let ((), result) = tokio::try_join!(send_bytes, read_bytes)?;
        Ok(result)
    }

    #[tokio::test]
    async fn the_first_bytes_select_the_protocol_and_are_replayed() {
        for (protocol, bytes) in [
            (Protocol::Http2, &b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..]),
            (Protocol::Http1, b"GET / HTTP/1.1\r\n\r\n"),
            (Protocol::Http1, b"PUT / HTTP/1.1\r\n\r\n"),
            (Protocol::Http1, b"PRO"),
            (Protocol::Tls, &[0x16, 3, 1, 0, 200]),
        ] {
            let result = sniff_bytewise(bytes).await.unwrap();
            assert_eq!(result, (protocol, bytes.to_vec()));
        }
        for truncated in [&b""[..], b"P", b"PR"] {
            let error = sniff_bytewise(truncated).await.unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::UnexpectedEof);
        }
    }

    /// Recordings of what real clients send up to their first request. Each line has a client name and the bytes in
    /// hex.
    const FIRST_REQUESTS: &str = include_str!("../../tests/fixtures/first-requests.txt");

    const TIMEOUT: Duration = Duration::from_secs(20);

    fn from_hex(digits: &str) -> Vec<u8> {
        let pairs = (0..digits.len()).step_by(2).map(|i| &digits[i..i + 2]);
        pairs
            .map(|pair| u8::from_str_radix(pair, 16).unwrap())
            .collect()
    }

    /// Builds the second request of a client that repeats its first one. By then, the headers are in the dynamic table.
    fn repeated_request(header_count: u8) -> Vec<u8> {
        // `POST`, `http`, and the other headers by their index in the dynamic table.
        let mut request = vec![0, 0, header_count + 2, 1, 0x05, 0, 0, 0, 3, 0x83, 0x86];
        request.extend((0..header_count).rev().map(|age| 0x80 | (62 + age)));
        request
    }

    /// Sends `bytes` to a server in chunks. Returns the path and `:authority` of the two requests that it receives.
    async fn two_requests(bytes: &[u8], chunk_size: usize) -> [Option<(String, String)>; 2] {
        let (server_io, client_io) = tokio::io::duplex(chunk_size);
        let (request_tx, mut requests) = mpsc::unbounded_channel();
        let service = service_fn(move |request: Request<Incoming>| {
            let authority = request.uri().authority().unwrap().to_string();
            let _ = request_tx.send((request.uri().path().to_owned(), authority));
            async { Ok::<_, !>(Response::new(Empty::<Bytes>::new())) }
        });
        let serve_future = async {
            let (_, sniffed) = sniff(server_io).await.unwrap();
            let io = TokioIo::new(sniffed.with_valid_authorities());
            let server = http2::Builder::new(TokioExecutor::new());
            server.serve_connection(io, service).await
        };
        let (mut responses, mut client) = tokio::io::split(client_io);
        let mut sink = tokio::io::sink();
        tokio::select! {
            both_requests = async { [requests.recv().await, requests.recv().await] } => both_requests,
            () = tokio::time::sleep(TIMEOUT) => panic!("no two requests come"),
            ended = async {
                tokio::join!(
                    serve_future,
                    client.write_all(bytes),
                    tokio::io::copy(&mut responses, &mut sink)
                )
            } => panic!("the connection has ended: {ended:?}"),
        }
    }

    #[tokio::test]
    async fn requests_with_an_invalid_authority_are_accepted() {
        for line in FIRST_REQUESTS.lines() {
            let (client, digits) = line.split_once(' ').unwrap();
            let mut bytes = from_hex(digits);
            let header_count = if client.starts_with("clientv3") { 6 } else { 7 };
            bytes.extend(repeated_request(header_count));
            for chunk_size in [1, 100, bytes.len()] {
                let [first, second] = two_requests(&bytes, chunk_size).await;
                assert_eq!(first, second, "{client}");
                let (path, authority) = first.unwrap();
                assert!(path.starts_with("/etcdserverpb."), "{client}: {path}");
                let is_valid = client.contains("3.7.3");
                assert_eq!(
                    authority == "127.0.0.1:39111",
                    is_valid,
                    "{client}: {authority}"
                );
            }
        }
    }
}
